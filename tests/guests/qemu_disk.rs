//! Tests the guest's disk driver with QEMU's virtio disk. The disk stress test detects a damaged disk, and flushed data
//! survives when QEMU is killed.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use support::qemu::Qemu;

/// An empty raw image.
fn image(directory: &tempfile::TempDir, bytes: u64) -> PathBuf {
    let path = directory.path().join("disk.raw");
    File::create(&path).expect("a file").set_len(bytes).expect("a sparse file");
    path
}

#[test]
fn the_stress_test_finds_every_sector_as_it_left_it_and_one_that_was_changed() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = image(&directory, 16 << 20);
    let (said, code) = Qemu::with_disk("disk operations=4000 seed=7 depth=40", &disk).finish();
    assert!(said.contains("disk: 4000 operations, ok"), "{said}");
    assert!(said.contains("disk: the end, ok"), "{said}");
    assert_eq!(code, 0);
    let (said, code) = Qemu::with_disk("disk verify seed=7", &disk).finish();
    assert!(said.contains("disk: verified 4000 operations, ok"), "{said}");
    assert_eq!(code, 0);

    // Flip one bit of a written sector, which is found by the mark at its beginning.
    let mut file = File::options().read(true).write(true).open(&disk).expect("the image");
    let mut bytes = Vec::new();
    file.seek(SeekFrom::Start(0)).and_then(|_| file.read_to_end(&mut bytes)).expect("the image is read");
    let mark = (u64::from_le_bytes(*b"torture1") ^ 7).to_le_bytes();
    let written =
        (16..bytes.len() / 512).rev().find(|&at| bytes[at * 512..].starts_with(&mark)).expect("a written sector");
    file.write_all_at(&[bytes[written * 512 + 300] ^ 1], written as u64 * 512 + 300).expect("the image is written");
    let (said, code) = Qemu::with_disk("disk verify seed=7", &disk).finish();
    assert!(said.contains(&format!("disk: WRONG: sector {} should be", written - 16)), "{said}");
    assert_eq!(code, 3);
}

#[test]
fn what_was_flushed_is_there_after_the_machine_was_killed() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = image(&directory, 16 << 20);
    for round in 1..=4 {
        let mut qemu = Qemu::with_disk(&format!("disk operations=0 seed={round} report=500"), &disk);
        qemu.expect(&format!("disk: {} operations, ok", round * 1500));
        qemu.kill();
        let (said, code) = Qemu::with_disk(&format!("disk verify seed={round}"), &disk).finish();
        assert!(said.contains("disk: verified"), "{said}");
        assert_eq!(code, 0);
    }
}
