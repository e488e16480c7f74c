//! Tests that a file system which was made here, or has grown, is valid, also after a power failure at any time.

use std::os::unix::fs::FileExt;

use lockstep_ext4::{Device, DeviceError, Error, FileSystem, LEAST_BYTES, New, Node, ROOT, is_blank};
use lockstep_kernels::random::Random;

use crate::support::{Disk, File, TIME, assert_clean, make, mount};

const NEW: New = New { node: Node::Regular, permissions: 0o600, uid: 0, gid: 0 };
/// `e2fsck` objects to times in the future.
const PAST: i64 = TIME / 2;
/// Groups of 1 MiB, and 16 of them for each block of descriptors.
const SMALL_GROUPS: [&str; 8] = ["-b", "1024", "-g", "1024", "-N", "256", "-O", "meta_bg,^resize_inode"];

/// A sparse file.
struct Sparse(std::fs::File);

impl Device for Sparse {
    fn read(&mut self, offset: u64, to: &mut [u8]) -> Result<(), DeviceError> {
        self.0.read_exact_at(to, offset).map_err(|_| DeviceError)
    }

    fn write(&mut self, offset: u64, from: &[u8]) -> Result<(), DeviceError> {
        assert!(offset + from.len() as u64 <= self.bytes());
        self.0.write_all_at(from, offset).map_err(|_| DeviceError)
    }

    fn flush(&mut self) -> Result<(), DeviceError> {
        Ok(())
    }

    fn bytes(&self) -> u64 {
        self.0.metadata().unwrap().len()
    }
}

fn contents<D: Device>(fs: &mut FileSystem<D>, name: &[u8]) -> Vec<u8> {
    let (inode, mut bytes) = (fs.lookup(ROOT, name).unwrap(), vec![0; 100]);
    let length = fs.read(inode, 0, &mut bytes).unwrap();
    bytes[..length].into()
}

#[test]
fn a_new_file_system_is_valid_at_each_size_to_which_it_grows() {
    const MIB: u64 = 1 << 20;
    for sizes in
        [&[LEAST_BYTES, 17 * MIB + 4096, 129 * MIB, 140 * MIB, 8192 * MIB, 8200 * MIB, 20_000 * MIB][..], &[10 << 30]]
    {
        let image = File::new(&[]);
        let open = |bytes| {
            let file = std::fs::File::options().read(true).write(true).open(image.path()).unwrap();
            file.set_len(bytes).unwrap();
            Sparse(file)
        };
        let mut fs = FileSystem::format(open(sizes[0]), &[7; 32], PAST).unwrap();
        fs.finish_format().unwrap();
        for (number, &bytes) in sizes.iter().enumerate() {
            open(bytes);
            fs.grow().unwrap();
            let statistics = fs.statistics().unwrap();
            assert!(statistics.blocks * 4096 > bytes * 85 / 100, "{statistics:?} of {bytes}");
            // Takes most of the new blocks.
            let file = fs.create(ROOT, format!("{number}").as_bytes(), &NEW).unwrap();
            fs.allocate(file, 0, statistics.available_blocks * 4096 * 9 / 10).unwrap();
            fs.unmount().unwrap();
            let checked = image.run("e2fsck", &["-f", "-n"]);
            let said = String::from_utf8_lossy(&checked.stdout);
            assert!(checked.status.success() && !said.contains('?'), "{bytes} bytes: {said}");
            fs = FileSystem::mount(open(bytes), false).unwrap();
        }
        // The copies are enough to repair it.
        fs.unmount().unwrap();
        open(*sizes.last().unwrap()).write(0, &[0; 8192]).unwrap();
        assert_eq!(is_blank(&mut open(*sizes.last().unwrap())), Ok(false));
        assert!(matches!(image.run("e2fsck", &["-y", "-b", "32768", "-B", "4096"]).status.code(), Some(0 | 1)));
        FileSystem::mount(open(*sizes.last().unwrap()), true).unwrap().lookup(ROOT, b"0").unwrap();
    }
}

#[test]
fn a_power_failure_leaves_a_new_file_system_blank_or_complete() {
    let format = |disk: &Disk, seed| {
        let mut fs = FileSystem::format(disk.clone(), &[seed; 32], PAST)?;
        let file = fs.create(ROOT, b"first", &NEW)?;
        fs.write(file, 0, b"contents")?;
        fs.finish_format()?;
        fs.unmount()
    };
    let (mut random, mut outcomes) = (Random::new(1), [0, 0]);
    for after in 1.. {
        let disk = Disk::failing(vec![0; LEAST_BYTES as usize], after);
        let is_done = format(&disk, 1).is_ok();
        let mut left = Disk::new(disk.after_power_failure(&mut random, true));
        let was_blank = is_blank(&mut left).unwrap();
        outcomes[usize::from(was_blank)] += 1;
        if was_blank {
            assert_eq!(FileSystem::mount(left.clone(), false).err(), Some(Error::NotExt4), "after {after}");
            format(&left, 2).unwrap();
        }
        let mut fs = mount(&left);
        assert_eq!(contents(&mut fs, b"first"), b"contents", "after {after}");
        fs.unmount().unwrap();
        assert_clean(&left.image(), &format!("after {after} requests"));
        if is_done {
            assert!(!was_blank && outcomes[0] > 1 && outcomes[1] > 1, "{outcomes:?}");
            break;
        }
    }
}

#[test]
fn a_power_failure_during_growth_loses_nothing() {
    let mut random = Random::new(1);
    // With one short group, and with several.
    for options in [&["-b", "1024", "-O", "meta_bg,^resize_inode"][..], &SMALL_GROUPS] {
        let disk = Disk::new(make(3500, options));
        let mut fs = mount(&disk);
        let file = fs.create(ROOT, b"old", &NEW).unwrap();
        fs.write(file, 0, b"kept").unwrap();
        fs.unmount().unwrap();
        for after in 1.. {
            let disk = Disk::failing(disk.image(), after);
            disk.enlarge(18 << 20);
            let grown = FileSystem::mount(disk.clone(), false).and_then(|mut fs| fs.grow().and_then(|()| fs.unmount()));
            let left = Disk::new(disk.after_power_failure(&mut random, true));
            let mut fs = mount(&left);
            assert_eq!(contents(&mut fs, b"old"), b"kept");
            fs.grow().unwrap();
            assert!(fs.statistics().unwrap().free_blocks > 14 << 10);
            fs.unmount().unwrap();
            assert_clean(&left.image(), &format!("after {after} requests with {options:?}"));
            if grown.is_ok() {
                break;
            }
        }
    }
}

#[test]
fn a_layout_that_cannot_grow_stays_as_it_is() {
    let disk = Disk::new(make(4 << 10, &["-b", "1024"]));
    let mut fs = mount(&disk);
    disk.enlarge(8 << 20);
    assert!(fs.grow().unwrap_err().to_string().contains("resize2fs"));
    fs.unmount().unwrap();
    assert_clean(&disk.image(), "after a refusal");
}
