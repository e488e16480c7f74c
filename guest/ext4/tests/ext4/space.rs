//! Tests that a full disk causes an error only when more space is requested, and never when allocated space is written.
//! Also tests that freed space can be used again.

use crate::support::{Disk, assert_clean, make, mount};
use lockstep_ext4::{Error, New, Node, ROOT};

const FILE: New = New { node: Node::Regular, permissions: 0o644, uid: 0, gid: 0 };

/// The storage behind the device runs full at each write of a commit in turn, also at those of a checkpoint.
#[test]
fn the_file_system_goes_on_when_its_storage_has_room_again() {
    let disk = Disk::new(make(16 << 10, &["-b", "1024"]));
    let mut fs = mount(&disk);
    let (mut names, mut most_writes) = (Vec::new(), 0);
    for round in 0..60 {
        for number in 0..10 {
            names.push(format!("{round}-{number}"));
            fs.create(ROOT, names.last().unwrap().as_bytes(), &New { node: Node::Directory, ..FILE }).unwrap();
        }
        for writes in 0.. {
            disk.set_room(Some(writes));
            let Err(error) = fs.commit() else { break };
            disk.set_room(Some(0));
            assert_eq!((error, fs.create(ROOT, b"refused", &FILE)), (Error::NoSpace, Err(Error::NoSpace)));
            // After a crash at this point, the earlier rounds are there.
            if writes < 3 {
                let mut found = mount(&Disk::new(disk.image()));
                assert!(names.iter().rev().skip(10).take(30).all(|name| found.lookup(ROOT, name.as_bytes()).is_ok()));
            }
            most_writes = most_writes.max(writes);
        }
        disk.set_room(None);
    }
    assert!(most_writes > 3, "no checkpoint has found the storage full");
    let after_crash = Disk::new(disk.image());
    let mut fs = mount(&after_crash);
    assert!(names.iter().all(|name| fs.lookup(ROOT, name.as_bytes()).is_ok()));
    fs.unmount().unwrap();
    assert_clean(&after_crash.image(), "after the storage was full");
}

/// The storage runs full at each write of a commit in turn. In every second round, the machine then boots again.
#[test]
fn files_are_deleted_and_truncated_on_full_storage() {
    for (writes, boots) in (0..3).flat_map(|writes| [(writes, false), (writes, true)]) {
        let disk = Disk::new(make(16 << 10, &["-b", "1024"]));
        disk.add_reserve();
        let mut fs = mount(&disk);
        let names = Vec::from_iter((0..100).map(|number| format!("{number}").into_bytes()));
        let files = Vec::from_iter(names.iter().map(|name| fs.create(ROOT, name, &FILE).unwrap()));
        files.iter().for_each(|&file| fs.write(file, 0, &[7; 50 << 10]).unwrap());
        fs.commit().unwrap();
        let free = fs.statistics().unwrap().free_blocks;
        fs.create(ROOT, b"last", &FILE).unwrap();
        disk.set_room(Some(writes));
        fs.commit().unwrap();
        if boots {
            fs = mount(&disk);
        }

        for (name, &file) in names.iter().zip(&files) {
            if file % 2 == 0 {
                fs.truncate(file, 0).unwrap();
            } else {
                fs.unlink(ROOT, name).unwrap();
                fs.release(file).unwrap();
            }
            fs.commit().unwrap();
            assert_eq!(fs.create(ROOT, b"refused", &FILE), Err(Error::NoSpace));
        }
        assert_eq!(mount(&Disk::new(disk.image())).statistics().unwrap().free_blocks, free + 100 * 50);
        assert!(disk.reserve_bytes() < 100 << 10, "the commits have taken {} bytes", disk.reserve_bytes());

        disk.set_room(None);
        fs.create(ROOT, b"new", &FILE).unwrap();
        fs.unmount().unwrap();
        assert_clean(&disk.image(), "after deletions on full storage");
    }
}

#[test]
fn allocated_bytes_can_be_written_on_a_full_disk() {
    for block_bytes in [1024, 4096] {
        let disk = Disk::new(make(16 << 10, &["-b", &block_bytes.to_string()]));
        let mut fs = mount(&disk);
        let files = [b"a", b"b"].map(|name| fs.create(ROOT, name, &FILE).unwrap());
        // Two files that grow alternately have many extents.
        let mut end = 0;
        let error = loop {
            if let Some(error) = files.iter().find_map(|&file| fs.allocate(file, end, block_bytes).err()) {
                break error;
            }
            end += block_bytes;
        };
        assert_eq!(error, Error::NoSpace);
        assert_eq!(fs.statistics().unwrap().available_blocks, 0);
        assert_eq!(fs.write(files[0], end + 5 * block_bytes, b"more"), Err(Error::NoSpace));
        let long = [b'x'; 200];
        assert_eq!(fs.create(ROOT, b"link", &New { node: Node::Symlink(&long), ..FILE }), Err(Error::NoSpace));

        // Write every second block first, which causes the largest number of extents.
        for offset in
            (0..end).step_by(2 * block_bytes as usize).chain((block_bytes..end).step_by(2 * block_bytes as usize))
        {
            files.iter().for_each(|&file| fs.write(file, offset, &vec![7; block_bytes as usize]).unwrap());
        }
        fs.commit().unwrap();

        // The space of a removed file can be used at once, although it needs a commit first.
        let removed = fs.unlink(ROOT, b"a").unwrap();
        fs.release(removed.inode).unwrap();
        let file = fs.create(ROOT, b"c", &FILE).unwrap();
        fs.write(file, 0, &vec![8; end as usize]).unwrap();
        let mut bytes = vec![0; end as usize];
        assert_eq!(fs.read(files[1], 0, &mut bytes), Ok(end as usize));
        assert!(bytes.iter().all(|&byte| byte == 7));
        fs.unmount().unwrap();
        assert_clean(&disk.image(), "on a full disk");
    }
}

#[test]
fn no_inode_left_is_an_error_as_well() {
    let disk = Disk::new(make(8 << 10, &["-b", "1024", "-N", "64"]));
    let mut fs = mount(&disk);
    let mut made = 0;
    while fs.create(ROOT, format!("{made}").as_bytes(), &FILE).is_ok() {
        made += 1;
    }
    assert_eq!(fs.create(ROOT, b"one more", &FILE), Err(Error::NoSpace));
    assert_eq!(fs.statistics().unwrap().free_inodes, 0);
    fs.unmount().unwrap();
    assert_clean(&disk.image(), "without inodes");
}
