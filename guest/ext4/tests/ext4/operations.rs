//! Tests that all operations agree with the model, on the layouts that `mke2fs -t ext4` creates, and that `e2fsck`
//! finds no errors afterwards.

use lockstep_kernels::random::Random;
use seeds::seeds;

use crate::support::model::{Driver, Model};
use crate::support::{Disk, assert_clean, make, mount};

const LAYOUTS: [(usize, &[&str]); 7] = [
    (16 << 10, &["-b", "4096"]),
    (20 << 10, &["-b", "1024"]),
    (16 << 10, &["-b", "2048", "-O", "^metadata_csum"]),
    (24 << 10, &["-b", "1024", "-O", "^metadata_csum,uninit_bg", "-I", "128"]),
    (24 << 10, &["-b", "1024", "-O", "^64bit", "-g", "2048"]),
    (24 << 10, &["-b", "1024", "-O", "^flex_bg,^resize_inode", "-E", "lazy_itable_init=1"]),
    (16 << 10, &["-b", "4096", "-O", "^dir_index,orphan_file"]),
];

#[test]
fn random_operations_agree_with_the_model() {
    for seed in seeds!(LAYOUTS.len() as u64) {
        let (kibibytes, options) = &LAYOUTS[seed as usize % LAYOUTS.len()];
        let disk = Disk::new(make(*kibibytes, options));
        let mut driver = Driver::new(mount(&disk), Random::new(seed));
        driver.seconds = options.contains(&"128");
        for step in 0..1500 {
            disk.set_memory_short(step >= 1000);
            if step % 100 < 10 {
                driver.fs.shrink_cache();
            }
            if let Err(error) = driver.step() {
                panic!("{options:?}, step {step}, {}: {error}", driver.last);
            }
            if driver.random.below(50) == 0 {
                driver.commit().unwrap();
            }
        }
        for number in std::mem::take(&mut driver.open) {
            driver.fs.release(number).unwrap();
            driver.model.inodes.remove(&number);
        }
        driver.fs.unmount().unwrap();
        assert_clean(&disk.image(), &format!("{options:?}"));
        driver.model.assert_same(&Model::load(&mut mount(&disk)), &format!("{options:?}"));
    }
}
