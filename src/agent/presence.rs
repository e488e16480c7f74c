//! Publishes a host's record while its agent makes progress.
//!
//! The other agents leave a VM to the agent that is responsible for it. If that one is stuck in a system call on a hung
//! disk, another thread still keeps its session alive. So that thread withdraws the record, as if the agent were dead.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use lockstep_arbiter::ensemble::PATIENCE;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::Host;
use lockstep_cluster::records::paths::{Paths, node_of};
use lockstep_cluster::records::publication::Publication;
use lockstep_os::task;
use lockstep_spec::document::Document;
use lockstep_transport::timer::Pulse;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;

/// Time between two beats of the agent's thread, and between two polls at them.
const BEAT: Duration = Duration::from_millis(400);
/// An agent is stuck after this many looks without a beat. Looks are counted, not timed, because a process that was
/// suspended has missed both.
const STUCK: u32 = 7;

/// The record's publication. It ends when this is dropped.
pub(super) struct Presence {
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Presence {
    /// Starts to publish. The caller's runtime is the one that must make progress.
    pub(super) fn start(sessions: Arc<Sessions>, record: watch::Receiver<Host>) -> Self {
        let missed = Arc::new(AtomicU32::new(0));
        let beats = Arc::downgrade(&missed);
        task::spawn(async move {
            let mut pulse = Pulse::default();
            while beats.upgrade().map(|missed| missed.store(0, Relaxed)).is_some() {
                pulse.tick(BEAT).await;
            }
        });
        let (stop, mut stopped) = oneshot::channel();
        let task = sessions.handle().clone().spawn(task::any(async move {
            let (parent, host) = (Paths::below(sessions.root()).hosts(), record.borrow().name.clone());
            let (mut publication, mut pulse) = (None, Pulse::default());
            loop {
                if missed.fetch_add(1, Relaxed) < STUCK {
                    let start = || Publication::start(sessions.clone(), parent.clone(), &host, record.clone());
                    publication.get_or_insert_with(start);
                } else if let Some(publication) = publication.take() {
                    note!("this agent is stuck, perhaps on a hung disk: the others act without it until it goes on");
                    publication.end().await;
                } else {
                    // The session lives on, so the record would stay if its deletion had failed.
                    let _ = tokio::time::timeout(PATIENCE, delete(&sessions, &parent, &record)).await;
                }
                tokio::select! {
                    () = pulse.tick(BEAT) => {}
                    _ = &mut stopped => break,
                }
            }
            if let Some(publication) = publication {
                publication.end().await;
            }
        }));
        Presence { stop, task }
    }

    /// Deletes the record, if that is possible at once.
    pub(super) async fn end(self) {
        drop(self.stop);
        let _ = self.task.await;
    }
}

/// Deletes this agent's record, if it is still there.
async fn delete(sessions: &Sessions, parent: &str, record: &watch::Receiver<Host>) -> Option<()> {
    let own = record.borrow().clone();
    let ((_, session), path) = (sessions.any(None).await, format!("{parent}/{}", node_of(&own.name)));
    let (bytes, stat) = session.client.get_data(&path).await.ok()?;
    Host::from_bytes(&bytes).ok().filter(|listed| listed.process == own.process)?;
    session.client.delete(&path, Some(stat.version)).await.ok()
}
