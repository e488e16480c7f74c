//! The thread that runs a machine, and the signal that interrupts the guest.

use std::os::unix::thread::JoinHandleExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread::{self, JoinHandle};

use lockstep_machine::os::kick::{self, KICK};
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::priority::set_ordinary_priority;
use nix::sys::pthread::pthread_kill;

/// A running vCPU thread.
pub struct VcpuThread<T> {
    thread: JoinHandle<T>,
    finished: Arc<AtomicBool>,
}

impl<T: Send + 'static> VcpuThread<T> {
    /// Runs `body` on a thread of its own, with ordinary priority and the limits of [`ThreadKind::Vcpu`].
    pub fn spawn(body: impl FnOnce() -> T + Send + 'static) -> std::io::Result<Self> {
        kick::install_handler()?;
        let finished = Arc::new(AtomicBool::new(false));
        let done = Finish(finished.clone());
        let thread = thread::Builder::new().name("vcpu".into()).spawn(move || {
            let _done = done;
            set_ordinary_priority();
            confine_thread(ThreadKind::Vcpu);
            body()
        })?;
        Ok(VcpuThread { thread, finished })
    }

    /// Whether the thread has ended.
    pub fn finished(&self) -> bool {
        self.finished.load(SeqCst)
    }

    /// Interrupts the guest once, if it runs at this moment. Repeat until [`finished`](Self::finished): a signal that
    /// arrives outside of the guest has no effect.
    pub fn kick(&self) {
        if !self.finished() {
            // The handle is valid until it is joined; an error means that the thread has just ended.
            let _ = pthread_kill(self.thread.as_pthread_t(), KICK);
        }
    }

    /// Waits for the thread's result.
    pub fn join(self) -> thread::Result<T> {
        self.thread.join()
    }
}

/// Sets the flag when the thread ends, also after a panic.
struct Finish(Arc<AtomicBool>);

impl Drop for Finish {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

/// Interrupts the guest and waits for the thread. The caller must have told the machine to stop before.
pub async fn stop<T: Send + 'static>(thread: Option<VcpuThread<T>>) {
    let Some(thread) = thread else { return };
    while !thread.finished() {
        // The thread may not have entered the guest yet; then a later kick interrupts it.
        thread.kick();
        tokio::time::sleep(std::time::Duration::from_millis(1)).await;
    }
    if thread.join().is_err() {
        tracing::error!("the vCPU thread panicked");
    }
}
