//! Serves the requests of other members.

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use openraft::Snapshot;
use openraft::error::RaftError;
use openraft::raft::{AppendEntriesResponse, VoteRequest};
use serde::Serialize;
use tokio::io::{AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{Semaphore, mpsc};

use super::frame::{self, Frame, FrameError, Kind};
use super::message::{ACCEPTED, Hello, PreVote, Refusal, Who, read_append};
use crate::core::Core;
use crate::log::entry::{self, CodecError};
use crate::member::MemberId;
use crate::net::Net;
use crate::raft::divergence::Divergence;
use crate::raft::machine::{Meta, SnapshotFile};
use crate::raft::{Vote, election, group, progress};
use lockstep_transport::accept::{Acceptor, TimedWriter, with_write_timeout};

/// The most connections at a time. Each member has one, and a second one while it sends a snapshot.
const CONNECTIONS: usize = 64;
/// The most bytes of a frame from a peer that is not a member.
const MAX_STRANGER: usize = 16 << 10;
/// The most replies that may wait to be sent.
const ANSWERS: usize = 256;
/// The most requests that may wait for the consensus, which queues them without a limit while it waits for the disk.
/// Others get no answer, and are sent again when their time is over. (An error would bring them back at once.)
const BACKLOG: usize = 8;
/// Time without a frame after which the connection is closed. Members send one at least twice a second.
const SILENCE: Duration = Duration::from_secs(20);
/// The most bytes of a snapshot's state.
const MAX_STATE: u64 = 16 << 30;

/// Why another member's connection ended.
#[derive(Debug, thiserror::Error)]
enum ServeError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("a message cannot be read")]
    Codec(#[from] CodecError),
    #[error("refused")]
    Refused(#[from] Refusal),
    #[error("a piece of a snapshot that was not announced, or too many of them")]
    Snapshot,
    #[error("unexpected frame of kind {0:?}")]
    Turn(Kind),
    #[error("the consensus has ended")]
    Over,
}

/// Accepts and serves other members until it is cancelled.
/// With `divergence`, it checks the requests of leaders.
pub(crate) async fn listen<N: Net>(core: Arc<Core<N>>, listener: N::Listener, divergence: Option<Divergence>) {
    let mut acceptor = Acceptor::new("other members");
    let slots = Arc::new(Semaphore::new(CONNECTIONS));
    let gate = Gate { backlog: Arc::new(Semaphore::new(BACKLOG)), divergence };
    loop {
        let greet = |stream, _| {
            let core = core.clone();
            async move { welcome(&core, stream).await.inspect_err(ended).ok() }
        };
        let caller = acceptor.next(|| N::accept(&listener), greet).await;
        let Ok(slot) = slots.clone().try_acquire_owned() else {
            tracing::debug!("too many connections of members: closing this one");
            continue;
        };
        let (core, gate) = (core.clone(), gate.clone());
        tokio::spawn(async move {
            let _slot = slot;
            let _ = serve(core, caller, gate).await.inspect_err(ended);
        });
    }
}

/// What a request passes on its way to the consensus.
#[derive(Clone)]
struct Gate {
    /// See [`BACKLOG`].
    backlog: Arc<Semaphore>,
    divergence: Option<Divergence>,
}

fn ended(error: &ServeError) {
    tracing::debug!(error = error as &dyn std::error::Error, "connection of a member ended");
}

/// A peer whose greeting was accepted.
struct Caller<N: Net> {
    /// Its identity, if it is a member.
    from: Option<MemberId>,
    reading: ReadHalf<N::Stream>,
    writing: TimedWriter<WriteHalf<N::Stream>>,
    buffer: BytesMut,
}

async fn welcome<N: Net>(core: &Core<N>, stream: N::Stream) -> Result<Caller<N>, ServeError> {
    let (mut reading, writing) = tokio::io::split(stream);
    let (mut writing, mut buffer) = (with_write_timeout(writing), BytesMut::new());
    let first = frame::read(&mut reading, &mut buffer, MAX_STRANGER).await?;
    let greeting = match first.kind {
        Kind::Hello => greeted(core, entry::from_bincode(&first.payload)),
        _ => Err(Refusal::Greeting),
    };
    let mut out = BytesMut::new();
    match &greeting {
        Ok(_) => frame::write(&mut out, Kind::Welcome, 0, &[]),
        Err(refusal) => frame::write(&mut out, Kind::Refuse, 0, &entry::to_bincode(refusal)),
    }
    writing.write_all(&out).await.map_err(FrameError::Io)?;
    Ok(Caller { from: greeting?, reading, writing, buffer })
}

async fn serve<N: Net>(core: Arc<Core<N>>, caller: Caller<N>, gate: Gate) -> Result<(), ServeError> {
    let Caller { from, mut reading, mut writing, mut buffer } = caller;
    let most = if from.is_some() { frame::MAX_BYTES } else { MAX_STRANGER };
    let (answers, mut answered) = mpsc::channel::<(Kind, u64, Bytes)>(ANSWERS);
    let sending = async move {
        let mut out = BytesMut::new();
        while let Some((kind, number, payload)) = answered.recv().await {
            frame::write(&mut out, kind, number, &payload);
            while let Ok((kind, number, payload)) = answered.try_recv() {
                frame::write(&mut out, kind, number, &payload);
            }
            writing.write_all(&out).await?;
            out.clear();
        }
        Ok::<(), std::io::Error>(())
    };
    let taking = async {
        let mut snapshot = None;
        loop {
            let next = tokio::time::timeout(SILENCE, frame::read(&mut reading, &mut buffer, most)).await;
            let frame = next.map_err(|_| FrameError::Io(std::io::ErrorKind::TimedOut.into()))??;
            take(&core, from, frame, &answers, &gate, &mut snapshot).await?;
        }
    };
    let end: Result<(), ServeError> = tokio::select! {
        biased;
        sent = sending => sent.map_err(|error| FrameError::Io(error).into()),
        taken = taking => taken,
    };
    if let Some(from) = from {
        core.contact.closed(from);
    }
    end
}

fn greeted<N>(core: &Core<N>, hello: Result<Hello, CodecError>) -> Result<Option<MemberId>, Refusal> {
    let hello = hello.map_err(|_| Refusal::Greeting)?;
    if !ACCEPTED.contains(&hello.version) {
        return Err(Refusal::Version(hello.version));
    }
    match hello.to {
        Some(to) if to != core.me.member => Err(Refusal::OtherMember(core.me.member)),
        _ => Ok(hello.from),
    }
}

/// A snapshot that is being received.
struct Receiving {
    vote: Vote,
    meta: Meta,
    length: u64,
    state: Vec<u8>,
}

type Answers = mpsc::Sender<(Kind, u64, Bytes)>;

/// Processes one frame. Slow requests run in separate tasks. Requests whose order matters are processed at once.
async fn take<N: Net>(
    core: &Arc<Core<N>>,
    from: Option<MemberId>,
    frame: Frame,
    answers: &Answers,
    Gate { backlog, divergence }: &Gate,
    snapshot: &mut Option<Receiving>,
) -> Result<(), ServeError> {
    let Frame { kind, number, payload } = frame;
    match kind {
        Kind::Append => {
            let request = read_append(&payload)?;
            let leader = request.vote.leader_id.node_id;
            core.contact.note_if_leader(leader);
            core.contact.note_vote(request.vote);
            let (core, divergence) = (core.clone(), divergence.clone());
            answer_if_room(backlog, answers, number, async move {
                if let Some(divergence) = divergence {
                    divergence.check_append(&request).await?;
                }
                let answer = core.raft.append_entries(request).await?;
                if !matches!(answer, AppendEntriesResponse::HigherVote(_)) {
                    core.contact.note(leader);
                }
                Ok::<_, Failure>(answer)
            });
        }
        Kind::Vote => {
            let request: VoteRequest<MemberId> = entry::from_bincode(&payload)?;
            let core = core.clone();
            answer_if_room(backlog, answers, number, async move {
                let answer = core.raft.vote(request).await?;
                if answer.vote_granted {
                    core.contact.voted();
                }
                Ok::<_, RaftError<MemberId>>(answer)
            });
        }
        Kind::PreVote => {
            let pre_vote: PreVote = entry::from_bincode(&payload)?;
            let core = core.clone();
            answer(answers, number, async move { Ok::<_, Never>(election::would_vote(&core, from, pre_vote)) });
        }
        // If the queue is full, the sender will send them again.
        Kind::Propose => drop(core.proposals.offer(payload)),
        Kind::Heard => core.sessions.note(entry::from_bincode::<Vec<i64>>(&payload)?),
        Kind::Snapshot => {
            let (vote, meta, length): (Vote, Meta, u64) = entry::from_bincode(&payload)?;
            if length > MAX_STATE {
                return Err(ServeError::Snapshot);
            }
            *snapshot = Some(Receiving { vote, meta, length, state: Vec::new() });
        }
        Kind::Chunk => {
            let receiving = snapshot.as_mut().ok_or(ServeError::Snapshot)?;
            if (receiving.state.len() + payload.len()) as u64 > receiving.length {
                return Err(ServeError::Snapshot);
            }
            receiving.state.extend_from_slice(&payload);
        }
        Kind::SnapshotEnd => {
            let Receiving { vote, meta, length, state } = snapshot.take().ok_or(ServeError::Snapshot)?;
            if state.len() as u64 != length {
                return Err(ServeError::Snapshot);
            }
            let (core, divergence) = (core.clone(), divergence.clone());
            answer_if_room(backlog, answers, number, async move {
                if let Some(divergence) = divergence {
                    divergence.check(meta.last_log_id).await?;
                }
                let snapshot = Snapshot { meta, snapshot: Box::new(SnapshotFile(state.into())) };
                Ok::<_, Failure>(core.raft.install_full_snapshot(vote, snapshot).await?)
            });
        }
        Kind::Ping => drop(answers.send((Kind::Reply, number, progress::on_ping(core, from, &payload))).await),
        Kind::Who => {
            let who = Who { me: core.me.member, address: core.address.clone(), group: group::group(core) };
            let _ = answers.send((Kind::Reply, number, entry::to_bincode(&who).into())).await;
        }
        Kind::Join => {
            let join = entry::from_bincode(&payload)?;
            let core = core.clone();
            answer(answers, number, async move { Ok::<_, Never>(group::add_member(&core, join).await) });
        }
        Kind::Remove => {
            let id = entry::from_bincode(&payload)?;
            let (core, answers) = (core.clone(), answers.clone());
            tokio::spawn(async move {
                let held = group::remove_and_hold(&core, id).await;
                let _ = answers.send((Kind::Reply, number, entry::to_bincode(&held.as_ref().map(drop)).into())).await;
                if held.is_ok() && id == core.me.member.id {
                    // The caller closes the connection when it has the answer.
                    let _ = tokio::time::timeout(SILENCE, answers.closed()).await;
                }
            });
        }
        Kind::Hello | Kind::Welcome | Kind::Refuse | Kind::Reply | Kind::Failure => return Err(ServeError::Turn(kind)),
    }
    if answers.is_closed() { Err(ServeError::Over) } else { Ok(()) }
}

type Never = std::convert::Infallible;
type Failure = Box<dyn std::error::Error + Send + Sync>;

/// Like [`answer`], unless the [`BACKLOG`] is full.
fn answer_if_room<T: Serialize + Send, E: std::fmt::Display + Send>(
    backlog: &Arc<Semaphore>,
    answers: &Answers,
    number: u64,
    work: impl Future<Output = Result<T, E>> + Send + 'static,
) {
    if let Ok(place) = backlog.clone().try_acquire_owned() {
        answer(answers, number, async move {
            let _place = place;
            work.await
        });
    }
}

/// Runs `work` in a task and sends its result as the reply.
fn answer<T, E>(answers: &Answers, number: u64, work: impl Future<Output = Result<T, E>> + Send + 'static)
where
    T: Serialize + Send,
    E: std::fmt::Display + Send,
{
    let answers = answers.clone();
    tokio::spawn(async move {
        let (kind, payload) = match work.await {
            Ok(answer) => (Kind::Reply, entry::to_bincode(&answer)),
            Err(error) => (Kind::Failure, error.to_string().into_bytes()),
        };
        // The connection may have ended in the meantime.
        let _ = answers.send((kind, number, payload.into())).await;
    });
}
