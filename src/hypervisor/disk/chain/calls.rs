//! Lets the disk's threads call storage nodes and wait for them, and says when they wait for long.

use std::io;
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use lockstep_arbiter::ensemble::Io;
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_os::task;
use lockstep_store::nbd::remote::Unreachable;
use tokio::runtime::Handle;

use super::lock;

/// The time between two looks at the time-out, which may change during a call.
const POLL: Duration = Duration::from_millis(100);
/// A call that takes longer than this is reported.
const SLOW: Duration = Duration::from_secs(2);

/// The calls for one volume.
pub struct Calls {
    /// The volume, for messages.
    volume: String,
    timeout: Mutex<Option<Duration>>,
    /// When each slow call began, ns.
    slow: Mutex<Vec<u64>>,
    /// Its thread runs the connections.
    io: Io,
}

fn since(began_ns: u64) -> Duration {
    Duration::from_nanos(boot_clock_ns().saturating_sub(began_ns))
}

impl Calls {
    /// Starts the thread of the connections.
    pub fn start(volume: String) -> io::Result<Self> {
        Ok(Calls { volume, timeout: Mutex::default(), slow: Mutex::default(), io: Io::start()? })
    }

    /// That of the thread of the connections.
    pub fn runtime(&self) -> Handle {
        self.io.handle().clone()
    }

    /// See [`Medium::set_timeout`](crate::disk::medium::Medium::set_timeout).
    pub fn set_timeout(&self, timeout: Option<Duration>) {
        *lock(&self.timeout) = timeout;
    }

    /// What calls wait for, and for how long. `None`: none is slow.
    pub fn trouble(&self) -> Option<String> {
        let seconds = since(*lock(&self.slow).iter().min()?).as_secs();
        Some(format!("waiting for {} for {seconds} s: its storage nodes or its arbiter do not answer", self.volume))
    }

    /// Runs `call` on the thread of the connections, and waits for it. This thread may have a runtime of its own.
    pub fn wait<T: Send + 'static>(&self, call: impl Future<Output = io::Result<T>> + Send + 'static) -> io::Result<T> {
        let (sender, receiver) = mpsc::sync_channel(1);
        let running = self.io.handle().spawn(task::any(async move {
            // The caller may have given up.
            let _ = sender.send(call.await);
        }));
        let (began_ns, mut is_slow) = (boot_clock_ns(), false);
        let result = loop {
            match receiver.recv_timeout(POLL) {
                Ok(result) => break result,
                Err(error @ RecvTimeoutError::Disconnected) => break Err(io::Error::other(error)),
                Err(RecvTimeoutError::Timeout) => {}
            }
            let waited = since(began_ns);
            if lock(&self.timeout).is_some_and(|timeout| waited >= timeout) {
                running.abort();
                break Err(io::Error::other(Unreachable));
            }
            if waited >= SLOW && !is_slow {
                is_slow = true;
                self.add_slow(began_ns);
            }
        };
        if is_slow {
            self.remove_slow(began_ns);
        }
        result
    }

    fn add_slow(&self, began_ns: u64) {
        let mut slow = lock(&self.slow);
        if slow.is_empty() {
            tracing::warn!("disk requests wait for {}: its storage nodes or its arbiter do not answer", self.volume);
        }
        slow.push(began_ns);
    }

    fn remove_slow(&self, began_ns: u64) {
        let mut slow = lock(&self.slow);
        if let Some(index) = slow.iter().position(|began| *began == began_ns) {
            slow.swap_remove(index);
        }
    }
}
