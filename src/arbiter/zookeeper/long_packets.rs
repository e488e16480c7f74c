//! Keeps a host whose link loses long packets from winning a VM.
//!
//! Such a link breaks a pair, but lets both replicas reach the arbiters. If the one behind it won, its outputs would
//! wait for the repair. So it claims later than its peer. It still wins if the peer is gone.

use std::sync::Arc;
use std::time::Duration;

use lockstep_os::task;
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::timeout;
use zookeeper_client as zk;

use super::Session;

/// Arbiters that need longer for a short request are dead, busy or electing, and so show nothing about the link.
const SHORT_PATIENCE: Duration = Duration::from_millis(50);
/// The peer's head start.
const DEFERRAL: Duration = Duration::from_millis(700);
/// So many reads make both a request and its answer longer than a packet.
const READS: usize = 64;

/// Waits for [`DEFERRAL`] if arbiters on other hosts answer a short read of `path`, and none a long one.
pub(super) async fn defer_if_lost(sessions: Vec<Session>, path: String) {
    let (mut probes, short_answer) = (JoinSet::new(), Arc::new(Notify::new()));
    for session in sessions {
        probes.spawn(task::any(probe(session.client, path.clone(), short_answer.clone())));
    }
    if probes.is_empty() || timeout(SHORT_PATIENCE, short_answer.notified()).await.is_err() {
        return;
    }
    // A session that is lost meanwhile shows nothing either.
    let long_answer = async { while probes.join_next().await.is_some_and(|probe| !matches!(probe, Ok(Ok(())))) {} };
    if timeout(DEFERRAL, long_answer).await.is_err() {
        tracing::warn!("this host's link seems to lose long packets, so its peer could claim the VM first");
    }
}

async fn probe(client: zk::Client, path: String, short_answer: Arc<Notify>) -> Result<(), zk::Error> {
    client.check_stat(&path).await?;
    short_answer.notify_one();
    let mut reads = client.new_multi_reader();
    (0..READS).try_for_each(|_| reads.add_get_data(&path))?;
    reads.commit().await.map(drop)
}
