//! Tests that the file system is valid after a power failure at any time, with any subset of the writes that were not
//! flushed. The names must have the state of one moment since the last commit, and all committed contents must be
//! present. This is tested with the recovery of this crate and of `e2fsck`. Half of the runs discard free blocks at
//! random moments, and any part of a discard may take effect.

use std::collections::BTreeSet;

use lockstep_ext4::{Error, FileSystem, New, Node, ROOT};
use lockstep_kernels::random::Random;
use seeds::seeds;

use crate::support::model::{Driver, Kind, Model};
use crate::support::{Disk, File, assert_clean, make, mount};

/// The allowed states after the failure.
struct Expected {
    committed: Model,
    /// The state after each operation since the last commit.
    moments: Vec<Model>,
    touched: BTreeSet<u8>,
}

impl Expected {
    fn check(&self, found: &Model, when: &str) {
        let names = found.names();
        let mut reason = "the names are of no single moment";
        for moment in self.moments.iter().filter(|moment| moment.names() == names) {
            match moment.inodes.iter().filter(|(_, inode)| inode.links > 0).find_map(|(number, inode)| {
                let (Kind::File(_), Kind::File(bytes)) = (&inode.kind, &found.inodes[number].kind) else { return None };
                let committed = self.committed.inodes.get(number).filter(|committed| committed.tag == inode.tag);
                match committed {
                    Some(committed) if !self.touched.contains(&inode.tag) => {
                        (committed.kind != found.inodes[number].kind).then_some("a committed file has changed")
                    }
                    _ => bytes.iter().any(|&byte| byte != 0 && byte != inode.tag).then_some("a file has foreign bytes"),
                }
            }) {
                None => return,
                Some(fault) => reason = fault,
            }
        }
        panic!("{when}: {reason}");
    }
}

/// Gives the first transaction of an unused journal this sequence number.
fn with_sequence(mut image: Vec<u8>, sequence: u32) -> Vec<u8> {
    let superblock = image.chunks_mut(1024).find(|block| block.starts_with(b"\xc0\x3b\x39\x98\0\0\0\x04")).unwrap();
    superblock[0x18..0x1c].copy_from_slice(&sequence.to_be_bytes());
    image
}

/// Some steps of the background's discards, or a whole trim.
fn discard(Driver { fs, random, .. }: &mut Driver<Disk>) -> Result<(), Error> {
    if random.below(4) > 0 {
        return (0..random.below(8)).try_for_each(|_| fs.discard_freed().map(drop));
    }
    let mut trim = fs.begin_trim(0, u64::MAX, 0)?;
    while fs.trim(&mut trim)? {}
    Ok(())
}

/// Executes operations until the power fails.
fn work(image: Vec<u8>, random: &mut Random) -> (Disk, Expected) {
    let disk = Disk::failing(image, 8 + random.below(500));
    let mut expected = Expected { committed: Model::default(), moments: Vec::new(), touched: BTreeSet::new() };
    let mut fs = match FileSystem::mount(disk.clone(), false) {
        Ok(fs) => fs,
        Err(error) => panic!("the power failed too soon: {error}"),
    };
    fs.set_time(crate::support::TIME);
    let mut driver = Driver::new(fs, Random::new(random.below(u64::MAX)));
    let (often, discards) = (2 + random.below(40), random.below(2) == 0);
    expected.committed = driver.model.clone();
    let error = loop {
        expected.moments.push(driver.model.clone());
        let result = if driver.random.below(often) == 0 {
            let mut result = driver.commit();
            if result.is_ok() {
                expected.committed = driver.model.clone();
                expected.moments.clear();
                if driver.random.below(10) == 0 {
                    expected.moments.push(driver.model.clone());
                    result = driver.fs.unmount().and_then(|()| driver.remount(&disk));
                }
            }
            result
        } else if discards && driver.random.below(8) == 0 {
            discard(&mut driver)
        } else {
            driver.step()
        };
        if let Err(error) = result
            && error != Error::NoSpace
        {
            break error;
        }
    };
    assert!(!disk.has_power(), "{}: {error}", driver.last);
    expected.touched = driver.touched;
    (disk, expected)
}

#[test]
fn a_power_failure_leaves_one_moment_and_everything_committed() {
    let images = [
        make(4 << 10, &["-b", "1024"]),
        make(9 << 10, &["-b", "4096"]),
        make(4 << 10, &["-b", "1024", "-O", "^metadata_csum"]),
    ];
    for seed in seeds!(50, "LOCKSTEP_ROUNDS") {
        let mut random = Random::new(seed);
        // The journal's sequence numbers wrap within its first transactions.
        let image = with_sequence(random.pick(&images).clone(), u32::MAX - (seed % 8) as u32);
        let (disk, expected) = work(image, &mut random);
        let tear_superblock = random.below(2) == 0;
        let left = disk.after_power_failure(&mut random, tear_superblock);
        let when = |what: &str| format!("seed {seed}, {what}");

        let read_only = Disk::new(left.clone());
        let mut fs =
            FileSystem::mount(read_only.clone(), true).unwrap_or_else(|error| panic!("{}", when(&error.to_string())));
        expected.check(&Model::load(&mut fs), &when("mounted read-only"));
        assert!(read_only.image() == left, "a read-only mount has written");

        // The Linux tools assume that the superblock is written atomically.
        if !tear_superblock {
            let file = File::new(&left);
            let output = file.run("e2fsck", &["-y", "-E", "journal_only"]);
            assert!(output.status.code() < Some(2), "{}: {output:?}", when("e2fsck -E journal_only"));
            file.run("e2fsck", &["-p"]);
            let by_e2fsck = file.image();
            assert_clean(&by_e2fsck, &when("after the recovery by e2fsck"));
            expected.check(&Model::load(&mut mount(&Disk::new(by_e2fsck))), &when("recovered by e2fsck"));
        }

        // The power may fail again during recovery.
        let mut left = left;
        while random.below(2) == 0 {
            let disk = Disk::failing(left, 1 + random.below(60));
            let _ = FileSystem::mount(disk.clone(), false);
            left = disk.after_power_failure(&mut random, true);
        }
        let disk = Disk::new(left);
        let mut fs = mount(&disk);
        expected.check(&Model::load(&mut fs), &when("recovered by us"));
        fs.unmount().unwrap();
        assert_clean(&disk.image(), &when("after our recovery"));
    }
}

/// Truncating a file with thousands of extents takes several steps, and a full transaction may be committed between two
/// of them.
#[test]
fn the_cut_of_a_file_in_many_pieces_is_finished_after_a_crash() {
    let new = New { node: Node::Regular, permissions: 0, uid: 0, gid: 0 };
    let disk = Disk::new(make(12 << 10, &["-b", "1024"]));
    let mut fs = mount(&disk);
    let files = [b"a", b"b"].map(|name| fs.create(ROOT, name, &new).unwrap());
    for offset in (0..4000 << 10).step_by(1024) {
        files.iter().for_each(|&file| fs.write(file, offset, &[5; 1024]).unwrap());
    }
    fs.unmount().unwrap();
    let image = disk.image();
    let mut interrupted = 0;
    // With each round, the transaction becomes full a little earlier.
    for directories in (138..154).step_by(2) {
        let disk = Disk::new(image.clone());
        let mut fs = mount(&disk);
        for number in 0..directories {
            fs.create(ROOT, format!("{number}").as_bytes(), &New { node: Node::Directory, ..new }).unwrap();
        }
        fs.truncate(files[0], 3000).unwrap();
        drop(fs);
        let found = FileSystem::mount(disk.clone(), true).unwrap().attributes(files[0]).unwrap();
        let mut fs = mount(&disk);
        let finished = fs.attributes(files[0]).unwrap();
        if found.size == 3000 {
            interrupted += u32::from(found.sectors > finished.sectors);
            assert_eq!((finished.size, finished.sectors), (3000, 6));
        }
        let mut bytes = vec![0; finished.size as usize];
        fs.read(files[0], 0, &mut bytes).unwrap();
        assert!(bytes.iter().all(|&byte| byte == 5));
        fs.unmount().unwrap();
        assert_clean(&disk.image(), &format!("after {directories} directories"));
    }
    assert!(interrupted > 0, "no commit fell between two steps");
}

/// The superblock has two sectors, and a mount changes both: one has the recovery flag, the other the checksum.
#[test]
fn a_superblock_of_two_halves_is_accepted() {
    let unmounted = make(4 << 10, &["-b", "1024"]);
    let disk = Disk::new(unmounted.clone());
    drop(mount(&disk));
    let mounted = disk.image();
    for (first, second) in [(&unmounted, &mounted), (&mounted, &unmounted)] {
        let torn = [&mounted[..1024], &first[1024..1536], &second[1536..2048], &mounted[2048..]].concat();
        let disk = Disk::new(torn);
        mount(&disk).unmount().unwrap();
        assert_clean(&disk.image(), "after a torn superblock");
    }
}
