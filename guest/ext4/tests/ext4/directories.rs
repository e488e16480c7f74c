//! Tests that directories with thousands of names are fast and valid, whether this crate, `mke2fs -d` or `e2fsck -D`
//! has created them.

use crate::support::{Disk, File, assert_clean, make, mount};
use lockstep_ext4::{Device, Error, FileSystem, New, Node, ROOT};
use std::collections::BTreeSet;

const FILE: New = New { node: Node::Regular, permissions: 0o644, uid: 0, gid: 0 };

fn names<D: Device>(fs: &mut FileSystem<D>, directory: u32) -> BTreeSet<Vec<u8>> {
    let (mut names, mut cookie) = (BTreeSet::new(), 0);
    loop {
        let entries = fs.read_directory(directory, cookie).unwrap();
        let Some(last) = entries.last() else { return names };
        cookie = last.cookie;
        for entry in entries {
            assert!(names.insert(entry.name), "a name twice");
        }
    }
}

#[test]
fn ten_thousand_names_take_no_long_searches() {
    // Blocks of 1 KiB need an index with two levels.
    for block_bytes in ["1024", "4096"] {
        let disk = Disk::new(make(32 << 10, &["-b", block_bytes, "-N", "12000"]));
        let mut fs = mount(&disk);
        let directory = fs.create(ROOT, b"many", &New { node: Node::Directory, ..FILE }).unwrap();
        let name = |number: usize| format!("session-{number:08}-with-a-name-of-some-length").into_bytes();
        let file = fs.create(directory, &name(0), &FILE).unwrap();
        (1..10_000).for_each(|number| fs.link(file, directory, &name(number)).unwrap());
        // Remount to empty the cache, so that a long search causes many requests.
        fs.unmount().unwrap();
        assert_clean(&disk.image(), "after 10,000 names");

        let mut fs = mount(&disk);
        let before = disk.requests();
        (0..100).for_each(|number| assert_eq!(fs.lookup(directory, &name(number * 97)), Ok(file)));
        assert!(disk.requests() - before < 500, "{} requests for 100 names", disk.requests() - before);
        assert_eq!(fs.lookup(directory, b"none"), Err(Error::NotFound));
        assert_eq!(names(&mut fs, directory).len(), 10_002);

        // Names that exist during the whole time are read exactly once, even if others change.
        let (mut cookie, mut seen, mut next) = (0, BTreeSet::new(), 10_000);
        loop {
            let entries = fs.read_directory(directory, cookie).unwrap();
            let Some(last) = entries.last() else { break };
            cookie = last.cookie;
            for entry in entries {
                assert!(seen.insert(entry.name.clone()), "a name twice");
                if entry.name.ends_with(b"length") && entry.inode == file && seen.len() % 3 == 0 {
                    fs.unlink(directory, &entry.name).unwrap();
                    fs.link(file, directory, &name(next)).unwrap();
                    next += 1;
                }
            }
        }
        assert!((0..10_000).all(|number| seen.contains(&name(number))));
        for name in names(&mut fs, directory).iter().filter(|name| name.len() > 2) {
            fs.unlink(directory, name).unwrap();
        }
        fs.release(file).unwrap();
        let removed = fs.remove_directory(ROOT, b"many").unwrap();
        fs.release(removed.inode).unwrap();
        fs.unmount().unwrap();
        assert_clean(&disk.image(), "after their removal");
    }
}

#[test]
fn directories_that_linux_tools_made_are_read_and_extended() {
    let folder = tempfile::tempdir().unwrap();
    let known: BTreeSet<Vec<u8>> = (0..1500).map(|number| format!("é-{number}-{number:0>30}").into_bytes()).collect();
    for name in &known {
        std::fs::write(folder.path().join(std::str::from_utf8(name).unwrap()), name).unwrap();
    }
    let source = folder.path().to_str().unwrap();
    for hash in ["half_md4", "tea", "legacy"] {
        let file = File::new(&make(16 << 10, &["-b", "1024", "-N", "4000", "-d", source]));
        assert!(file.run("tune2fs", &["-E", &format!("hash_alg={hash}")]).status.success());
        let linear = file.image();
        file.run("e2fsck", &["-f", "-y", "-D"]);
        for (image, kind) in [(linear, "linear"), (file.image(), "indexed")] {
            let disk = Disk::new(image);
            let mut fs = mount(&disk);
            let mut all = names(&mut fs, ROOT);
            assert!(known.is_subset(&all));
            for name in &known {
                let inode = fs.lookup(ROOT, name).unwrap();
                let mut bytes = vec![0; 200];
                let length = fs.read(inode, 0, &mut bytes).unwrap();
                assert_eq!(&bytes[..length], name);
            }
            for number in 0..500 {
                let name = format!("new-ü-{number}").into_bytes();
                fs.create(ROOT, &name, &FILE).unwrap();
                all.insert(name);
            }
            for name in known.iter().step_by(2) {
                let removed = fs.unlink(ROOT, name).unwrap();
                fs.release(removed.inode).unwrap();
                all.remove(name);
            }
            assert!(names(&mut fs, ROOT) == all);
            fs.unmount().unwrap();
            assert_clean(&disk.image(), &format!("{hash}, {kind}"));
        }
    }
}

#[test]
fn reading_alone_evicts_blocks_too() {
    let disk = Disk::new(make(16 << 10, &["-b", "1024", "-N", "6000"]));
    let (mut fs, new) = (mount(&disk), New { node: Node::Directory, ..FILE });
    let all =
        Vec::from_iter((0..5000).map(|number: u32| fs.create(ROOT, number.to_string().as_bytes(), &new).unwrap()));
    fs.unmount().unwrap();
    let mut fs = mount(&disk);
    all.iter().for_each(|&directory| assert_eq!(names(&mut fs, directory).len(), 2));
    let before = disk.requests();
    names(&mut fs, all[0]);
    assert!(disk.requests() > before, "the cache has kept all blocks");
}

#[test]
fn releasing_a_deleted_file_reads_only_its_neighbour_in_the_orphan_list() {
    let disk = Disk::new(make(8 << 10, &["-b", "1024", "-N", "1000"]));
    let mut fs = mount(&disk);
    let mut delete = || fs.create(ROOT, b"file", &FILE).and_then(|_| fs.unlink(ROOT, b"file")).unwrap().inode;
    // Few blocks stay cached then.
    disk.set_memory_short(true);
    let orphans = Vec::from_iter((0..900).map(|_| delete()));
    fs.commit().unwrap();
    let before = disk.requests();
    [1, 0, 2].into_iter().for_each(|index| fs.release(orphans[index]).unwrap());
    assert!(disk.requests() - before < 30, "{} requests", disk.requests() - before);
    orphans[3..].iter().for_each(|&orphan| fs.release(orphan).unwrap());
    fs.unmount().unwrap();
    assert_clean(&disk.image(), "after 900 orphans");
}

#[test]
fn a_change_does_not_keep_a_whole_directory_in_memory() {
    let disk = Disk::new(make(8 << 10, &["-b", "1024", "-O", "^dir_index"]));
    let mut fs = mount(&disk);
    let directory = fs.create(ROOT, b"many", &New { node: Node::Directory, ..FILE }).unwrap();
    let (file, name) =
        (fs.create(ROOT, b"file", &FILE).unwrap(), |number: usize| format!("{number:0255}").into_bytes());
    // They fill 200 blocks.
    (0..600).for_each(|number| fs.link(file, directory, &name(number)).unwrap());
    let check = |mut fs: FileSystem<Disk>, change: &dyn Fn(&mut FileSystem<Disk>)| {
        fs.unmount().unwrap();
        let mut fs = mount(&disk);
        disk.set_memory_short(true);
        change(&mut fs);
        disk.set_memory_short(false);
        let before = disk.requests();
        assert_eq!(fs.lookup(directory, b"none"), Err(Error::NotFound));
        assert!(disk.requests() - before > 100, "only {} blocks were not cached", disk.requests() - before);
        fs
    };
    fs = check(fs, &|fs| fs.link(file, directory, &name(600)).unwrap());
    (0..600).for_each(|number| assert!(!fs.unlink(directory, &name(number)).unwrap().last));
    fs = check(fs, &|fs| assert_eq!(fs.remove_directory(ROOT, b"many"), Err(Error::NotEmpty)));
    fs.unmount().unwrap();
    assert_clean(&disk.image(), "after changes with little memory");
}
