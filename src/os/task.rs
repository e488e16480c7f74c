//! Starts tokio's tasks and waits for futures.
//!
//! tokio's code for tasks and runtimes is generic, so the compiler makes a copy for each type of future. These copies
//! were a quarter of the library's machine code. The functions of this module hide the type, so that one copy is
//! enough.

use std::io;
use std::pin::Pin;

use tokio::runtime::Builder;
use tokio::task::JoinHandle;

use super::confinement::{ThreadKind, confine_thread};

/// A future of any type.
pub type AnyFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// Hides the type of a future that a [`JoinSet`](tokio::task::JoinSet) or a
/// [`Handle`](tokio::runtime::Handle) will run.
pub fn any<T>(future: impl Future<Output = T> + Send + 'static) -> AnyFuture<T> {
    Box::pin(future)
}

/// Starts a task on the current runtime.
///
/// # Panics
/// Outside of a runtime.
#[track_caller]
pub fn spawn<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(any(future))
}

/// A runtime of tokio, with network and timers.
pub struct Runtime(pub tokio::runtime::Runtime);

impl Runtime {
    /// A runtime whose tasks run only during [`block_on`](Self::block_on), on the calling thread. Its threads for calls
    /// that block have the limits of [`ThreadKind::General`].
    pub fn single_threaded() -> io::Result<Self> {
        let confine = || confine_thread(ThreadKind::General);
        Builder::new_current_thread().enable_all().on_thread_start(confine).build().map(Self)
    }

    /// Waits for `future`.
    pub fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut output = None;
        let future: Pin<Box<dyn Future<Output = ()> + '_>> = Box::pin(async { output = Some(future.await) });
        self.0.block_on(future);
        output.expect("the future has ended")
    }
}
