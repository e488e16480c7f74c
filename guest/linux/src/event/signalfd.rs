//! `signalfd`: reads signals from a file.

use alloc::rc::Rc;
use core::any::Any;
use core::cell::Cell;

use linux_raw_sys::general::{POLLIN, SIGBUS, SIGCHLD, SIGFPE, SIGILL, SIGSEGV, SIGTRAP};

use crate::errno::{Answer, EAGAIN, EINVAL};
use crate::fs::files::File;
use crate::process::thread;
use crate::sched::WaitQueue;
use crate::signal::{self, FROM_KERNEL, FROM_TIMER, Sent};

/// A `signalfd`. It has the blocked signals of whichever thread reads or polls it.
pub struct SignalFile {
    queue: Rc<WaitQueue>,
    /// The signals that it reads, one bit each.
    pub wanted: Cell<u64>,
}

/// Bytes of `struct signalfd_siginfo`.
const INFO: usize = 128;

fn info(sent: &Sent) -> [u8; INFO] {
    let [first, second, third, fourth] = sent.words;
    // Offset, bytes and value of the fields that this kind of signal has.
    let fields: &[(usize, usize, u64)] = match (sent.signal, sent.code) {
        (_, FROM_TIMER) => &[(24, 4, first), (32, 4, first >> 32), (44, 4, second), (48, 8, second)],
        (SIGCHLD, 1..FROM_KERNEL) => &[(12, 8, first), (40, 4, second), (56, 8, third), (64, 8, fourth)],
        (SIGSEGV | SIGBUS | SIGILL | SIGFPE | SIGTRAP, 1..FROM_KERNEL) => &[(72, 8, first)],
        (_, 1..FROM_KERNEL) => &[(28, 4, first), (20, 4, second)],
        _ => &[(12, 8, first), (44, 4, second), (48, 8, second)],
    };
    let mut info = [0; INFO];
    info[..12].copy_from_slice([sent.signal, sent.error, sent.code as u32].map(u32::to_le_bytes).as_flattened());
    fields.iter().for_each(|&(at, bytes, value)| info[at..][..bytes].copy_from_slice(&value.to_le_bytes()[..bytes]));
    info
}

impl SignalFile {
    /// Creates one.
    pub fn new(wanted: u64) -> Self {
        SignalFile { queue: signal::arrivals(), wanted: Cell::new(wanted) }
    }
}

impl File for SignalFile {
    fn as_any(&self) -> &dyn Any {
        self
    }

    fn read(&self, _at: u64, to: &mut [u8]) -> Answer<usize> {
        if to.len() < INFO {
            return Err(EINVAL);
        }
        let thread = thread::current();
        let mut length = 0;
        for place in to.chunks_exact_mut(INFO) {
            let Some(sent) = signal::take(&thread, self.wanted.get()) else { break };
            place.copy_from_slice(&info(&sent));
            length += INFO;
        }
        if length == 0 { Err(EAGAIN) } else { Ok(length) }
    }

    fn label(&self) -> &'static str {
        "[signalfd]"
    }

    fn ready(&self) -> u32 {
        let thread = thread::current();
        // An `epoll` first looks while the sender runs, and again in the thread that waits.
        let pending = thread.pending.borrow().set() | thread.process.pending.borrow().set() | signal::arriving();
        if pending & self.wanted.get() != 0 { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.queue)
    }
}
