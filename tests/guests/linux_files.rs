//! Tests what `linux_calls.rs` cannot compare with Linux: the attributes of files in an image, what a volume keeps, and
//! files when memory is used up.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::LazyLock;

use support::lockstep_path;
use tar::{Builder, Header};

/// Runs a program of this host in a directory, and returns its output. Spaces separate the arguments.
fn run(directory: &Path, program: &str, arguments: &str) -> String {
    let mut command = Command::new(program);
    let output = command.args(arguments.split(' ')).current_dir(directory).stdin(Stdio::null()).output().unwrap();
    let [text, errors] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert!(output.status.success(), "{program} {arguments}: {text}{errors}");
    text
}

/// A directory with `root.img`, which has `/data` and the program `/files`.
fn files() -> tempfile::TempDir {
    static PROGRAM: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("files.c"), include_str!("programs/files.c")).unwrap();
        run(directory.path(), "gcc", "-static -o files files.c");
        fs::read(directory.path().join("files")).unwrap()
    });
    let directory = tempfile::tempdir().unwrap();
    let mut archive = Builder::new(File::create(directory.path().join("root.tar")).unwrap());
    // `cap_dac_override,cap_fowner=ep`. Their bits are a newline, which must not end the archive's record.
    let capabilities = [0x0200_0001, 0b1010, 0, 0, 0].map(u32::to_le_bytes);
    let of_program = [("SCHILY.xattr.security.capability", capabilities.as_flattened())];
    let of_data: [(&str, &[u8]); 3] = [
        ("SCHILY.xattr.user.long", &[7; 5000]),
        ("SCHILY.xattr.user.empty", b""),
        ("SCHILY.xattr.security.selinux", b"x"),
    ];
    for (name, attributes, bytes) in [("data", &of_data[..], &[][..]), ("files", &of_program, &PROGRAM)] {
        let mut header = Header::new_ustar();
        header.set_metadata(&fs::metadata(lockstep_path()).unwrap());
        header.set_mode(0o755);
        header.set_size(bytes.len() as u64);
        archive.append_pax_extensions(attributes.iter().copied()).unwrap();
        archive.append_data(&mut header, name, bytes).unwrap();
    }
    archive.finish().unwrap();
    run(directory.path(), lockstep_path(), "image make root.img root.tar");
    directory
}

#[test]
fn an_image_keeps_extended_attributes_and_capabilities() {
    let directory = files();
    run(directory.path(), "fsck.erofs", "root.img");
    assert_eq!(
        run(directory.path(), lockstep_path(), "run --root root.img --user 7:7 -- /files capabilities /data /files"),
        "CapEff:\t000000000000000a\n/data: user.empty 0\n/data: user.long 5000\n/files: security.capability 20\n"
    );
}

#[test]
fn an_image_of_a_directory_keeps_extended_attributes() {
    let directory = files();
    let at = directory.path();
    run(at, "tar", "-xf root.tar --one-top-level");
    run(at, "python3", "-c __import__('os').setxattr('root/data','user.host',b'abc')");
    run(at, lockstep_path(), "image make root.img root");
    assert_eq!(run(at, lockstep_path(), "run --root root.img -- /files list /data"), "/data: user.host 3\n");
}

#[test]
fn a_volume_keeps_attributes_holes_and_files_that_were_named_late() {
    let directory = files();
    let at = directory.path();
    File::create(at.join("disk.img")).unwrap().set_len(16 << 20).unwrap();
    run(at, "/usr/sbin/mke2fs", "-q -t ext4 disk.img");
    let guest = "run --root root.img --disk disk.img --volume /volume --workdir /volume -- /files";
    run(at, lockstep_path(), &format!("{guest} store"));
    run(at, "/usr/sbin/e2fsck", "-f -n disk.img");
    assert_eq!(
        run(at, lockstep_path(), &format!("{guest} load")),
        "0 from 1000\n120 from 101000\n131072 bytes\nkept: user.large 700\nkept: user.small 3\n"
    );
}

#[test]
fn a_write_to_a_file_of_the_image_outlasts_the_name_that_was_used() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    run(at, "mkdir", "-p root/a root/b");
    run(at, "cp", "/bin/busybox root");
    fs::write(at.join("root/a/file"), "old\n").unwrap();
    fs::hard_link(at.join("root/a/file"), at.join("root/b/file")).unwrap();
    fs::write(at.join("root/script"), "echo new >/a/file; /busybox rm /a/file; /busybox cat /b/file").unwrap();
    run(at, lockstep_path(), "image make root.img root");
    assert_eq!(run(at, lockstep_path(), "run --root root.img -- /busybox sh /script"), "new\n");
}

#[test]
fn files_and_pipes_fail_when_memory_is_used_up() {
    let output = run(files().path(), lockstep_path(), "run --root root.img --memory 384 -- /files fill");
    assert_eq!(output, "data: ENOSPC\nnames: ENOSPC\npipes: ENOMEM\n");
}

#[test]
fn a_fork_fails_when_there_is_no_memory_for_its_descriptors() {
    assert_eq!(
        run(files().path(), lockstep_path(), "run --root root.img --memory 384 -- /files tables"),
        "fork: ENOMEM\n"
    );
}
