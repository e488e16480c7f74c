//! Tests that exactly the free blocks are discarded. `power_failure` discards at random moments.

use lockstep_ext4::{Error, FileSystem, New, Node, ROOT};

use crate::support::{DISCARDED, Disk, assert_clean, make, mount};

const FILE_BYTES: usize = 1 << 20;

/// Has the files `a` and `b`, whose pieces alternate. Each is filled with its name.
fn with_two_files(options: &[&str]) -> (Disk, FileSystem<Disk>) {
    let disk = Disk::new(make(20 << 10, options));
    let mut fs = mount(&disk);
    let new = New { node: Node::Regular, permissions: 0o644, uid: 0, gid: 0 };
    let files = [b"a", b"b"].map(|name| (fs.create(ROOT, name, &new).unwrap(), name[0]));
    for offset in (0..FILE_BYTES as u64).step_by(1 << 16) {
        files.iter().for_each(|&(file, byte)| fs.write(file, offset, &[byte; 1 << 16]).unwrap());
    }
    fs.commit().unwrap();
    (disk, fs)
}

fn remove(fs: &mut FileSystem<Disk>, name: &[u8]) {
    let removed = fs.unlink(ROOT, name).unwrap();
    fs.release(removed.inode).unwrap();
}

/// The bytes of the disk's KiBs that are filled with this value.
fn bytes_with(disk: &Disk, byte: u8) -> usize {
    disk.image().chunks(1024).filter(|block| **block == [byte; 1024]).count() * 1024
}

fn trim(fs: &mut FileSystem<Disk>, start: u64, length: u64, min_bytes: u64) -> Result<u64, Error> {
    let mut trim = fs.begin_trim(start, length, min_bytes)?;
    while fs.trim(&mut trim)? {}
    Ok(trim.discarded_bytes)
}

#[test]
fn freed_blocks_are_discarded_after_their_commit_and_not_by_it() {
    for block_bytes in ["1024", "4096"] {
        let (disk, mut fs) = with_two_files(&["-b", block_bytes]);
        remove(&mut fs, b"a");
        fs.commit().unwrap();
        assert_eq!(bytes_with(&disk, DISCARDED), 0);
        assert!(fs.backlog_bytes() >= FILE_BYTES as u64);
        remove(&mut fs, b"b");
        while fs.discard_freed().unwrap() {}
        assert_eq!([b'a', b'b'].map(|byte| bytes_with(&disk, byte)), [0, FILE_BYTES]);

        fs.unmount().unwrap();
        let before = disk.requests();
        while fs.discard_freed().unwrap() {}
        assert!(disk.requests() - before < 8, "adjacent free blocks share a request");
        assert_eq!((bytes_with(&disk, b'b'), fs.backlog_bytes()), (0, 0));
        assert_clean(&disk.image(), "after the discards");
    }
}

#[test]
fn a_trim_discards_what_an_earlier_mount_has_freed() {
    // The first has a group without a bitmap.
    for options in [&["-b", "1024", "-g", "4096"][..], &["-b", "4096"]] {
        let (disk, mut fs) = with_two_files(options);
        remove(&mut fs, b"a");
        fs.unmount().unwrap();
        assert_eq!(trim(&mut FileSystem::mount(disk.clone(), true).unwrap(), 0, u64::MAX, 0), Err(Error::ReadOnly));
        let mut fs = mount(&disk);
        for (start, length, min_bytes) in [(20 << 20, u64::MAX, 0), (0, 1023, 0), (0, u64::MAX, u64::MAX)] {
            assert_eq!(trim(&mut fs, start, length, min_bytes), Err(Error::Invalid));
        }
        assert_eq!(trim(&mut fs, 19 << 20, 8192, 0), Ok(8192));
        assert_eq!(bytes_with(&disk, DISCARDED), 8192);
        trim(&mut fs, 0, u64::MAX, 1 << 20).unwrap();
        assert_eq!(bytes_with(&disk, b'a'), FILE_BYTES);

        let free = fs.statistics().map(|it| it.free_blocks * u64::from(it.block_bytes)).unwrap();
        assert_eq!(trim(&mut fs, 0, u64::MAX, 0), Ok(free));
        assert_eq!([b'a', b'b', DISCARDED].map(|byte| bytes_with(&disk, byte)), [0, FILE_BYTES, free as usize]);
        fs.unmount().unwrap();
        assert_clean(&disk.image(), "after a trim");
    }
}
