//! What a replica of an agent does at a signal. Only Ctrl-C stops its VM, and SIGUSR2 ends the wait for its first standby.
//! The others come from a host that shuts down.
//!
//! If a standby or a machine log has the VM, the replica ends as if it were killed. Otherwise the guest's memory is about
//! to be lost, so its programs first get their stop signal and their time.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::shutdown::LOCK_VARIABLE;
use lockstep_cluster::records::table::stop_timeouts;
use lockstep_hypervisor::console_port::Port;
use lockstep_hypervisor::control::handler::ControlHandler;
use lockstep_hypervisor::host::control::HostControl;
use lockstep_hypervisor::process::{GRACE, Signals, expect_shutdown, leave};
use lockstep_hypervisor::status::Role;
use lockstep_hypervisor::stop;
use lockstep_os::maxima::maximum;
use nix::sys::signal::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Tells a primary to start its guest without a standby.
pub(super) const START_ALONE: Signal = Signal::SIGUSR2;
/// The longest time that programs get.
pub(super) const MAX_GRACE: Duration = Duration::from_secs(300);
/// How often the VM's time is read. The arbiters may be gone when it is needed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(60);
const LAST_READ_TIMEOUT: Duration = Duration::from_secs(1);

/// A replica of an agent.
pub struct ManagedReplica {
    /// The replica's host's state.
    pub control: Arc<HostControl>,
    /// The replica's console port.
    pub console: String,
    /// The replica's sessions with the cluster's arbiters.
    pub sessions: Option<Arc<Sessions>>,
}

impl ManagedReplica {
    /// The VM's time, unless the table still has the `known` version. A full read would cost every arbiter a flush.
    async fn read_grace(&self, known: &mut Option<u64>) -> Option<Duration> {
        let (version, all) = stop_timeouts(self.sessions.as_ref()?).read_if_changed(*known).await.ok()??;
        *known = Some(version);
        Some(all.get(&self.control.status().vm).map_or(GRACE, |ms| Duration::from_millis(*ms).min(MAX_GRACE)))
    }

    async fn start_alone_at_signal(&self) {
        match signal(SignalKind::from_raw(START_ALONE as i32)) {
            Ok(mut signals) => {
                signals.recv().await;
                self.control.start_alone();
            }
            Err(error) => note!("cannot catch {START_ALONE}, so a wait for the first standby cannot be ended: {error}"),
        }
    }

    /// Acts on the first signal.
    pub async fn follow(self, mut signals: Signals) {
        let (mut grace, mut version) = (GRACE, None);
        let refresh = async {
            loop {
                grace = self.read_grace(&mut version).await.unwrap_or(grace);
                sleep(maximum(REFRESH_INTERVAL, REFRESH_INTERVAL / 60)).await;
            }
        };
        let kind = tokio::select! {
            kind = signals.next() => kind,
            (never, ()) = futures_util::future::join(refresh, self.start_alone_at_signal()) => never,
        };
        if kind == SignalKind::interrupt() {
            return self.control.request_stop();
        }
        let status = self.control.status();
        if status.role != Role::Unprotected || status.machine_log.is_some() {
            leave(kind);
        }
        expect_shutdown();
        let lock = std::env::var_os(LOCK_VARIABLE).and_then(|path| File::open(path).ok());
        // It is held until the process ends.
        std::mem::forget(lock.inspect(|lock| _ = lock.lock_shared()));
        note!("signal {}: the guest has neither a standby nor a log, and is asked to end", kind.as_raw_value());
        self.control.shut_down();
        let asked_at = Instant::now();
        let grace = timeout(LAST_READ_TIMEOUT, self.read_grace(&mut None)).await.ok().flatten().unwrap_or(grace);
        sleep_until(asked_at + grace).await;
        stop::sync_for_the_end(Port::at(&self.console)).await;
        self.control.request_stop();
    }
}
