//! Tests that volumes can be used alternately by this crate and by the Linux tools.

use crate::support::{Disk, File, assert_clean, make, mount};
use lockstep_ext4::{Condition, Error, New, Node, ROOT};
use std::os::unix::fs::symlink;

fn debugfs(file: &File, commands: &[&str]) -> String {
    let script = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(script.path(), commands.join("\n") + "\n").unwrap();
    let output = file.run("debugfs", &["-w", "-f", script.path().to_str().unwrap()]);
    String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr)
}

#[test]
fn a_folder_that_mke2fs_copied_is_read_as_it_was() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    let long = "x/".repeat(150);
    std::fs::create_dir(path("directory")).unwrap();
    std::fs::write(path("directory/large"), vec![42; 3 << 20]).unwrap();
    std::fs::hard_link(path("directory/large"), path("again")).unwrap();
    symlink("short", path("short link")).unwrap();
    symlink(&long, path("long link")).unwrap();
    let mut fs = mount(&Disk::new(make(16 << 10, &["-d", folder.path().to_str().unwrap()])));
    let directory = fs.lookup(ROOT, b"directory").unwrap();
    let large = fs.lookup(directory, b"large").unwrap();
    assert_eq!(fs.lookup(ROOT, b"again"), Ok(large));
    assert_eq!((fs.attributes(large).unwrap().links, fs.attributes(large).unwrap().size), (2, 3 << 20));
    let mut bytes = vec![0; 1000];
    assert_eq!(fs.read(large, (3 << 20) - 900, &mut bytes), Ok(900));
    assert!(bytes[..900].iter().all(|&byte| byte == 42));
    for (name, target) in [("short link", "short"), ("long link", &long)] {
        let link = fs.lookup(ROOT, name.as_bytes()).unwrap();
        assert_eq!(fs.read_link(link).unwrap(), target.as_bytes());
    }
}

#[test]
fn debugfs_reads_what_was_written_here() {
    let disk = Disk::new(make(8 << 10, &["-b", "1024"]));
    let mut fs = mount(&disk);
    let new = New { node: Node::Regular, permissions: 0o640, uid: 7, gid: 8 };
    let file = fs.create(ROOT, b"file", &new).unwrap();
    fs.write(file, 0, b"hello\n").unwrap();
    fs.create(ROOT, b"link", &New { node: Node::Symlink(b"file"), ..new }).unwrap();
    fs.create(ROOT, b"device", &New { node: Node::BlockDevice(8, 1), ..new }).unwrap();
    fs.unmount().unwrap();
    let image = File::new(&disk.image());
    assert!(debugfs(&image, &["cat file"]).contains("hello\n"));
    let status = debugfs(&image, &["stat file", "stat link", "stat device"]);
    for part in
        ["Mode:  0640", "User:     7   Group:     8", "Fast link dest: \"file\"", "Device major/minor number: 08:01"]
    {
        assert!(status.contains(part), "{part} in {status}");
    }
    // 2027-01-15 08:00:00 UTC, with nanoseconds.
    assert!(status.contains("crtime: 0x6b49d200:1d6f3454"), "{status}");
}

#[test]
fn extended_attributes_pass_between_debugfs_and_here() {
    let new = New { node: Node::Regular, permissions: 0o640, uid: 7, gid: 8 };
    for options in [&["-b", "1024"][..], &["-b", "4096", "-O", "^metadata_csum"], &["-b", "1024", "-I", "128"]] {
        let (image, long) = (File::new(&make(8 << 10, options)), "v".repeat(201));
        debugfs(&image, &["mkdir old", "ea_set old user.short s", &format!("ea_set old trusted.long {long}")]);
        let disk = Disk::new(image.image());
        let mut fs = mount(&disk);
        let old = fs.lookup(ROOT, b"old").unwrap();
        let mut found = fs.extended_attributes(old).unwrap();
        found.sort();
        assert_eq!(found, [("trusted.long".into(), long.clone().into()), ("user.short".into(), "s".into())]);

        let mut set = |inode, name: &str, value: Option<&str>, condition| {
            fs.set_extended_attribute(inode, name.as_bytes(), value.map(str::as_bytes), condition)
        };
        assert_eq!(set(old, "user.short", Some(""), Condition::Absent), Err(Error::Exists));
        assert_eq!(set(old, "user.none", None, Condition::Present), Err(Error::NoAttribute));
        assert_eq!(set(old, "user.short", Some(&"x".repeat(4096)), Condition::Any), Err(Error::NoSpace));
        for (name, value) in [("user.empty", ""), ("security.b", "bb"), ("user.\u{e4}", &long), ("user.a", &long)] {
            set(old, name, Some(value), Condition::Absent).unwrap();
            set(ROOT, name, Some(value), Condition::Any).unwrap();
        }
        // The root's block is freed again.
        for name in ["user.a", "user.\u{e4}"] {
            set(ROOT, name, None, Condition::Present).unwrap();
        }
        set(old, "user.a", None, Condition::Present).unwrap();
        let removed = fs.create(ROOT, b"removed", &new).unwrap();
        fs.set_extended_attribute(removed, b"user.long", Some(long.as_bytes()), Condition::Any).unwrap();
        fs.unlink(ROOT, b"removed").unwrap();
        fs.release(removed).unwrap();
        fs.unmount().unwrap();
        assert_clean(&disk.image(), &format!("{options:?}"));
        let listed = debugfs(&File::new(&disk.image()), &["ea_list old"]);
        for part in ["user.short (1) = \"s\"", "trusted.long (201)", "security.b (2) = \"bb\"", "user.empty (0)"] {
            assert!(listed.contains(part) && !listed.contains("user.a "), "{part} in {listed}");
        }
    }
}

/// Recovers a journal from another implementation, with each kind of checksum.
#[test]
fn a_journal_that_debugfs_wrote_is_recovered() {
    for options in
        [&["-b", "1024"][..], &["-b", "1024", "-O", "^metadata_csum"], &["-b", "1024", "-O", "^64bit,^metadata_csum"]]
    {
        for checksums in ["", "-c", "-v 2", "-v 3"] {
            let image = File::new(&make(8 << 10, options));
            // Block 5000 is written twice; its second contents begin like a block of the journal. Block 5001 is revoked
            // later.
            let folder = tempfile::tempdir().unwrap();
            let write = |name: &str, bytes: &[u8]| {
                let path = folder.path().join(name);
                std::fs::write(&path, bytes).unwrap();
                path.to_str().unwrap().to_string()
            };
            let first = write("first", &[1; 2048]);
            let mut magic = vec![2; 1024];
            magic[..4].copy_from_slice(&0xc03b_3998_u32.to_be_bytes());
            let second = write("second", &magic);
            let said = debugfs(
                &image,
                &[
                    &format!("jo {checksums}"),
                    &format!("jw -b 5000,5001 {first}"),
                    "jw -r 5001",
                    &format!("jw -b 5000 {second}"),
                    "jc",
                ],
            );
            let before = image.image();
            let disk = Disk::new(before.clone());
            let mut fs = mount(&disk);
            fs.unmount().unwrap();
            let after = disk.image();
            let block = |image: &[u8], number: usize| image[number * 1024..][..1024].to_vec();
            assert!(block(&after, 5000) == magic, "{options:?} {checksums}: {said}");
            assert!(block(&after, 5001) == block(&before, 5001), "{options:?} {checksums}: revoked");
            assert_clean(&after, &format!("{options:?} {checksums}"));
        }
    }
}
