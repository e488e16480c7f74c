//! Checks a whole cluster once: reads its records, and asks all of its processes.

use std::sync::Arc;

use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::View;
use lockstep_cluster::state::reader::{open, read_current_over};

use super::{Assessment, Observation, assess};

/// Asks all processes of the cluster with these records.
pub async fn observe(sessions: &Arc<Sessions>, view: Result<Arc<View>, String>) -> Observation {
    #[cfg(feature = "full")]
    let ask_daemons = lockstep_agent::membership::ask_daemons;
    #[cfg(not(feature = "full"))]
    let ask_daemons = |_| async { Default::default() };
    Observation::of_cluster(sessions, view, ask_daemons).await
}

/// Reads the records once, asks all processes, and judges the result.
pub async fn observe_and_assess(arbiter: &ArbiterUri) -> anyhow::Result<(Observation, Assessment)> {
    let sessions = open(arbiter)?;
    let seen = observe(&sessions, Ok(Arc::new(read_current_over(&sessions).await?))).await;
    let health = assess(&seen);
    Ok((seen, health))
}

/// Asks all processes of this computer's cluster, also if its arbiters have no majority.
#[cfg(feature = "full")]
pub async fn observe_own_cluster() -> anyhow::Result<Observation> {
    let mut cluster = lockstep_agent::membership::OwnCluster::open()?;
    let sessions = cluster.sessions.clone();
    let view = read_current_over(&sessions).await.map(Arc::new).map_err(|error| format!("{error:#}"));
    let seen = Observation::of_cluster(&sessions, view, |roster| cluster.ask_daemons(roster)).await;
    cluster.heed(&seen.roster.clone().unwrap_or_default())?;
    Ok(Observation { obstacle: lockstep_agent::membership::obstacle(), ..seen })
}
