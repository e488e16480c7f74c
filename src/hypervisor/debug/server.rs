//! Serves one gdb at a port of this host.
#![allow(clippy::disallowed_methods, reason = "this module waits for gdb")]

use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use gdbstub::common::Signal;
use gdbstub::conn::ConnectionExt;
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{GdbStub, MultiThreadStopReason};
use gdbstub::target::ext::base::reverse_exec::ReplayLogPosition;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::session::{Session, Stop};
use super::target::{Debugged, Order};
use crate::execution::file_log::Watch;
use crate::host::replay::Replayed;
use crate::host::vcpu_thread::VcpuThread;

/// How often the main thread looks for a request to stop, in milliseconds.
const LOOK_MS: u16 = 20;
/// How long gdb may take to accept an answer.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// Replays the log in `path` for the first gdb that connects to `port` of this host (0: any free port). When gdb has
/// left, replays the rest. Set [`Watch::abandon`] to stop earlier.
pub fn serve(port: u16, path: &Path, watch: &Arc<Watch>) -> anyhow::Result<Replayed> {
    let runs = Arc::new(Mutex::new(false));
    let (sender, receiver) = channel();
    let vcpu = {
        let (path, watch, runs) = (path.to_owned(), watch.clone(), runs.clone());
        VcpuThread::spawn(move || {
            // gdb does not wait for long, so nobody listens before the program is there.
            let session = Session::open(&path, watch.clone())?;
            let connection = accept(port, &watch)?;
            // The receiver exists until this thread has ended.
            let _ = sender.send(connection.try_clone().context("cannot use gdb's connection twice")?);
            let mut debugged = Debugged { session, order: Order::Continue, watch, runs };
            match GdbStub::new(connection).run_blocking::<Events>(&mut debugged) {
                Err(error) if error.is_target_error() => {
                    Err(error.into_target_error().unwrap_or_else(|| anyhow!("the replay failed")))
                }
                // gdb has left, perhaps without a goodbye.
                Err(error) if !error.is_connection_error() => Err(anyhow!("{error}")),
                _ => debugged.session.finish(),
            }
        })?
    };
    let mut connection: Option<TcpStream> = None;
    while !vcpu.finished() {
        connection = connection.or_else(|| receiver.try_recv().ok());
        if watch.abandon.load(SeqCst) {
            let _ = connection.as_ref().map(|connection| connection.shutdown(Shutdown::Both));
            vcpu.kick();
        } else if let Some(connection) = &connection {
            // The guest does not stop meanwhile. Otherwise this could be gdb's next request, and the pause would stop
            // the guest later, when gdb sends nothing.
            let runs = runs.lock().expect("no thread panics while it holds this lock");
            if *runs && is_readable(connection, PollTimeout::ZERO) {
                // gdb interrupts the guest.
                watch.pause.store(true, SeqCst);
            }
        }
        std::thread::sleep(Duration::from_millis(u64::from(LOOK_MS)));
    }
    vcpu.join().map_err(|_| anyhow!("the vCPU thread panicked"))?
}

/// Waits for gdb.
fn accept(port: u16, watch: &Watch) -> anyhow::Result<TcpStream> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port))
        .with_context(|| format!("cannot listen for gdb at port {port}"))?;
    crate::note!("waiting for gdb: target remote {}", listener.local_addr()?);
    while !is_readable(&listener, LOOK_MS.into()) {
        ensure!(!watch.abandon.load(SeqCst), "stopped before gdb has connected");
    }
    let (connection, _) = listener.accept().context("cannot accept gdb's connection")?;
    connection.set_write_timeout(Some(WRITE_TIMEOUT)).context("cannot set a time-out")?;
    Ok(connection)
}

/// Waits for data or a connection.
fn is_readable(socket: &impl AsFd, patience: PollTimeout) -> bool {
    let mut sockets = [PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
    poll(&mut sockets, patience).is_ok_and(|ready| ready > 0)
}

/// Runs the guest while gdb waits.
enum Events {}

impl BlockingEventLoop for Events {
    type Target = Debugged;
    type Connection = TcpStream;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        debugged: &mut Debugged,
        connection: &mut TcpStream,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<anyhow::Error, std::io::Error>> {
        let stop = debugged.obey().map_err(WaitForStopReasonError::Target)?;
        if stop == Stop::Paused {
            // gdb has sent something meanwhile: an interrupt.
            return connection.read().map(Event::IncomingData).map_err(WaitForStopReasonError::Connection);
        }
        let tid = debugged.running().map_err(WaitForStopReasonError::Target)?;
        Ok(Event::TargetStopped(match stop {
            Stop::Breakpoint => MultiThreadStopReason::SwBreak(tid),
            Stop::Step | Stop::Paused => MultiThreadStopReason::SignalWithThread { tid, signal: Signal::SIGTRAP },
            Stop::Beginning => MultiThreadStopReason::ReplayLog { tid: Some(tid), pos: ReplayLogPosition::Begin },
            Stop::End => MultiThreadStopReason::ReplayLog { tid: Some(tid), pos: ReplayLogPosition::End },
        }))
    }

    fn on_interrupt(debugged: &mut Debugged) -> anyhow::Result<Option<Self::StopReason>> {
        Ok(Some(MultiThreadStopReason::SignalWithThread { tid: debugged.running()?, signal: Signal::SIGINT }))
    }
}
