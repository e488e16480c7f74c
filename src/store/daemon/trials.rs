//! Runs this node's [judge](Judge): gives the other nodes trials, answers theirs, and writes its opinion into the
//! catalogue.

use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use lockstep_transport::Stream;
use lockstep_transport::features::{Feature, Features};
use lockstep_transport::timer::Pulse;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::sync::{Notify, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Shared;
use crate::chain::config::NodeId;
use crate::chain::slowness::{Judge, Opinion, Outcome, Probe, TRIAL_NS, Trial};
use crate::clock::boot_clock_ns;
use crate::link;
use crate::wire::{Caller, FrameError, PADDING, put, read, read_extended};

const TRIAL_TIME: Duration = Duration::from_nanos(TRIAL_NS);
/// The least time between two changes of the catalogue.
const PUBLISHING_PAUSE: Duration = Duration::from_millis(500);
/// A connection without a trial for so long is closed. Its caller may have lost it.
const IDLE_TIME: Duration = Duration::from_secs(30);

/// Whether the trial is urgent, and its padding, which the answer repeats.
type Question = (bool, Bytes);
type Answer = (Probe, Bytes);

/// The judge, as the tasks of a node share it.
#[derive(Default)]
pub(super) struct Trials {
    judge: Mutex<Judge>,
    /// The judge has become alert.
    alarm: watch::Sender<()>,
    /// A trial has ended.
    ended: Notify,
}

impl Trials {
    fn judge(&self) -> MutexGuard<'_, Judge> {
        self.judge.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Gives the judge an input, with the time.
    pub fn tell(&self, input: impl FnOnce(&mut Judge, u64)) {
        let mut judge = self.judge();
        let now = boot_clock_ns();
        let was_alert = judge.is_alert(now);
        input(&mut judge, now);
        if !was_alert && judge.is_alert(now) {
            self.alarm.send_replace(());
        }
    }
}

/// Tries all other nodes for ever, if there are two to compare.
pub(super) async fn give(shared: Arc<Shared>) {
    let mut changes = shared.known.changes();
    let others = |shared: &Shared| {
        Vec::from_iter(shared.known.newest().catalogue.nodes.keys().copied().filter(|node| *node != shared.me))
    };
    loop {
        let peers = others(&shared);
        let tried = if peers.len() > 1 { &peers[..] } else { &[] };
        shared.trials.judge().set_peers(tried);
        let _tasks = JoinSet::from_iter(tried.iter().map(|node| try_node(shared.clone(), *node)));
        while others(&shared) == peers {
            if changes.changed().await.is_err() {
                return;
            }
        }
    }
}

async fn try_node(shared: Arc<Shared>, node: NodeId) {
    let (trials, mut connection, mut pulse) = (&shared.trials, None, Pulse::default());
    let (mut alarm, mut is_reported) = (trials.alarm.subscribe(), false);
    loop {
        let pause = Duration::from_nanos(trials.judge().pause_ns(boot_clock_ns()));
        if pause < TRIAL_TIME {
            sleep(pause).await;
        } else {
            tokio::select! {
                () = pulse.tick(pause) => {}
                _ = alarm.changed() => {}
            }
        }
        let address = shared.known.newest().catalogue.nodes.get(&node).map(|record| record.address.clone());
        let trial = trials.judge().trial(boot_clock_ns(), node);
        let outcome = run(&mut connection, address, trial).await.unwrap_or_else(|Outdated| {
            if !std::mem::replace(&mut is_reported, true) {
                tracing::error!("storage node {node} runs a release before 0.8: install 0.8 there first");
            }
            Outcome::Refused
        });
        trials.tell(|judge, now| judge.on_outcome(now, node, trial, outcome));
        trials.ended.notify_one();
    }
}

/// The other node is of a release before 0.8, and knows no trials.
struct Outdated;

/// Keeps the connection only if the trial is answered.
async fn run(
    connection: &mut Option<BufReader<Stream>>,
    address: Option<String>,
    trial: Trial,
) -> Result<Outcome, Outdated> {
    let mut stream = match connection.take() {
        Some(stream) => stream,
        None => match timeout(TRIAL_TIME, open(address)).await {
            Ok(Ok(Some(stream))) => stream,
            Ok(Err(FrameError::Connection(error))) if error.kind() == io::ErrorKind::TimedOut => {
                return Ok(Outcome::Unconnected);
            }
            Ok(Ok(None)) => return Err(Outdated),
            Ok(Err(_)) => return Ok(Outcome::Refused),
            Err(_) => return Ok(Outcome::Unconnected),
        },
    };
    let (began_ns, mut frame) = (boot_clock_ns(), Vec::new());
    let question: Question = (trial.is_urgent, Bytes::from_static(if trial.is_long { &[0; PADDING] } else { &[] }));
    put(&mut frame, &question);
    let ask = async {
        stream.write_all(&frame).await?;
        read::<Answer>(&mut stream).await
    };
    Ok(match timeout(TRIAL_TIME, ask).await {
        Ok(Ok(((probe, _), _))) => {
            *connection = Some(stream);
            Outcome::Answered(boot_clock_ns() - began_ns, probe)
        }
        Ok(Err(_)) => Outcome::Refused,
        Err(_) => Outcome::Unanswered,
    })
}

/// `None`: the node knows no trials.
async fn open(address: Option<String>) -> Result<Option<BufReader<Stream>>, FrameError> {
    let mut stream = BufReader::new(link::call_extended(address, Caller::Version, true).await?);
    let (_, features, _) = read_extended::<String, String>(&mut stream).await?;
    Ok(features.is_some_and(|names| Features::parse(&names).has(Feature::TRIALS)).then_some(stream))
}

/// Answers trials. A node whose disk hangs or fails refuses them: it counts as dead, not as slow.
pub(super) async fn answer(mut stream: impl AsyncRead + AsyncWrite + Unpin, shared: &Shared) -> Result<(), FrameError> {
    loop {
        let question = timeout(IDLE_TIME, read::<Question>(&mut stream)).await.map_err(io::Error::from)?;
        let ((is_urgent, padding), _) = question?;
        if !shared.disk.works() {
            return Ok(());
        }
        if is_urgent {
            shared.disk.note_use();
            shared.trials.tell(Judge::on_urgent_trial);
        }
        let (answer, mut frame): (Answer, _) = ((shared.disk.last_probe(), padding), Vec::new());
        put(&mut frame, &answer);
        timeout(IDLE_TIME, stream.write_all(&frame)).await.map_err(io::Error::from)??;
    }
}

/// Keeps this node's opinion in the catalogue, for ever.
pub(super) async fn publish(shared: Arc<Shared>) {
    let (me, mut changes, mut said) = (shared.me, shared.known.changes(), Opinion::default());
    loop {
        let published = changes.borrow_and_update().catalogue.opinions.clone();
        let opinion = shared.trials.judge().opinion(boot_clock_ns(), me, &published);
        if opinion.slow != said.slow {
            let slow = opinion.slow.clone();
            // The log may be on a slow disk.
            tokio::task::spawn_blocking(move || {
                tracing::warn!(?slow, "the nodes that this one finds slow have changed")
            });
        }
        said = opinion.clone();
        if opinion == published.of(me) {
            tokio::select! {
                () = shared.trials.ended.notified() => {}
                _ = changes.changed() => {}
            }
            continue;
        }
        let changed = shared.known.change(move |new| {
            // A node that was removed has no say.
            if new.catalogue.nodes.contains_key(&me) {
                new.catalogue.opinions.set(me, opinion.clone());
            }
            Ok(())
        });
        if let Err(error) = changed.await {
            tracing::debug!(error = &error as &dyn std::error::Error, "this node's opinion cannot be written now");
        }
        sleep(PUBLISHING_PAUSE).await;
    }
}
