//! Serves one gdb.
#![allow(clippy::disallowed_methods, reason = "this module waits for gdb")]

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use gdbstub::conn::{Connection, ConnectionExt};
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{GdbStub, MultiThreadStopReason};
use lockstep_machine::machine::root_image;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{Shutdown, shutdown};

use super::session::{Choice, Process, Session};
use super::target::Debugged;
use crate::execution::file_log::Watch;
use crate::host::replay::{Replayed, open};
use crate::host::vcpu_thread::VcpuThread;

/// How often the main thread looks for a request to stop, in milliseconds.
const LOOK_MS: u16 = 20;
/// How long gdb may take to accept an answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size of a packet, and so of the parts in which gdb reads files.
const PACKET_BYTES: usize = 32 << 10;

/// Replays the log in `path` for the first gdb that connects to `port` of this host (0: any free port). When gdb has
/// left, replays the rest. Set [`Watch::abandon`] to stop earlier.
/// `named` is the number or the name of the process to debug. `None`: the first program and its forks.
pub fn serve(port: u16, path: &Path, named: Option<&str>, watch: &Arc<Watch>) -> anyhow::Result<Replayed> {
    let choice =
        named.map_or(Choice::FirstProgram, |name| Choice::Process { named: Some(name.into()), at_start: true });
    // gdb does not wait for long, so nobody listens before the program is there.
    let server = Server::open(path, choice, watch)?;
    let replayed = server.attend(accept(port, watch)?.into(), true)?;
    replayed.context("the rest was not replayed")
}

/// The processes of the log in `path`.
pub fn processes(path: &Path) -> anyhow::Result<Vec<Process>> {
    Session::of(open(path, None)?, Arc::default())?.survey()
}

/// A replay that is ready for gdb.
pub struct Server {
    vcpu: VcpuThread<anyhow::Result<Option<Replayed>>>,
    /// For gdb's connection, and whether to replay the rest afterwards.
    connection: Sender<(File, bool)>,
    watch: Arc<Watch>,
    runs: Arc<Mutex<bool>>,
}

impl Server {
    /// Replays the log in `path` up to where the debugging of `choice` begins.
    pub fn open(path: &Path, choice: Choice, watch: &Arc<Watch>) -> anyhow::Result<Self> {
        // The vCPU's thread may not open the files of other users.
        let reader = open(path, None)?;
        reader.boot().root.map(root_image::find).transpose()?.into_iter().for_each(root_image::keep);
        let ((ready, is_ready), (connection, connections)) = (channel(), channel::<(File, bool)>());
        let runs = Arc::new(Mutex::new(false));
        let (own_watch, own_runs) = (watch.clone(), runs.clone());
        let vcpu = VcpuThread::spawn(move || {
            let mut session = Session::of(reader, own_watch.clone())?;
            session.choose(&choice)?.inspect(|place| crate::note!("{place}"));
            let mut debugged = Debugged::new(session, own_watch, own_runs)?;
            // Without the other thread, no connection comes either.
            let _ = ready.send(());
            let Ok((connection, replays_rest)) = connections.recv() else { return Ok(None) };
            let stub =
                GdbStub::builder(GdbConnection(BufWriter::new(connection))).packet_buffer_size(PACKET_BYTES).build()?;
            match stub.run_blocking::<Events>(&mut debugged) {
                Err(error) if error.is_target_error() => {
                    Err(error.into_target_error().unwrap_or_else(|| anyhow!("the replay failed")))
                }
                // gdb has left, perhaps without a goodbye.
                Err(error) if !error.is_connection_error() => Err(anyhow!("{error}")),
                _ => replays_rest.then(|| debugged.session.finish()).transpose(),
            }
        })?;
        loop {
            match is_ready.recv_timeout(Duration::from_millis(LOOK_MS.into())) {
                Ok(()) => return Ok(Server { vcpu, connection, watch: watch.clone(), runs }),
                Err(RecvTimeoutError::Timeout) if watch.abandon.load(SeqCst) => vcpu.kick(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => {
                    return Err(join(vcpu).err().unwrap_or_else(|| anyhow!("the replay has ended")));
                }
            }
        }
    }

    /// Serves the gdb at the other end of `socket` until it leaves. With `replays_rest`, then returns the result of the
    /// whole replay.
    pub fn attend(self, socket: OwnedFd, replays_rest: bool) -> anyhow::Result<Option<Replayed>> {
        let Server { vcpu, connection, watch, runs } = self;
        // The thread waits for this.
        let _ =
            connection.send((socket.try_clone().context("cannot use gdb's connection twice")?.into(), replays_rest));
        while !vcpu.finished() {
            if watch.abandon.load(SeqCst) {
                let _ = shutdown(socket.as_raw_fd(), Shutdown::Both);
                vcpu.kick();
            } else {
                // The guest does not stop meanwhile. Otherwise this could be gdb's next request, and the pause would stop
                // the guest later, when gdb sends nothing.
                let runs = runs.lock().expect("no thread panics while it holds this lock");
                if *runs && is_readable(&socket, PollTimeout::ZERO) {
                    // gdb interrupts the guest.
                    watch.pause.store(true, SeqCst);
                }
            }
            std::thread::sleep(Duration::from_millis(u64::from(LOOK_MS)));
        }
        join(vcpu)
    }
}

fn join<T: Send + 'static>(vcpu: VcpuThread<anyhow::Result<T>>) -> anyhow::Result<T> {
    vcpu.join().map_err(|_| anyhow!("the vCPU thread panicked"))?
}

/// Waits for a gdb of this user.
fn accept(port: u16, watch: &Watch) -> anyhow::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .with_context(|| format!("cannot listen for gdb at port {port}"))?;
    crate::note!("waiting for gdb: target remote {}", listener.local_addr()?);
    let connection = loop {
        ensure!(!watch.abandon.load(SeqCst), "stopped before gdb has connected");
        if is_readable(&listener, LOOK_MS.into()) {
            let (connection, _) = listener.accept().context("cannot accept gdb's connection")?;
            // The guest's memory has its secrets.
            match lockstep_transport::check_peer(&connection) {
                Ok(()) => break connection,
                Err(stranger) => crate::note!("refused a connection: {stranger}"),
            }
        }
    };
    connection.set_write_timeout(Some(WRITE_TIMEOUT)).context("cannot set a time-out")?;
    connection.set_nodelay(true).context("cannot set up gdb's connection")?;
    Ok(connection)
}

/// Waits for data or a connection.
pub fn is_readable(socket: &impl AsFd, patience: PollTimeout) -> bool {
    let mut sockets = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
    poll(&mut sockets, patience).is_ok_and(|ready| ready > 0)
}

/// gdb's connection. Only writes are buffered, so that the main thread sees all that gdb sends.
struct GdbConnection(BufWriter<File>);

impl Connection for GdbConnection {
    type Error = io::Error;

    fn write(&mut self, byte: u8) -> io::Result<()> {
        self.0.write_all(&[byte])
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

impl ConnectionExt for GdbConnection {
    fn read(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.0.flush()?;
        self.0.get_mut().read_exact(&mut byte).map(|()| byte[0])
    }

    /// Only an event loop would call this, and [`Events`] does not.
    fn peek(&mut self) -> io::Result<Option<u8>> {
        Ok(None)
    }
}

/// Runs the guest while gdb waits.
enum Events {}

impl BlockingEventLoop for Events {
    type Target = Debugged;
    type Connection = GdbConnection;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        debugged: &mut Debugged,
        link: &mut GdbConnection,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<anyhow::Error, io::Error>> {
        Connection::flush(link).map_err(WaitForStopReasonError::Connection)?;
        match debugged.obey().map_err(WaitForStopReasonError::Target)? {
            Some(stop) => Ok(Event::TargetStopped(stop)),
            // gdb has sent something meanwhile: an interrupt.
            None => ConnectionExt::read(link).map(Event::IncomingData).map_err(WaitForStopReasonError::Connection),
        }
    }

    fn on_interrupt(debugged: &mut Debugged) -> anyhow::Result<Option<Self::StopReason>> {
        Ok(Some(debugged.interrupted()))
    }
}
