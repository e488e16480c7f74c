//! Reads a cluster's state once, with a time limit.

use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::{ELECTION, PATIENCE};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use tokio::time::{Instant, sleep, timeout};

use super::View;
use super::error::{ClusterError, is_transient};

/// Starts to open sessions to the ensemble that has a cluster's records.
pub fn open(arbiter: &ArbiterUri) -> Result<Arc<Sessions>, ClusterError> {
    match arbiter {
        ArbiterUri::ZooKeeper(ensemble) => Ok(Sessions::open(ensemble)?),
        ArbiterUri::File(_) | ArbiterUri::Etcd(_) => Err(ClusterError::NoRegistry { arbiter: arbiter.to_string() }),
    }
}

/// Waits for a session, for as long as an ensemble may take to answer.
pub async fn session(sessions: &Sessions) -> Result<Session, ClusterError> {
    match timeout(PATIENCE, sessions.any(None)).await {
        Ok((_, session)) => Ok(session),
        Err(_) => Err(sessions.no_answer().into()),
    }
}

/// Reads the state of the cluster, with the same time limit.
pub async fn read(sessions: &Sessions, session: &Session) -> Result<View, ClusterError> {
    match timeout(PATIENCE, View::read(sessions, session)).await {
        Ok(view) => view,
        Err(_) => Err(sessions.no_answer().into()),
    }
}

/// Asks a server, and another one if that fails meanwhile. Outlasts an election.
async fn through_any<T, F: Future<Output = Result<T, ClusterError>>>(
    sessions: &Sessions,
    ask: impl Fn(Session) -> F,
) -> Result<T, ClusterError> {
    let until = Instant::now() + ELECTION;
    loop {
        let answer = async { ask(session(sessions).await?).await }.await;
        let may_pass = match &answer {
            Err(ClusterError::Read { source, .. }) => is_transient(source),
            Err(ClusterError::Arbiter(error)) => error.may_be_election(),
            _ => false,
        };
        if !may_pass || Instant::now() >= until {
            return answer;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Reads the state of the cluster from any server.
pub async fn read_any(sessions: &Sessions) -> Result<View, ClusterError> {
    through_any(sessions, |session| async move { read(sessions, &session).await }).await
}

/// Reads the state of the cluster once, and reports nodes that cannot be decoded.
pub async fn read_current(arbiter: &ArbiterUri) -> anyhow::Result<View> {
    let sessions = open(arbiter)?;
    read_current_over(&sessions).await
}

/// Like `read_current`, over existing sessions.
pub async fn read_current_over(sessions: &Sessions) -> anyhow::Result<View> {
    let view = through_any(sessions, |session| async move {
        match timeout(PATIENCE, View::renew(sessions, &session)).await {
            Ok(renewed) => renewed?,
            Err(_) => return Err(sessions.no_answer().into()),
        }
        read(sessions, &session).await
    });
    let view = view.await?;
    for (path, why) in &view.unreadable {
        note!("{path}: {why}");
    }
    Ok(view)
}
