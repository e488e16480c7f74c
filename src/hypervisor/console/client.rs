//! The console's client. It receives each output byte and delivers each input byte exactly once, whichever host runs
//! the machine. Its background task is in `follow`.

use super::buffer::ConsoleBuffer;
use super::follow::Core;
use super::local::Local;
use super::server::KEEP_ALIVE;
use super::session::{Session, SessionError};
pub use crate::console_port::DialError;
use crate::console_port::wire::{Ended, Refusal, Start, WireError};
use crate::status::Role;
use lockstep_machine::machine::interface::Stream;
use lockstep_os::task;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The client's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// A host that accepts a connection must send its first message within this time.
    pub hello: Duration,
    /// After this silence of the live host, the client also calls the other hosts.
    pub suspect: Duration,
    /// After this silence of the live host, the client gives it up.
    pub silence: Duration,
    /// First pause before a failed call is repeated; it doubles.
    pub retry_min: Duration,
    /// Longest pause before a failed call is repeated.
    pub retry_max: Duration,
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            hello: Duration::from_secs(1),
            suspect: KEEP_ALIVE * 3,
            silence: Duration::from_millis(500),
            retry_min: Duration::from_millis(10),
            retry_max: Duration::from_millis(200),
        }
    }
}

/// What a client is to do, and where.
#[derive(Clone, Debug)]
pub struct Options {
    /// Console ports of the hosts, `host:port`. The list may change later. Hosts that these hosts name are added.
    pub hosts: watch::Receiver<Vec<String>>,
    /// Where output begins.
    pub start: Start,
    /// How long the first attach may take; `None`: for ever.
    pub first_attach: Option<Duration>,
    /// How long later ones may take; `None`: for ever.
    pub reattach: Option<Duration>,
    /// The timeouts.
    pub timing: Timing,
}

impl Options {
    /// All output, ten seconds for the first attach, no limit for later ones.
    pub fn new(addresses: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Options {
            hosts: watch::channel(addresses.into_iter().map(Into::into).collect()).1,
            start: Start::At(0),
            first_attach: Some(Duration::from_secs(10)),
            reattach: None,
            timing: Timing::default(),
        }
    }
}

/// Something that happened, and when it was noticed.
#[derive(Debug)]
pub struct Event {
    /// When it was noticed.
    pub at: std::time::Instant,
    /// What happened.
    pub what: What,
}

impl Event {
    pub(super) fn now(what: What) -> Self {
        Event { at: tokio::time::Instant::now().into_std(), what }
    }
}

/// What happened.
#[derive(Debug)]
pub enum What {
    /// Attached to a host. Output follows without a gap unless [`What::Gap`] says so.
    Attached {
        /// The address that was called.
        address: String,
        /// The VM's name.
        vm: String,
        /// The host's name.
        host: String,
        /// The generation.
        generation: u64,
        /// Position of the output that follows.
        position: u64,
        /// Position after the newest output so far.
        end: u64,
        /// Time since the previous host was last known to be alive; `None` for the first attach.
        away: Option<Duration>,
    },
    /// The connection to the host is lost. The client looks for another host.
    Lost {
        /// The address it had.
        address: String,
        /// Why.
        reason: Lost,
    },
    /// A host answers, but is not live. The client waits for it to go live.
    Waiting {
        /// Its address.
        address: String,
        /// Its role.
        role: Role,
    },
    /// A host cannot be used now. Reported once for each kind of error.
    Unusable {
        /// Its address.
        address: String,
        /// Why.
        error: Arc<DialError>,
    },
    /// Output that was not seen before.
    Output {
        /// Position of the first byte.
        position: u64,
        /// The bytes; never empty.
        bytes: Vec<u8>,
    },
    /// Output from one position up to another is no longer kept by the machine.
    Gap {
        /// First lost position.
        from: u64,
        /// First kept position.
        to: u64,
    },
    /// The guest has ended. The last event.
    Ended(Ended),
    /// No host can be used. The last event.
    Failed(ClientError),
}

/// Why a host was lost.
#[derive(Debug, thiserror::Error)]
pub enum Lost {
    /// It closed the connection.
    #[error("the host closed the connection")]
    Closed,
    /// It was silent.
    #[error("the host was silent")]
    Silent,
    /// It no longer runs the machine.
    #[error("the host is {0} now")]
    NotLive(Role),
    /// It refuses.
    #[error("the host refuses: {0}")]
    Refused(Refusal),
    /// The connection failed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// Its message contradicts what the client knows.
    #[error(transparent)]
    Session(#[from] SessionError),
    /// It sent a message that is not allowed at this point.
    #[error("the host sent an unexpected message")]
    OutOfPlace,
}

/// Why a client gives up.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ClientError {
    /// No address was given.
    #[error("no address to attach to")]
    NoAddress,
    /// No host could be used. The last result of each is listed.
    #[error("{}", list(.0))]
    NoHost(Vec<(String, HostProblem)>),
    /// The system has no random numbers.
    #[error("no random numbers: {0}")]
    Random(getrandom::Error),
    /// The client's task is gone.
    #[error("the console client has ended")]
    Closed,
}

/// The last result of calling an address.
#[derive(Clone, Debug, thiserror::Error)]
pub enum HostProblem {
    /// No answer yet.
    #[error("no answer")]
    NoAnswer,
    /// It answers, but does not run the machine.
    #[error("is {0} and does not run the machine (yet)")]
    Waiting(Role),
    /// It cannot be used.
    #[error("{0}")]
    Unusable(Arc<DialError>),
}

fn list(problems: &[(String, HostProblem)]) -> String {
    problems.iter().map(|(address, problem)| format!("{address}: {problem}")).collect::<Vec<_>>().join("; ")
}

/// A console attached to a machine.
#[derive(Debug)]
pub struct Client {
    events: mpsc::Receiver<(Event, Stream)>,
    /// The stream of the last event.
    stream: Stream,
    keyboard: Keyboard,
}

/// Sends input to the guest. It can be cloned; all clones share one input stream.
#[derive(Clone, Debug)]
pub struct Keyboard {
    /// No bytes end the input.
    typed: mpsc::Sender<Vec<u8>>,
    typed_bytes: Arc<AtomicU64>,
    safe: watch::Receiver<u64>,
    /// Whether the guest takes the end of its input, once a host has said so.
    takes_eof: watch::Receiver<Option<bool>>,
}

impl Keyboard {
    /// The most bytes that are sent to the task at once.
    pub(super) const PIECE_MAX: usize = 16 << 10;

    /// Types `bytes`. Waits while too much of the earlier input is not safe yet.
    pub async fn send(&self, bytes: &[u8]) -> Result<(), ClientError> {
        for piece in bytes.chunks(Self::PIECE_MAX) {
            let permit = self.typed.reserve().await.map_err(|_| ClientError::Closed)?;
            self.typed_bytes.fetch_add(piece.len() as u64, Ordering::Relaxed);
            permit.send(piece.to_vec());
        }
        Ok(())
    }

    /// Ends the guest's standard input. False: only a Linux program without a terminal can be told so, and this guest
    /// is none.
    pub async fn end(&self) -> Result<bool, ClientError> {
        let mut known = self.takes_eof.clone();
        let takes_eof = *known.wait_for(Option::is_some).await.map_err(|_| ClientError::Closed)? == Some(true);
        if takes_eof {
            self.typed.send(Vec::new()).await.map_err(|_| ClientError::Closed)?;
        }
        Ok(takes_eof)
    }

    /// Completes when everything typed is safe, and its [end](Self::end) has been sent to a remote host.
    pub async fn end_sent(&self) -> Result<(), ClientError> {
        let typed = self.typed_bytes.load(Ordering::Relaxed);
        self.safe.clone().wait_for(|&safe| safe > typed).await.map(drop).map_err(|_| ClientError::Closed)
    }

    /// Completes when everything typed so far would survive the loss of a host.
    pub async fn safe(&self) -> Result<(), ClientError> {
        let typed = self.typed_bytes.load(Ordering::Relaxed);
        let mut safe = self.safe.clone();
        safe.wait_for(|&safe| safe >= typed).await.map_err(|_| ClientError::Closed)?;
        Ok(())
    }
}

/// The background task's ends of a client's channels.
struct Ends {
    events: mpsc::Sender<(Event, Stream)>,
    typed: mpsc::Receiver<Vec<u8>>,
    safe: watch::Sender<u64>,
    takes_eof: watch::Sender<Option<bool>>,
}

impl Client {
    /// Starts a client; its first event is [`What::Attached`] or [`What::Failed`], after any number of
    /// [`What::Waiting`] and [`What::Unusable`]. Needs a tokio runtime with time and I/O.
    /// With a `vm`, it attaches to no other VM.
    pub fn start(vm: Option<&str>, options: Options) -> Result<Client, ClientError> {
        let addresses = options.hosts.borrow().clone();
        if addresses.is_empty() {
            return Err(ClientError::NoAddress);
        }
        let session = Session::new(random_session()?, options.start);
        let (client, Ends { events, typed, safe, takes_eof }) = Client::new();
        let vm = vm.map(str::to_owned);
        task::spawn(Core { options, vm, addresses, session, events, typed, safe, takes_eof }.run());
        Ok(client)
    }

    /// Starts a client of the machine in this process. From now on, the guest waits for it like a writer for a pipe.
    /// Its last event is [`What::Ended`], or [`What::Lost`] when the host retires.
    pub fn local(console: Arc<ConsoleBuffer>) -> Result<Client, ClientError> {
        let attach = Session::new(random_session()?, Start::At(0)).attach();
        let (client, Ends { events, typed, safe, takes_eof }) = Client::new();
        console.set_local_reader(true);
        task::spawn(Local { console, events, safe, takes_eof }.run(attach, typed));
        Ok(client)
    }

    fn new() -> (Client, Ends) {
        let (events_in, events) = mpsc::channel(64);
        let (typed, typed_out) = mpsc::channel(4);
        let (safe_in, safe) = watch::channel(0);
        let (takes_eof_in, takes_eof) = watch::channel(None);
        let keyboard = Keyboard { typed, typed_bytes: Arc::default(), safe, takes_eof };
        let ends = Ends { events: events_in, typed: typed_out, safe: safe_in, takes_eof: takes_eof_in };
        (Client { events, stream: Stream::Output, keyboard }, ends)
    }

    /// Starts a client and waits until it is attached.
    pub async fn connect(options: Options) -> Result<Client, ClientError> {
        let mut client = Self::start(None, options)?;
        loop {
            match client.next().await.map(|event| event.what) {
                Some(What::Attached { .. }) => return Ok(client),
                Some(What::Failed(error)) => return Err(error),
                Some(_) => {}
                None => return Err(ClientError::Closed),
            }
        }
    }

    /// The next event; `None` after the last. Cancellation safe.
    pub async fn next(&mut self) -> Option<Event> {
        let event;
        (event, self.stream) = self.events.recv().await?;
        Some(event)
    }

    /// The stream that the last event belongs to, if that was [`What::Output`].
    pub fn stream(&self) -> Stream {
        self.stream
    }

    /// Whether [`next`](Self::next) has an event at once.
    pub fn has_event(&self) -> bool {
        !self.events.is_empty()
    }

    /// The keyboard, for use by other tasks.
    pub fn keyboard(&self) -> Keyboard {
        self.keyboard.clone()
    }

    /// Types `bytes`; see [`Keyboard::send`].
    pub async fn send(&self, bytes: &[u8]) -> Result<(), ClientError> {
        self.keyboard.send(bytes).await
    }
}

#[expect(clippy::disallowed_methods, reason = "a session is a random number; nothing of the machine depends on it")]
pub(super) fn random_session() -> Result<u64, ClientError> {
    getrandom::u64().map_err(ClientError::Random)
}
