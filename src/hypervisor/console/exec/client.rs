//! Runs a process in a guest, and follows it from host to host.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockstep_abi::exec::{Header, Kind, PAYLOAD_MAX, SESSIONS_MAX, SETUP_MAX, Settings};
use lockstep_machine::machine::interface::Stream;
use lockstep_os::task;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until, timeout};

use super::session::Session;
use crate::console::client::{ClientError, HostProblem, Timing, random_session};
use crate::console::dial::{Dials, LiveConnection, News, Note};
use crate::console_port::wire::{Attach, Purpose, ServerMessage, Start};

/// How often a client that has nothing else to say tells the guest that it is there.
const ALIVE_EVERY: Duration = Duration::from_millis(500);
/// How long the first search for the host may take.
const FIRST_SEARCH: Duration = Duration::from_secs(5);
/// How long a client waits for the host to take its last message.
const FAREWELL: Duration = Duration::from_millis(500);
/// Hosts that other hosts name are added until there are this many.
const PEERS_MAX: usize = 8;

/// Why a process cannot be followed to its end.
#[derive(Debug, thiserror::Error)]
pub enum ExecError {
    /// No host can be used.
    #[error(transparent)]
    Host(#[from] ClientError),
    /// The host took the client for one of the console.
    #[error("lockstep on {0} is too old for exec and cp")]
    OldHost(String),
    /// What to run is too long, or has a zero.
    #[error("the command and its environment must have at most {SETUP_MAX} bytes, and no zero")]
    Fields,
    /// The guest refuses another session.
    #[error("the guest runs {SESSIONS_MAX} commands already, or has no memory for another")]
    Busy,
    /// The guest has lost the session.
    #[error("the guest has hung up: it was reset, or has not heard from this client for too long")]
    Forgotten,
    /// The guest has ended first.
    #[error("{0}")]
    Ended(String),
}

/// What comes from the process.
#[derive(Debug, PartialEq, Eq)]
pub enum Output {
    /// It has written these bytes.
    Bytes(Stream, Vec<u8>),
    /// The guest's kernel could not start it, or not copy a file. The text has no control characters.
    Failed(String),
    /// It has ended with this status. Nothing follows.
    Exit(u8),
}

impl Output {
    fn of(kind: Kind, payload: Vec<u8>) -> Self {
        match kind {
            Kind::Exit => Output::Exit(payload.first().copied().unwrap_or(u8::MAX)),
            Kind::Failed => {
                let (error, text) = payload.split_first_chunk().unwrap_or((&[0; 4], &[]));
                let text = String::from_utf8_lossy(text).replace(char::is_control, "\u{fffd}");
                Output::Failed(match i32::from_le_bytes(*error) {
                    0 => text,
                    error => format!("{text}: {}", io::Error::from_raw_os_error(error)),
                })
            }
            Kind::Error => Output::Bytes(Stream::Error, payload),
            _ => Output::Bytes(Stream::Output, payload),
        }
    }
}

/// A process's standard input, which ends when this is dropped. Writes block, so they are not for a runtime's thread.
#[derive(Debug)]
pub struct Input(mpsc::Sender<Vec<u8>>);

impl io::Write for Input {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PAYLOAD_MAX)];
        self.0.blocking_send(piece.to_vec()).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// What a client wants while its process runs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Wishes {
    /// Rows and columns of the process's terminal.
    pub window: [u16; 2],
    /// Leave: the process gets SIGHUP, and its streams are closed.
    pub hang_up: bool,
}

/// A process in a guest.
#[derive(Debug)]
pub struct Process {
    /// Its standard input.
    pub input: Input,
    /// What it writes. It waits while this is not read. Dropping this hangs up.
    pub output: mpsc::Receiver<Output>,
    /// Becomes true when the guest has answered.
    pub is_open: watch::Receiver<bool>,
    /// The task that follows it. It ends after [`Output::Exit`], or when the guest has confirmed a hang-up.
    pub task: JoinHandle<Result<(), ExecError>>,
}

impl Process {
    /// Starts the process that these [fields](lockstep_abi::exec::field) describe, in the guest of these console ports.
    /// The client and the guest give each other up after `patience`.
    /// With a `vm`, the process starts in no other VM.
    pub fn start<'a>(
        vm: Option<&str>,
        hosts: watch::Receiver<Vec<String>>,
        fields: impl IntoIterator<Item = (u8, &'a [u8])>,
        wishes: watch::Receiver<Wishes>,
        patience: Duration,
    ) -> Result<Self, ExecError> {
        let mut setup = Vec::new();
        for (letter, value) in fields {
            setup.extend([&[letter], value, &[0]].concat());
            if value.contains(&0) || setup.len() > SETUP_MAX {
                return Err(ExecError::Fields);
            }
        }
        let session = random_session()?;
        let attach = Attach {
            session,
            start: Start::Tail(0),
            unacknowledged: 0,
            sent: 0,
            born: u64::MAX,
            search: 0,
            generation: 0,
        };
        let pieces = setup.chunks(PAYLOAD_MAX).map(|piece| (Kind::Setup, piece.to_vec()));
        let first: Vec<_> = pieces.chain([(Kind::Start, Vec::new())]).collect();
        let ((input, typed), (shown, output), (opened, is_open)) =
            (mpsc::channel(4), mpsc::channel(4), watch::channel(false));
        let source = Source { first: first.into_iter(), typed: Some(typed) };
        let (vm, session) = (vm.map(str::to_owned), Session::new(session));
        let follower =
            Follower { vm, hosts, peers: Vec::new(), attach, patience, session, source, shown, opened, wishes };
        Ok(Process { input: Input(input), output, is_open, task: task::spawn(follower.run()) })
    }
}

/// The client's numbered messages.
struct Source {
    first: std::vec::IntoIter<(Kind, Vec<u8>)>,
    /// `None` after the end of the input.
    typed: Option<mpsc::Receiver<Vec<u8>>>,
}

impl Source {
    /// Cancellation safe.
    async fn next(&mut self) -> (Kind, Vec<u8>) {
        if let Some(message) = self.first.next() {
            return message;
        }
        let Some(typed) = &mut self.typed else { return std::future::pending().await };
        let bytes = typed.recv().await;
        self.typed.take_if(|_| bytes.is_none());
        bytes.map_or((Kind::End, Vec::new()), |bytes| (Kind::Input, bytes))
    }
}

struct Follower {
    /// The VM that is expected, if any.
    vm: Option<String>,
    hosts: watch::Receiver<Vec<String>>,
    /// The console ports that hosts have named.
    peers: Vec<String>,
    attach: Attach,
    patience: Duration,
    session: Session,
    source: Source,
    shown: mpsc::Sender<Output>,
    opened: watch::Sender<bool>,
    wishes: watch::Receiver<Wishes>,
}

impl Follower {
    async fn run(mut self) -> Result<(), ExecError> {
        let mut limit = FIRST_SEARCH;
        let failed = loop {
            match self.search(limit).await {
                Ok(link) => match self.exchange(link).await {
                    Some(Ok(())) => return Ok(()),
                    Some(Err(error)) => break error,
                    None => limit = self.patience,
                },
                Err(error) => break error.into(),
            }
        };
        // What has arrived is still good, and may be all.
        while let Some((kind, payload)) = self.session.take_output() {
            if self.shown.send(Output::of(kind, payload)).await.is_ok() && kind == Kind::Exit {
                return Ok(());
            }
        }
        Err(failed)
    }

    fn learn(&mut self, peer: Option<String>) {
        if let Some(peer) = peer.filter(|peer| !self.peers.contains(peer)) {
            self.peers.truncate(PEERS_MAX - 1);
            self.peers.insert(0, peer);
        }
    }

    /// Calls all hosts, until one is live.
    async fn search(&mut self, limit: Duration) -> Result<LiveConnection, ClientError> {
        self.attach.search += 1;
        let mut dials = Dials::start(self.vm.clone(), [].iter(), self.attach, Purpose::Exec, Timing::default());
        let (mut problems, deadline) = (BTreeMap::new(), Instant::now() + limit);
        loop {
            for address in self.hosts.borrow_and_update().iter().chain(&self.peers) {
                problems.entry(address.clone()).or_insert_with(|| {
                    dials.call(address.clone());
                    HostProblem::NoAnswer
                });
            }
            if problems.values().all(|problem| matches!(problem, HostProblem::Unusable(error) if error.is_final())) {
                break;
            }
            tokio::select! {
                news = dials.next() => match news {
                    News::Attached(link) => return Ok(*link),
                    News::Note(Note::Waiting { address, role, peer }) => {
                        self.learn(peer);
                        problems.insert(address, HostProblem::Waiting(role));
                    }
                    News::Note(Note::Failed { address, error }) => {
                        problems.insert(address, HostProblem::Unusable(Arc::new(error)));
                    }
                },
                Ok(()) = self.hosts.changed() => {}
                () = sleep_until(deadline) => break,
            }
        }
        Err(ClientError::NoHost(problems.into_iter().collect()))
    }

    fn settings(&self) -> Settings {
        let patience_s = self.patience.as_secs().try_into().unwrap_or(u32::MAX);
        Settings { window: self.wishes.borrow().window, patience_s }
    }

    /// Exchanges messages until the session is over. `None`: the host was lost first.
    async fn exchange(&mut self, link: LiveConnection) -> Option<Result<(), ExecError>> {
        let LiveConnection { address, mut reader, mut writer, attached } = link;
        if reader.purpose() != Purpose::Exec {
            return Some(Err(ExecError::OldHost(address)));
        }
        self.attach.generation = attached.generation;
        self.learn(attached.peer);
        let (mut out, mut written, mut has_hung_up, mut cannot_send) = (Vec::new(), 0, false, false);
        let (mut heard_at, mut told_at) = (Instant::now(), Instant::now());
        self.session.connected(self.settings(), &mut out);
        let shown = self.shown.clone();
        loop {
            let settings = self.settings();
            if (self.wishes.borrow().hang_up || shown.is_closed()) && !std::mem::replace(&mut has_hung_up, true) {
                self.session.tell(Kind::HangUp, settings, &mut out);
            }
            if out.is_empty() && !has_hung_up {
                self.session.transmit(settings, &mut out);
            }
            tokio::select! {
                biased;
                result = writer.write(&out[written..]), if !out.is_empty() && !cannot_send => {
                    // The host may have sent the reason before it closed the connection, so reading continues.
                    cannot_send = result.is_err();
                    written += result.unwrap_or(0);
                    if written == out.len() {
                        (written, told_at) = (0, Instant::now());
                        out.clear();
                    }
                }
                Ok(()) = self.wishes.changed() => self.session.tell(Kind::Alive, self.settings(), &mut out),
                () = sleep_until(told_at + ALIVE_EVERY), if out.is_empty() => self.session.tell(Kind::Alive, settings, &mut out),
                Ok(permit) = shown.reserve(), if self.session.has_output() => {
                    let (kind, payload) = self.session.take_output()?;
                    permit.send(Output::of(kind, payload));
                    if kind == Kind::Exit {
                        // Without this acknowledgement, the guest keeps the session until its patience ends.
                        self.session.tell(Kind::Alive, settings, &mut out);
                        let _ = timeout(FAREWELL, async {
                            writer.write_all(&out[written..]).await?;
                            writer.shutdown().await?;
                            reader.discard().await
                        })
                        .await;
                        return Some(Ok(()));
                    }
                }
                () = shown.closed(), if !has_hung_up => {}
                (kind, payload) = self.source.next(), if self.session.has_room() => self.session.queue(kind, payload),
                message = reader.server_message() => {
                    heard_at = Instant::now();
                    match message.ok()?? {
                        ServerMessage::Output { mut bytes, .. } => {
                            let (header, message) = Header::split_off(&mut bytes)?;
                            match header.kind {
                                Kind::Unknown if has_hung_up => return Some(Ok(())),
                                Kind::Unknown => return Some(Err(ExecError::Forgotten)),
                                Kind::Busy => return Some(Err(ExecError::Busy)),
                                _ => self.session.receive(header, &message[Header::BYTES..]),
                            }
                            self.opened.send_if_modified(|is_open| !std::mem::replace(is_open, true));
                        }
                        ServerMessage::KeepAlive => {}
                        ServerMessage::Attached(attached) => self.learn(attached.peer),
                        ServerMessage::Ended(ended) => return Some(Err(ExecError::Ended(ended.reason))),
                        ServerMessage::NotLive(not_live) => {
                            self.learn(not_live.peer);
                            return None;
                        }
                        _ => return None,
                    }
                }
                // A host that is stopped keeps its connections open.
                () = sleep_until(heard_at + Timing::default().silence) => return None,
            }
        }
    }
}
