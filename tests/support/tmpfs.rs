//! A disk of any size, which takes only the memory that is written.

use std::path::{Path, PathBuf};

use lockstep_testbed::process::run;

/// It is mounted until this is dropped.
pub struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Mounts one at a directory, which it creates. `size` is written as for `mount`.
    pub fn at(directory: &Path, size: &str) -> Self {
        std::fs::create_dir_all(directory).expect("a directory");
        run(&format!("mount -t tmpfs -o size={size},mode=700 lockstep-test {}", directory.display())).expect("root");
        Tmpfs(directory.into())
    }

    /// Gives it another size.
    pub fn resize(&self, size: &str) {
        run(&format!("mount -o remount,size={size} {}", self.0.display())).expect("its files fit");
    }

    /// Its free bytes.
    pub fn free(&self) -> u64 {
        let space = nix::sys::statvfs::statvfs(&self.0).expect("it is mounted");
        space.blocks_available() * space.fragment_size()
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        let _ = run(&format!("umount --lazy {}", self.0.display()));
    }
}
