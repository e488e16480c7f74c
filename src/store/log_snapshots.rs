//! The snapshots of volumes to which machine logs refer, in place of the data that their guests have read
//! (`docs/internals/machine-log.md`). Users do not see them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use lockstep_transport::features::Feature;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use crate::catalogue::{Catalogue, Known, Owner, VolumeRecord, Writer};
use crate::chain::message::Consistency;
use crate::chain::snapshots::{LOG_PREFIX, Snapshot};
use crate::chain::storage::{BLOCK_BYTES, Change, Version};
use crate::client::ChainVolume;
use crate::link;

/// How long a replay waits for one read, unless its host takes the machine over.
pub const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// How long it may take until a snapshot is made or deleted, and the catalogue says so.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The time between two looks at the catalogue meanwhile.
const LISTING_PAUSE: Duration = Duration::from_millis(50);

/// The name of such a snapshot. Within a log, later snapshots have greater names.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Name {
    /// The number of the log.
    pub log: u64,
    /// The generation in which the host that has made it writes the log.
    pub generation: u64,
    /// When it was made, on that host's clock.
    pub made_ns: u64,
}

impl Name {
    fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.strip_prefix(LOG_PREFIX)?.split('/').map(|number| u64::from_str_radix(number, 16).ok());
        Some(Name { log: numbers.next()??, generation: numbers.next()??, made_ns: numbers.next()?? })
    }
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{LOG_PREFIX}{:x}/{:x}/{:x}", self.log, self.generation, self.made_ns)
    }
}

/// Those that the catalogue lists for a volume.
pub fn listed(volume: &VolumeRecord) -> impl Iterator<Item = Name> {
    volume.log_snapshots.0.keys().filter_map(|name| Name::parse(name))
}

/// The log that may refer to a volume's snapshots. No other one can be restored with that volume.
pub fn referring_log(catalogue: &Catalogue, volume: &VolumeRecord) -> Option<u64> {
    let Writer::Vm(vm) = volume.owner.as_ref().and_then(Owner::writer)? else { return None };
    catalogue.logs.get(&vm).filter(|log| !log.has_ended).map(|log| log.number)
}

/// Whether all nodes answer, and could replay a log that refers to snapshots.
pub async fn are_supported(catalogue: &Catalogue) -> bool {
    link::all_have(catalogue.nodes.values(), Feature::LOG_SNAPSHOTS).await
}

/// Makes a snapshot of the volume with this number. After an error, it may exist all the same.
pub async fn make(known: &Known, volume: u64, name: Name) -> io::Result<Snapshot> {
    let work = async {
        let client = ChainVolume::open(known.clone(), volume, None).await?;
        let blocks = crate::volume::Volume::size(&client) / BLOCK_BYTES;
        client.make_stable(Change::Snapshot { name: name.to_string(), blocks }).await?;
        loop {
            if let Some(snapshot) = find_anew(known, volume, name).await? {
                return Ok(snapshot);
            }
        }
    };
    timeout(TIMEOUT, work).await?
}

/// Deletes one, if it exists.
pub async fn delete(known: &Known, volume: u64, name: Name) -> io::Result<()> {
    let work = async {
        let client = ChainVolume::open(known.clone(), volume, None).await?;
        match client.make_stable(Change::DeleteSnapshot { name: name.to_string() }).await {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Ok(()) | Err(_) => {}
        }
        while find_anew(known, volume, name).await?.is_some() {}
        Ok(())
    };
    timeout(TIMEOUT, work).await?
}

/// Looks it up after a pause, in which the head of the chain may list its changes.
async fn find_anew(known: &Known, volume: u64, name: Name) -> io::Result<Option<Snapshot>> {
    sleep(LISTING_PAUSE).await;
    known.renew().await.map_err(io::Error::other)?;
    let newest = known.newest();
    Ok(newest.catalogue.numbered(volume).and_then(|volume| volume.log_snapshots.0.get(&name.to_string()).copied()))
}

/// Reads the snapshots of any volume.
pub struct Reader {
    known: Known,
    clients: Mutex<BTreeMap<u64, Arc<ChainVolume>>>,
}

impl Reader {
    /// It connects to the nodes at its first read.
    pub fn new(known: Known) -> Self {
        Reader { known, clients: Mutex::default() }
    }

    /// Reads from any node that has these bytes, and waits for one however long that takes.
    pub async fn read(&self, volume: u64, snapshot: Version, at: u64, length: u32) -> io::Result<Bytes> {
        self.client(volume).await?.read_as(at, length, Consistency::Snapshot(snapshot)).await
    }

    async fn client(&self, volume: u64) -> io::Result<Arc<ChainVolume>> {
        let mut clients = self.clients.lock().await;
        if let Some(client) = clients.get(&volume).filter(|client| !client.has_ended()) {
            return Ok(client.clone());
        }
        let client = Arc::new(ChainVolume::open_without_timeout(self.known.clone(), volume, None).await?);
        clients.insert(volume, client.clone());
        Ok(client)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chain::snapshots::{MAX_SNAPSHOTS, SnapshotError, Snapshots, is_name};

    #[test]
    fn a_log_takes_neither_the_names_nor_the_places_of_users_snapshots() {
        let name = Name { log: u64::MAX, generation: 16, made_ns: 0 };
        assert_eq!(Name::parse(&name.to_string()), Some(name));
        assert!(!is_name(&name.to_string()));

        let snapshot = Snapshot { version: Version::ZERO, blocks: 1 };
        let users = (1..MAX_SNAPSHOTS).map(|number| number.to_string());
        let mut all = Snapshots(users.chain([name.to_string()]).map(|name| (name, snapshot)).collect());
        let making = |name: String| Change::Snapshot { name, blocks: 1 };
        assert_eq!(all.check(&making("last".into())), Ok(()));
        all.0.insert("last".into(), snapshot);
        assert_eq!(all.check(&making("more".into())), Err(SnapshotError::TooMany));
        assert_eq!(all.check(&making(Name { made_ns: 1, ..name }.to_string())), Ok(()));
    }
}
