//! Names the snapshot and the volume that a transfer needs for a while. A name says which process has made it, so a
//! later transfer on the same computer can remove those of a process that was killed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use xxhash_rust::xxh3::xxh3_64;

use crate::catalogue::Catalogue;
use crate::clock::random;

const SNAPSHOT: &str = "export";
const VOLUME: &str = "incomplete";

/// See the module.
pub(super) struct Scratch {
    /// The same for all processes that see each other in `/proc`.
    computer: String,
    /// The process, and a number for this transfer.
    transfer: String,
}

impl Scratch {
    pub fn new() -> Self {
        let [machine, host] = ["/etc/machine-id", "/proc/sys/kernel/hostname"].map(|path| fs::read(path).ok());
        let namespace = fs::read_link("/proc/self/ns/pid").ok();
        // Without `/proc`, every process would seem to have ended.
        let user = fs::metadata("/proc/self").map_or_else(|_| random(), |own| own.uid().into());
        let computer = xxh3_64(format!("{machine:?} {host:?} {namespace:?} {user}").as_bytes()) as u32;
        let transfer = format!("{}-{:04x}", std::process::id(), random() as u16);
        Scratch { computer: format!("{computer:08x}"), transfer }
    }

    pub fn snapshot(&self) -> String {
        format!("{SNAPSHOT}-{}-{}", self.computer, self.transfer)
    }

    pub fn volume(&self) -> String {
        format!("{VOLUME}-{}-{}", self.computer, self.transfer)
    }

    /// The volumes, and the snapshots with their volumes, whose processes on this computer have ended.
    pub fn abandoned(&self, catalogue: &Catalogue) -> Vec<(String, Option<String>)> {
        let mut found = Vec::new();
        for (name, volume) in &catalogue.volumes {
            // Somebody may have decided to use the part that is there.
            if self.is_abandoned(VOLUME, name) && volume.owner.is_none() {
                found.push((name.clone(), None));
            }
            let snapshots = volume.snapshots.0.keys().filter(|snapshot| self.is_abandoned(SNAPSHOT, snapshot));
            found.extend(snapshots.map(|snapshot| (name.clone(), Some(snapshot.clone()))));
        }
        found
    }

    fn is_abandoned(&self, kind: &str, name: &str) -> bool {
        let transfer = name.strip_prefix(&format!("{kind}-{}-", self.computer));
        let process = transfer.and_then(|transfer| transfer.split_once('-')?.0.parse::<u32>().ok());
        process.is_some_and(|process| !Path::new(&format!("/proc/{process}")).exists())
    }
}
