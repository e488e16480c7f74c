//! Prepares for the first program what a container engine would.

use alloc::rc::Rc;
use alloc::vec::Vec;

use lockstep_runtime::report;

use crate::errno::{self, Answer, ENOENT};
use crate::fs::{self, Dentry, mode};
use crate::memory::user;
use crate::{net, paths, process};

/// The settings of the command line for that.
pub struct Container {
    /// `readonly=`: files and directories that came from the host.
    read_only: Vec<Vec<u8>>,
    /// `mkdir=`: directories to create if they are missing.
    directories: Vec<Vec<u8>>,
    /// `hostname=`
    host_name: Option<Vec<u8>>,
}

impl Container {
    /// Reads them, and puts `stop=`, the number of the stop signal, into effect.
    pub fn new<I: Iterator<Item = Vec<u8>>>(settings: impl Fn(&'static str) -> I) -> Self {
        let signal = settings("stop").next().and_then(|text| core::str::from_utf8(&text).ok()?.parse().ok());
        if let Some(signal @ 1..=64) = signal {
            *process::STOP_SIGNAL.borrow_mut() = signal;
        }
        let (read_only, directories) = (settings("readonly").collect(), settings("mkdir").collect());
        Container { read_only, directories, host_name: settings("hostname").next() }
    }

    /// Must be called before volumes are mounted.
    pub fn protect_files(&self, root: &Rc<Dentry>) -> Answer<()> {
        self.read_only.iter().try_for_each(|path| fs::memory::make_read_only(&paths::find(root, path, true)?.node))
    }

    /// Must be called as root, after volumes are mounted.
    pub fn set_up(&self, root: &Rc<Dentry>) {
        if let Some(name) = &self.host_name {
            net::set_host_name(name);
        }
        for path in &self.directories {
            if let Err(error) = make_directories(root, path) {
                report!("linux: cannot create {}: {}", user::text(path), errno::name(error));
            }
        }
    }
}

fn make_directories(root: &Rc<Dentry>, path: &[u8]) -> Answer<()> {
    let mut place = root.clone();
    for name in path.split(|&byte| byte == b'/').filter(|name| !name.is_empty()) {
        place = match paths::find(&place, name, true) {
            Err(ENOENT) => paths::create(&place, name, paths::new(mode::DIRECTORY | 0o755))?,
            found => found?,
        };
    }
    Ok(())
}
