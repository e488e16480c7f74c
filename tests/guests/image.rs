//! Tests that root images contain the files from which they are made, and that invalid input causes a specific error.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use flate2::Compression;
use flate2::write::GzEncoder;
use lockstep_testbed::agents::Agents;
use lockstep_testbed::process;
use support::lockstep_path;
use tar::{Builder, EntryType, Header};

fn lockstep(arguments: &[&Path]) -> Output {
    let mut command = Command::new(lockstep_path());
    // Without these variables, no image is cached on this host.
    command.args(arguments).env_remove("HOME").env_remove("XDG_CACHE_HOME");
    command.stdin(Stdio::null()).output().expect("lockstep runs")
}

/// Runs `lockstep` with strings and paths as arguments.
macro_rules! lockstep {
    ($($argument:expr),*) => { lockstep(&[$($argument.as_ref()),*]) };
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// The error of `image make` for an invalid source.
fn refused(from: &Path) -> String {
    let out = from.with_extension("img");
    let made = lockstep!("image", "make", out, from);
    assert!(!made.status.success() && !out.exists(), "{} was taken", from.display());
    let said = text(&made.stderr);
    assert_eq!(said.lines().count(), 1, "one line: {said}");
    said
}

/// Makes an image. Returns it, and a list of its files: permissions, owner, size, path.
fn files(from: &Path) -> (Vec<u8>, String) {
    let out = from.with_extension("img");
    let made = lockstep!("image", "make", out, from);
    assert!(made.status.success(), "{}", text(&made.stderr));
    let shown = lockstep!("image", "show", "--files", out);
    assert!(shown.status.success(), "{}", text(&shown.stderr));
    (fs::read(out).expect("an image"), text(&shown.stdout))
}

/// The paths in a list of files, with the targets of links.
fn paths(listed: &str) -> Vec<String> {
    listed.lines().map(|line| line[line.find('/').expect("a path")..].to_owned()).collect()
}

/// Makes an archive. A path that ends with `/` is a directory, one with ` -> ` a symbolic link, and one with ` => ` a
/// hard link.
fn archive(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let mut archive = Builder::new(Vec::new());
    for (path, bytes) in entries {
        let mut header = Header::new_gnu();
        header.set_mode(if path.ends_with('/') { 0o755 } else { 0o644 });
        header.set_size(bytes.len() as u64);
        header.set_mtime(1_000_000_000);
        header.set_uid(7);
        header.set_gid(8);
        let link = [(" -> ", EntryType::Symlink), (" => ", EntryType::Link)];
        let link = link.into_iter().find_map(|(sign, kind)| Some((path.split_once(sign)?, kind)));
        if let Some(((path, target), kind)) = link {
            header.set_entry_type(kind);
            archive.append_link(&mut header, path, target).expect("a link");
        } else {
            header.set_entry_type(if path.ends_with('/') { EntryType::Directory } else { EntryType::Regular });
            // Write the name directly, because the crate refuses paths that leave the image.
            if path.len() < 100 {
                header.as_old_mut().name[..path.len()].copy_from_slice(path.as_bytes());
                header.set_cksum();
                archive.append(&header, *bytes).expect("a file");
            } else {
                archive.append_data(&mut header, path, *bytes).expect("a file");
            }
        }
    }
    archive.into_inner().expect("an archive")
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut packed = GzEncoder::new(Vec::new(), Compression::fast());
    packed.write_all(bytes).expect("memory");
    packed.finish().expect("memory")
}

#[test]
fn an_image_has_the_files_of_its_directory() {
    let directory = tempfile::tempdir().unwrap();
    let from = directory.path().join("from");
    fs::create_dir_all(from.join("many")).unwrap();
    // The directory's names need several blocks.
    for number in 0..500 {
        fs::write(from.join(format!("many/{number:040}")), vec![b'x'; number]).unwrap();
    }
    fs::hard_link(from.join("many").join(format!("{:040}", 7)), from.join("seven")).unwrap();
    symlink("many/../seven", from.join("link")).unwrap();
    let (image, listed) = files(&from);
    let expected: Vec<String> = ["/link -> many/../seven".into(), "/many".into()]
        .into_iter()
        .chain((0..500).map(|number| format!("/many/{number:040}")))
        .chain(["/seven".into()])
        .collect();
    assert_eq!(paths(&listed), expected);
    assert!(listed.lines().any(|line| line.contains(" 499 /many/")), "sizes are there: {listed}");

    // `fsck.erofs` also finds no errors.
    let file = directory.path().join("judged.img");
    fs::write(&file, image).unwrap();
    let judged = Command::new("fsck.erofs").arg(&file).output().expect("erofs-utils is installed");
    assert!(judged.status.success(), "{}{}", text(&judged.stdout), text(&judged.stderr));
}

#[test]
fn an_archive_gives_the_same_image_with_and_without_gzip() {
    let directory = tempfile::tempdir().unwrap();
    let long = format!("deep/{}/file", "d".repeat(150));
    let plain = archive(&[
        ("usr/lib/", b""),
        ("lib -> usr/lib", b""),
        ("lib/libc.so", b"C"),
        (&long, b"long"),
        ("twin => lib/libc.so", b""),
    ]);
    let (tar, gz) = (directory.path().join("a.tar"), directory.path().join("b.tgz"));
    fs::write(&tar, &plain).unwrap();
    fs::write(&gz, gzip(&plain)).unwrap();
    let (image, listed) = files(&tar);
    assert!(files(&gz).0 == image);
    // A file below a symbolic link is written to the link's target.
    let deep = format!("/deep/{}", "d".repeat(150));
    assert_eq!(
        paths(&listed),
        ["/deep", &deep, &format!("{deep}/file"), "/lib -> usr/lib", "/twin", "/usr", "/usr/lib", "/usr/lib/libc.so"]
    );
    assert!(listed.contains("    7:8 "), "owners are kept: {listed}");
}

const CONFIG: &str = r#"{"architecture":"amd64","os":"linux","config":{
    "Env":["PATH=/bin","COLOUR=blue"],"Entrypoint":["/bin/serve"],
    "Cmd":["--port","80"],"WorkingDir":"/data","User":"web","ExposedPorts":{"80/tcp":{}},"Labels":null}}"#;

fn layers() -> [Vec<u8>; 2] {
    [
        archive(&[
            ("bin/", b""),
            ("bin/serve", b"old"),
            ("data/", b""),
            ("data/old", b"1"),
            ("cache/", b""),
            ("cache/x", b"2"),
        ]),
        archive(&[("bin/serve", b"new!"), ("cache/y", b"3"), ("cache/.wh..wh..opq", b""), ("data/.wh.old", b"")]),
    ]
}

/// An archive like that of `docker save`.
fn docker(config: &str) -> Vec<u8> {
    saved(config, layers())
}

fn saved(config: &str, [one, two]: [Vec<u8>; 2]) -> Vec<u8> {
    let manifest = br#"[{"Config":"c.json","RepoTags":["web:1"],"Layers":["1/layer.tar","2/layer.tar"]}]"#;
    archive(&[("manifest.json", manifest), ("c.json", config.as_bytes()), ("1/layer.tar", &one), ("2/layer.tar", &two)])
}

/// An OCI layout with compressed layers, below an index for several platforms.
fn oci(directory: &Path) -> PathBuf {
    let layout = directory.join("oci");
    let blobs = layout.join("blobs/sha256");
    fs::create_dir_all(&blobs).unwrap();
    let [one, two] = layers();
    let index = r#"{"manifests":[{"digest":"sha256:f0","platform":{"architecture":"arm64","os":"linux"}},
        {"digest":"sha256:a1","platform":{"architecture":"amd64","os":"linux"}}]}"#;
    let manifest = r#"{"config":{"digest":"sha256:c0"},"layers":[{"digest":"sha256:01"},{"digest":"sha256:02"}]}"#;
    fs::write(layout.join("oci-layout"), r#"{"imageLayoutVersion":"1.0.0"}"#).unwrap();
    fs::write(layout.join("index.json"), r#"{"manifests":[{"digest":"sha256:1d"}]}"#).unwrap();
    for (name, bytes) in [
        ("1d", index.as_bytes()),
        ("a1", manifest.as_bytes()),
        ("c0", CONFIG.as_bytes()),
        ("01", &gzip(&one)),
        ("02", &gzip(&two)),
    ] {
        fs::write(blobs.join(name), bytes).unwrap();
    }
    layout
}

#[test]
fn a_container_image_has_its_layers_one_on_the_other_and_its_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let saved = directory.path().join("saved.tar");
    fs::write(&saved, docker(CONFIG)).unwrap();
    let (image, listed) = files(&saved);
    assert_eq!(
        paths(&listed),
        [
            "/.lockstep",
            "/.lockstep/config.json",
            "/bin",
            "/bin/serve",
            "/cache",
            "/cache/y",
            "/data",
            "/etc",
            "/etc/hosts"
        ]
    );
    assert!(listed.contains(" 4 /bin/serve"), "the upper layer's: {listed}");
    assert!(files(&oci(directory.path())).0 == image, "an OCI layout of the same layers gives the same image");

    let shown = text(&lockstep!("image", "show", saved.with_extension("img")).stdout);
    for line in
        ["program      /bin/serve --port 80", "directory    /data", "port         80/tcp", "environment  COLOUR=blue"]
    {
        assert!(shown.contains(line), "no `{line}` in {shown}");
    }
}

#[test]
fn the_whiteouts_of_a_directory_spare_the_target_of_the_link_that_it_replaces() {
    let directory = tempfile::tempdir().unwrap();
    let from = directory.path().join("saved.tar");
    let lower = archive(&[("run/lock/keep", b""), ("run/lock/sub/keep", b""), ("var/lock -> /run/lock", b"")]);
    for upper in [
        &["var/lock/", "var/lock/.wh..wh..opq", "var/lock/sub/"][..],
        &["var/lock/.wh..wh..opq", "var/lock/sub/"],
        &["var/lock/.wh.keep", "var/lock/sub/.wh..wh..opq", "var/lock/sub/", "var/lock/"],
    ] {
        let entries: Vec<(&str, &[u8])> = upper.iter().map(|path| (*path, &b""[..])).collect();
        fs::write(&from, saved(CONFIG, [lower.clone(), archive(&entries)])).unwrap();
        let found = paths(&files(&from).1);
        let kept = ["/run/lock/keep", "/run/lock/sub", "/run/lock/sub/keep", "/var", "/var/lock", "/var/lock/sub"];
        assert_eq!(found[found.len() - kept.len()..], kept, "{upper:?}");
    }
}

#[test]
fn a_file_that_is_too_large_is_refused_by_its_header() {
    let directory = tempfile::tempdir().unwrap();
    let (from, mut header) = (directory.path().join("large.tgz"), Header::new_gnu());
    header.set_size(100 << 30);
    header.set_cksum();
    fs::write(&from, gzip(header.as_bytes())).unwrap();
    assert!(refused(&from).contains("more than 32 GiB"));
    // The checksum of an archive counts although it comes long after the last file.
    let mut damaged = gzip(&[archive(&[("file", b"")]), vec![0; 3 << 20]].concat());
    let checksum = damaged.len() - 8;
    damaged[checksum] ^= 1;
    fs::write(&from, damaged).unwrap();
    assert!(refused(&from).contains("checksum"));
}

#[test]
fn no_control_character_of_an_image_reaches_the_terminal() {
    let directory = tempfile::tempdir().unwrap();
    let from = directory.path().join("saved.tar");
    let layer = archive(&[("\x1b[2J/\u{9b}\n", b"1"), ("link -> \x07", b"")]);
    fs::write(&from, saved(&CONFIG.replace("blue", "\\u001b"), [layer, Vec::new()])).unwrap();
    let listed = files(&from).1;
    assert!(listed.contains(r"/\u{1b}[2J/\u{9b}\n"), "{listed}");
    let shown = text(&lockstep!("image", "show", from.with_extension("img")).stdout);
    let outside = directory.path().join("outside.tar");
    fs::write(&outside, archive(&[("../\x1b[2J", b"")])).unwrap();
    for output in [listed, shown, refused(&outside)] {
        assert!(output.contains(r"\u{1b}") && !output.replace('\n', "").contains(char::is_control), "{output:?}");
    }
}

#[test]
fn a_volume_of_the_image_that_is_not_on_the_disk_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let image = support::linux::image_with_volume(directory.path(), "/var/lib/db");
    assert!(text(&lockstep!("image", "show", image).stdout).contains("volume       /var/lib/db\n"));
    let disk = directory.path().join("disk.img");
    File::create(&disk).unwrap().set_len(8 << 20).unwrap();
    assert!(Command::new("mke2fs").args(["-q", "-t", "ext4"]).arg(&disk).status().unwrap().success());
    let warns = |command: &str| {
        let mut host = process::lockstep(command.split(' '));
        let ran = host.args(["--root", &image]).current_dir(&directory).stdin(Stdio::null()).output().unwrap();
        assert!(ran.status.success(), "{command}: {}", text(&ran.stderr));
        text(&ran.stderr).contains("is lost when the guest ends: use --volume /var/lib/db\n")
    };
    let ports = "--control 127.0.0.1:0 --channel 127.0.0.1:0";
    assert!(warns("run --disk disk.img"));
    assert!(warns("record --log log --disk disk.img --volume /var/lib/db/below"));
    assert!(warns(&format!("primary --name vm --start-alone --arbiter . {ports} --disk disk.img")));
    assert!(!warns("run --disk disk.img,force --volume /var/lib/"));
    assert!(!warns("run"));

    let cluster = Agents::start(1, &["alpha"], 4096).unwrap();
    let protects = |vm: &str, options: &str| {
        let disk = disk.display();
        let asked = cluster.lockstep(&format!("protect {vm} --no-wait --disk {disk} {options}")).unwrap();
        assert!(asked.status.success(), "{}", text(&asked.stderr));
        text(&asked.stderr)
    };
    assert!(protects("one", &format!("--root {image}")).contains("use --volume /var/lib/db\n"));
    assert!(!protects("two", &format!("--root {image} --volume /var/lib/db")).contains("--volume"));
    assert!(protects("three", &format!("--root {image}.of-the-hosts")).contains("name that directory with --volume"));
}

#[test]
fn bad_input_is_refused_with_its_fault() {
    let directory = tempfile::tempdir().unwrap();
    let lacking = br#"[{"Config":"c.json","Layers":["gone.tar"]}]"#;
    let whole = archive(&[("a", b"1"), ("b", &[7; 3000])]);
    let bytes: [(&str, &[u8], &str); 12] = [
        ("text", b"no archive at all, but a text", "neither a tar archive"),
        ("empty", b"", "neither a tar archive"),
        ("short", &whole[..2500], "ends within b"),
        ("damaged", &[&whole[..1024], &[1; 1024][..]].concat(), "damaged behind a"),
        ("zstd", &[0x28, 0xb5, 0x2f, 0xfd, 0, 0], "invalid zstd data"),
        ("name", &archive(&[(&"n".repeat(4090), b"")]), "no such name of a file"),
        ("xz", b"\xfd7zXZ\0", "compressed with xz"),
        ("gzip", &gzip(&whole)[..40], "cannot read the archive"),
        ("outside", &archive(&[("../../etc/passwd", b"x")]), "leads out of the image"),
        ("link", &archive(&[("x => nowhere", b"")]), "hard link to nowhere"),
        ("arm", &docker(&CONFIG.replace("amd64", "arm64")), "linux/arm64"),
        ("layer", &archive(&[("manifest.json", lacking), ("c.json", CONFIG.as_bytes())]), "has no layer gone.tar"),
    ];
    for (name, bytes, says) in bytes {
        let file = directory.path().join(name);
        fs::write(&file, bytes).unwrap();
        let said = refused(&file);
        assert!(said.contains(says), "{name}: no `{says}` in {said}");
    }
    assert!(refused(&directory.path().join("none")).contains("No such file"));
}

/// The header of an ELF file with this class (1: 32 bits) and machine.
fn elf(class: u8, machine: u8) -> Vec<u8> {
    let mut bytes = vec![0; 64];
    bytes[..7].copy_from_slice(&[0x7f, b'E', b'L', b'F', class, 1, 1]);
    (bytes[16], bytes[18], bytes[20]) = (2, machine, 1);
    bytes
}

#[test]
fn what_cannot_run_is_refused_before_there_is_a_machine() {
    let directory = tempfile::tempdir().unwrap();
    let root = directory.path().join("root");
    fs::create_dir_all(root.join("bin")).unwrap();
    let mut kernel = vec![0; 1024];
    kernel[0x202..0x206].copy_from_slice(b"HdrS");
    let programs: [(&str, &[u8], i32, &str); 6] = [
        ("old", &elf(1, 3), 126, "32-bit"),
        ("phone", &elf(2, 183), 126, "64-bit ARM"),
        ("vmlinuz", &kernel, 126, "is a kernel"),
        ("notes", b"some text", 126, "neither"),
        ("script", b"#!/bin/perl\n", 127, "needs /bin/perl"),
        ("python3", b"#!/bin/perl\n", 127, "needs /bin/perl"),
    ];
    for (name, bytes, ..) in programs {
        let path = root.join("bin").join(name);
        fs::write(&path, bytes).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let image = directory.path().join("root.img");
    assert!(lockstep!("image", "make", image, root).status.success());
    let refused = |name: &str, status: i32, says: &str| {
        let run = lockstep!("run", "--root", image, "--", name);
        let said = text(&run.stderr);
        assert!(run.status.code() == Some(status) && said.contains(says), "{name}: {:?}, {said}", run.status);
        assert_eq!(said.lines().count(), 1, "one line: {said}");
    };
    programs.iter().for_each(|(name, _, status, says)| refused(name, *status, says));
    refused("pyhton3", 127, "did you mean /bin/python3?");
    refused("/bin", 126, "cannot be executed");
    assert!(
        text(&lockstep!("run", "--", "no-such-program").stderr).contains("this host has no program `no-such-program`")
    );
}

macro_rules! system_calls {
    ($($number:literal $name:ident($($argument:ident)*) $serve:path $(, $note:literal)?;)*) => {
        /// Name and missing features.
        const CALLS: &[(&str, &str)] = &[$((stringify!($name), concat!($($note)?))),*];
    };
}
include!("../../guest/linux/src/syscall/table.rs");

#[test]
fn the_documentation_has_all_system_calls() {
    let mut calls = CALLS.to_vec();
    calls.sort_unstable();
    let (whole, limited): (Vec<_>, Vec<_>) = calls.into_iter().partition(|(_, note)| note.is_empty());
    let line = |calls: &[(&str, &str)]| Vec::from_iter(calls.iter().map(|(name, _)| format!("`{name}`"))).join(" ");
    let list: String = whole.chunks(6).map(|calls| line(calls) + "\n").collect();
    let rows: String = limited.iter().map(|(name, note)| format!("| `{name}` | {note} |\n")).collect();
    let table = format!("{list}\n| call | limits |\n| --- | --- |\n{rows}");
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/system-calls.md");
    let document = fs::read_to_string(&path).expect("docs/reference/system-calls.md");
    let (before, rest) = document.split_once("--test guests -->\n").expect("the table's first marker");
    let (found, after) = rest.split_once("<!-- end -->").expect("the table's last marker");
    if std::env::var_os("LOCKSTEP_WRITE_DOCS").is_some() {
        let mut file = File::create(&path).expect("docs/reference/system-calls.md");
        write!(file, "{before}--test guests -->\n{table}<!-- end -->{after}").expect("docs/reference/system-calls.md");
    } else {
        assert!(
            found == table,
            "docs/reference/system-calls.md is old: LOCKSTEP_WRITE_DOCS=1 cargo test --test guests"
        );
    }
}
