//! Reads the lines of one container whose segments the hosts have deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use lockstep_cluster::files;
use lockstep_cluster::files::{Directory, FilesError};
use lockstep_hypervisor::console::archive::{self, MAX_FILE_BYTES, Run};
use tokio::time::timeout;

use super::{LIST_TIMEOUT, Listing, read};

/// The runs of all hosts. They may overlap each other, and the segments.
#[derive(Default)]
pub(super) struct Archived {
    /// For each host's address, the files that were read, with their sizes.
    fetched: BTreeMap<String, BTreeSet<(String, u64)>>,
    /// By start and length.
    runs: BTreeMap<((u64, u64), usize), Run>,
}

impl Archived {
    /// Fetches the files that have changed. It lists them anew, because segments may have moved there since `listing`.
    pub async fn update(&mut self, listing: &Listing, vm: &str, container: &str) {
        let addresses = BTreeSet::from_iter(listing.groups.values().flatten().map(|copy| copy.address.clone()));
        for address in addresses {
            if let Err(error) = self.fetch(&address, vm, container).await {
                note!("older output of `{container}` may be missing: {address}: {error}");
            }
        }
    }

    async fn fetch(&mut self, address: &str, vm: &str, container: &str) -> Result<(), FilesError> {
        let all = timeout(LIST_TIMEOUT, files::list(address, Directory::Logs(vm.into()))).await;
        let mut own = BTreeSet::from_iter(all.map_err(io::Error::from)??.into_iter().map(|it| (it.name, it.bytes)));
        own.retain(|(name, _)| archive::is_file_of(name, container));
        let fetched = self.fetched.entry(address.into()).or_default();
        for (name, _) in own.difference(fetched) {
            let file = read(address, vm, name, MAX_FILE_BYTES).await?;
            let mut rest = &file[..];
            while let Some(run) = Run::read(&mut rest) {
                self.runs.insert((run.start, run.bytes.len()), run);
            }
        }
        *fetched = own;
        Ok(())
    }

    /// Takes the first run, if it starts before this boot and position.
    pub fn pop_before(&mut self, end: (u64, u64)) -> Option<Run> {
        Some(self.runs.first_entry().filter(|first| first.get().start < end)?.remove())
    }
}
