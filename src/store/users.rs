//! Finds out whether a process still uses a volume. The catalogue cannot say: a killed one stays its owner.
//!
//! A client keeps its connections to the nodes while it is idle, and renews those that break. So a volume without a
//! connection has no user.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::catalogue::{Catalogue, VolumeRecord};
use crate::chain::config::NodeId;
use crate::link;

/// The time between two questions. A client renews a broken connection sooner.
const PAUSE: Duration = Duration::from_millis(300);
/// How long a node may take to answer, and connections to close.
const PATIENCE: Duration = Duration::from_secs(2);

/// Whether a volume is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Use {
    /// No process is connected.
    Unused,
    /// A process is connected.
    Used,
    /// This node does not say, and the others have no connection.
    Unknown(NodeId),
}

/// Asks the nodes of a volume.
pub async fn ask(catalogue: &Catalogue, volume: &VolumeRecord) -> Use {
    let (until, mut before) = (Instant::now() + PATIENCE, Use::Used);
    loop {
        let found = ask_once(catalogue, volume).await;
        // A node may just have started, and then its clients are still on their way.
        let is_sure = if found == Use::Unused { before == Use::Unused } else { Instant::now() >= until };
        if is_sure {
            return found;
        }
        before = found;
        sleep(PAUSE).await;
    }
}

async fn ask_once(catalogue: &Catalogue, volume: &VolumeRecord) -> Use {
    let mut asked = JoinSet::new();
    for (&node, record) in catalogue.nodes.iter().filter(|(node, _)| volume.nodes.contains(node)) {
        let question = link::clients(record.clone(), volume.number);
        asked.spawn(async move {
            match timeout(PATIENCE, question).await {
                Ok(Some(0)) => Use::Unused,
                Ok(Some(_)) => Use::Used,
                Ok(None) | Err(_) => Use::Unknown(node),
            }
        });
    }
    let answers = asked.join_all().await.into_iter();
    answers.max_by_key(|answer| (*answer == Use::Used, *answer != Use::Unused)).unwrap_or(Use::Unused)
}
