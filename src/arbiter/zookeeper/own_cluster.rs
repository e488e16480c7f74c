//! Follows the [roster] of this computer's cluster: a process learns of each change from the arbiters, and keeps its
//! sessions with those that the roster lists.

use std::sync::Arc;
use std::time::Duration;

use lockstep_os::task;
use lockstep_transport::roster::{self, Roster};
use lockstep_transport::timer::Pulse;
use tokio::time::timeout;
use zookeeper_client as zk;

use super::lookout::relink;
use super::{CONNECT_PATIENCE, ServerSession, Session};
use crate::ArbiterError;
use crate::ensemble::{Ensemble, Silence};
use crate::names::roster_path;
use crate::uri::EnsembleUri;

/// Time between two looks at the roster's file, which may be newer while no arbiter answers.
const FILE_PAUSE: Duration = Duration::from_secs(2);

/// Gives the ensemble a `link` to each arbiter of the roster, from now on.
pub fn follow_arbiters(
    ensemble: &Ensemble<ServerSession>,
    link: impl Fn(String) -> Arc<ServerSession> + Send + 'static,
) -> Result<(), ArbiterError> {
    let (links, mut changes) = (ensemble.present().clone(), roster::changes());
    let update = move |roster: Arc<Roster>| {
        links.send_if_modified(|links| relink(links, roster.arbiters(), &link));
    };
    update(roster::current().ok_or_else(|| ArbiterError::Storage {
        what: "find a cluster (lockstep cluster init, join or login) in",
        path: roster::path(),
        source: std::io::ErrorKind::NotFound.into(),
    })?);
    ensemble.io().handle().spawn(task::any(async move {
        let mut pulse = Pulse::default();
        loop {
            tokio::select! {
                () = pulse.tick(FILE_PAUSE) => {}
                _ = changes.changed() => {}
            }
            if let Some(roster) = roster::current() {
                update(roster);
            }
        }
    }));
    Ok(())
}

/// Reports the next change of the roster. An ensemble that is named by its servers has none.
pub struct RosterWatch(Option<zk::OneshotWatcher>);

impl RosterWatch {
    /// Sets the watch, and adopts the roster that the session's server has.
    pub async fn set(session: &Session, uri: &EnsembleUri) -> Result<Self, Silence> {
        if !uri.is_own_cluster() {
            return Ok(RosterWatch(None));
        }
        let path = roster_path(&uri.root);
        let reading = async {
            let (stat, watcher) = session.client.check_and_watch_stat(&path).await?;
            if stat.is_some() {
                match Roster::from_bytes(&session.client.get_data(&path).await?.0) {
                    Ok(roster) => roster::adopt(roster),
                    Err(error) => tracing::warn!("the roster at the arbiters cannot be read: {error}"),
                }
            }
            Ok::<_, zk::Error>(RosterWatch(Some(watcher)))
        };
        timeout(CONNECT_PATIENCE, reading).await.map_err(|_| Silence::Silent)?.map_err(|_| Silence::Lost)
    }

    /// Adopts each new roster. Ends when the session does not tell them any more.
    pub async fn follow(mut self, session: &Session, uri: &EnsembleUri) {
        loop {
            let Some(watcher) = self.0 else { return std::future::pending().await };
            watcher.changed().await;
            let Ok(next) = Self::set(session, uri).await else { return };
            self = next;
        }
    }
}
