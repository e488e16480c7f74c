//! The I/O runtime and the signal handling that every command needs.
//!
//! SIGINT (Ctrl-C), SIGTERM and SIGHUP (terminal closed) all request an orderly end. A second signal ends the process
//! at once. So does the end of [`DEADLINE`], whatever the process waits for.
#![allow(clippy::disallowed_methods, reason = "this module reads the host's clock")]

use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Once, mpsc};
use std::task::Poll;
use std::time::Duration;

use anyhow::Context;
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::task::{self, Runtime};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SIGHUP, SIGINT, SIGTERM, SigSet, SigmaskHow};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, timeout};

use crate::console::terminal;
use crate::host::control::HostControl;

pub use crate::control::commands::GRACE;

/// A single-threaded runtime for a command that uses the network.
pub fn runtime() -> anyhow::Result<Runtime> {
    Runtime::single_threaded().context("cannot start the I/O runtime")
}

/// Raises the limit of open file descriptors as far as possible, and returns it.
pub fn raise_descriptor_limit() -> usize {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap_or((1024, 1024));
    let raised = setrlimit(Resource::RLIMIT_NOFILE, hard, hard).is_ok();
    usize::try_from(if raised { hard } else { soft }).unwrap_or(usize::MAX)
}

/// Signals within this time after the first count as one request, because some programs signal a process and then its
/// whole process group.
const SAME_REQUEST: Duration = Duration::from_millis(300);

/// How long an orderly end may take: [`GRACE`] for a guest, and time to write files.
pub const DEADLINE: Duration = Duration::from_secs(30);

/// The same while the host shuts down. The units give it ten minutes.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(570);

static IS_SHUTDOWN: AtomicBool = AtomicBool::new(false);

/// The host shuts down, and this process must wait for its VMs. It gets minutes for that, and ignores a further SIGTERM
/// or SIGHUP: both its parent and the system send one.
pub fn expect_shutdown() {
    IS_SHUTDOWN.store(true, SeqCst);
}

/// Receives the signals that arrive after [`Signals::catch`].
pub struct Signals(Vec<(SignalKind, Signal)>);

/// The exit status that shells show for a process ended by this signal.
pub fn status(kind: SignalKind) -> ExitCode {
    ExitCode::from(128 + kind.as_raw_value() as u8)
}

impl Signals {
    /// Installs the handlers. Call this before the process becomes visible to others, because they may signal it as
    /// soon as they see it.
    pub fn catch() -> anyhow::Result<Self> {
        // A signal that arrives meanwhile waits until both listen: each would miss one from before.
        let ending = SigSet::from_iter([SIGHUP, SIGINT, SIGTERM]);
        let before = ending.thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
        static WATCHDOG: Once = Once::new();
        let mut started = Ok(());
        WATCHDOG.call_once(|| started = start_watchdog());
        let signals = started.and_then(|()| Self::listen());
        before.thread_set_mask()?;
        signals
    }

    fn listen() -> anyhow::Result<Self> {
        let kinds = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()];
        // `nohup` starts the process with SIGHUP ignored, so that it continues without its terminal.
        let kinds = kinds.into_iter().filter(|kind| *kind != SignalKind::hangup() || !is_ignored(*kind));
        let caught = kinds.map(|kind| Ok((kind, signal(kind)?))).collect::<std::io::Result<_>>();
        caught.map(Signals).context("cannot catch signals")
    }

    /// Waits for the next signal. Cancellation safe.
    pub async fn next(&mut self) -> SignalKind {
        std::future::poll_fn(|context| {
            let mut signals = self.0.iter_mut();
            match signals.find_map(|(kind, signal)| signal.poll_recv(context).is_ready().then_some(*kind)) {
                Some(kind) => Poll::Ready(kind),
                None => Poll::Pending,
            }
        })
        .await
    }

    /// Calls `stop` at the first signal.
    async fn stop_at_first(mut self, stop: impl FnOnce()) {
        self.next().await;
        stop();
    }

    /// Ends the process at the second request, or [`DEADLINE`] after the first.
    async fn enforce(mut self) -> ! {
        let mut kind = self.next().await;
        let first = Instant::now();
        let mut second = async || {
            loop {
                kind = self.next().await;
                if first.elapsed() > SAME_REQUEST && (kind == SignalKind::interrupt() || !IS_SHUTDOWN.load(SeqCst)) {
                    break;
                }
            }
        };
        let (mut deadline, mut is_late) = (DEADLINE, timeout(DEADLINE, second()).await.is_err());
        if is_late && IS_SHUTDOWN.load(SeqCst) {
            (deadline, is_late) = (SHUTDOWN_DEADLINE, timeout(SHUTDOWN_DEADLINE - DEADLINE, second()).await.is_err());
        }
        if is_late {
            let tell = move || note!("no orderly end within {} s of the signal: ending now", deadline.as_secs());
            // Standard error may be what the process waits for.
            let _ = timeout(Duration::from_secs(1), tokio::task::spawn_blocking(tell)).await;
        }
        terminal::restore();
        // SAFETY: this only ends the process. Unlike `exit`, it flushes nothing, which could block.
        unsafe { nix::libc::_exit(128 + kind.as_raw_value()) }
    }
}

/// Starts the thread that ends the process if it does not end by itself. A handler takes away a signal's default
/// effect, and the thread that is to act on the signal may hang in a system call, or wait for something else.
fn start_watchdog() -> anyhow::Result<()> {
    let (ready, is_ready) = mpsc::channel();
    let watch = move || {
        // `run` and `record` start this thread before the process as a whole has limits.
        confine_thread(ThreadKind::General);
        let failed = runtime().and_then(|runtime| {
            runtime.block_on(async {
                let signals = Signals::listen()?;
                let _ = ready.send(Ok(()));
                signals.enforce().await
            })
        });
        let _ = ready.send(failed);
    };
    std::thread::Builder::new().name("watchdog".into()).spawn(watch).context("cannot start the signals' thread")?;
    is_ready.recv().context("the signals' thread has panicked")?
}

/// Whether this process was started with the signal ignored. Call this before installing a handler, which would change
/// the result.
fn is_ignored(kind: SignalKind) -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    ignored.is_some_and(|mask| mask >> (kind.as_raw_value() - 1) & 1 == 1)
}

/// Waits for the first signal after this call, whenever the future is awaited. A second signal ends the process at
/// once.
pub fn signalled() -> impl Future<Output = SignalKind> {
    let signals = Signals::catch();
    async {
        // Without handlers, the signals have their default effect.
        let Ok(mut signals) = signals else { return std::future::pending().await };
        signals.next().await
    }
}

/// Stops the machine at the first signal.
pub async fn stop_on_signal(signals: Signals, control: Arc<HostControl>) {
    let stop = || {
        note!("stopping (send the signal again to end at once)");
        control.request_stop();
    };
    signals.stop_at_first(stop).await;
}

/// Ends a replica at a signal as if it were killed.
pub fn leave(kind: SignalKind) -> ! {
    note!("this replica ends at signal {}, without stopping its VM", kind.as_raw_value());
    // SAFETY: this only ends the process.
    unsafe { nix::libc::_exit(128 + kind.as_raw_value()) }
}

/// Asks the guest to shut down at the first signal. After [`GRACE`], the machine is stopped.
pub async fn power_off_on_signal(signals: Signals, control: Arc<HostControl>) {
    let stop = || {
        note!("stopping (send the signal again to end at once)");
        control.press_power_button();
        task::spawn(async move {
            tokio::time::sleep(GRACE).await;
            control.request_stop();
        });
    };
    signals.stop_at_first(stop).await;
}

/// Calls `stop` at the first signal, on a separate thread. For subcommands without a runtime.
pub fn on_signal(stop: impl FnOnce() + Send + 'static) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let signals = runtime.block_on(async { Signals::catch() })?;
    let body = move || runtime.block_on(signals.stop_at_first(stop));
    std::thread::Builder::new().name("signals".into()).spawn(body).context("cannot start the signal thread")?;
    Ok(())
}
