//! Finds out how much of a machine log was durable, without asking the log's nodes: their disks may be earlier images.

use lockstep_store::catalogue::Known;
use lockstep_store::client::ChainVolume;
use lockstep_store::machine_log::recovery::Floor;

use super::{Catalogue, MachineLogError, persist};

/// Asks the arbiter and these volumes about the log with this number. It waits for the volumes, without which the guest
/// could not run either. `own`: the entries that this host has itself.
pub(super) async fn find(
    catalogue: &Catalogue,
    log: u64,
    volumes: &[u64],
    own: Option<u64>,
) -> Result<Floor, MachineLogError> {
    let known = catalogue.get().await?;
    let mut floor = Floor::default();
    for volume in volumes {
        let entries = needed_by(&known, *volume, log).await?;
        if own < Some(entries) {
            floor.entries = floor.entries.max(entries);
        }
    }
    let mark = persist(|| async { Ok(known.mark(log).await?) }).await?;
    if own < Some(mark.number) {
        floor.mark = mark;
    }
    Ok(floor)
}

/// The entries of the log on which the contents of a volume depend.
async fn needed_by(known: &Known, volume: u64, log: u64) -> Result<u64, MachineLogError> {
    loop {
        let ask = async { ChainVolume::open_without_timeout(known.clone(), volume, None).await?.log_mark().await };
        match ask.await {
            // Another host has claimed the volume between the two requests.
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => {}
            mark => return Ok(mark.map_err(MachineLogError::Volume)?.map_or(0, |mark| mark.entries_of(log))),
        }
    }
}
