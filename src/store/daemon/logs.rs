//! Finds the machine logs on this node that have lost a node and have no writer, and has them
//! [repaired](crate::machine_log::repair).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;

use super::Shared;
use crate::machine_log::client::LogAccess;
use crate::machine_log::repair::lost_nodes;
use crate::machine_log::writer::Settings;

/// Time between two looks at the catalogue.
const PAUSE: Duration = Duration::from_secs(2);
/// A log without a request for so long has no writer, which asks every 5 s what a node has.
const SILENCE: Duration = Duration::from_secs(10);

/// Repairs one log at a time, for ever.
pub(super) async fn repair(shared: Arc<Shared>) {
    let (known, me) = (&shared.known, shared.logs.identity());
    let mut said = BTreeMap::new();
    loop {
        sleep(PAUSE).await;
        let newest = known.newest();
        said.retain(|vm, _| newest.catalogue.logs.contains_key(vm));
        for (vm, log) in &newest.catalogue.logs {
            let is_due = log.configuration.members().any(|member| member.node == me)
                && !lost_nodes(&newest.catalogue, &log.configuration).is_empty()
                && shared.logs.silence(log.number) >= SILENCE;
            let Some(access) = LogAccess::open(known, vm, Settings::default()).filter(|_| is_due) else { continue };
            match access.repair(known).await.map_err(|error| error.to_string()) {
                Ok(()) => {
                    tracing::info!("the log of `{vm}` has other storage nodes in place of lost ones");
                    said.remove(vm);
                }
                // The same may be so for days.
                Err(why) if said.get(vm) == Some(&why) => {}
                Err(why) => {
                    tracing::warn!("storage nodes that keep the log of `{vm}` are gone: {why}");
                    said.insert(vm.clone(), why);
                }
            }
        }
    }
}
