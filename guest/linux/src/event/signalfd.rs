//! `signalfd`: reads signals from a file.

use alloc::rc::Rc;
use core::any::Any;
use core::cell::Cell;

use linux_raw_sys::general::{POLLIN, SIGCHLD};

use crate::errno::{Answer, EAGAIN, EINVAL};
use crate::fs::files::File;
use crate::process::{self, Process, thread};
use crate::sched::WaitQueue;
use crate::signal::Sent;

/// A `signalfd`. Reads return blocked signals of the process that reads. `poll` reports those of the process that has
/// created the file.
pub struct SignalFile {
    maker: Rc<Process>,
    /// The signals that it reads, one bit each.
    pub wanted: Cell<u64>,
}

/// Bytes of `struct signalfd_siginfo`.
const INFO: usize = 128;

fn info(sent: &Sent) -> [u8; INFO] {
    let mut info = [0; INFO];
    let mut put = |at: usize, word: u32| info[at..at + 4].copy_from_slice(&word.to_le_bytes());
    let [who, value, _] = sent.words;
    put(0, sent.signal);
    put(8, sent.code as u32);
    put(12, who as u32);
    put(16, (who >> 32) as u32);
    if sent.signal == SIGCHLD {
        put(40, value as u32);
    } else {
        put(44, value as u32);
        put(48, value as u32);
        put(52, (value >> 32) as u32);
    }
    info
}

impl SignalFile {
    /// Creates one for the running process.
    pub fn new(wanted: u64) -> Self {
        SignalFile { maker: process::current(), wanted: Cell::new(wanted) }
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
            let own = thread.pending.borrow_mut().take(self.wanted.get());
            let Some(sent) = own.or_else(|| thread.process.pending.borrow_mut().take(self.wanted.get())) else { break };
            place.copy_from_slice(&info(&sent));
            length += INFO;
        }
        if length == 0 { Err(EAGAIN) } else { Ok(length) }
    }

    fn ready(&self) -> u32 {
        let threads = self.maker.threads.borrow();
        let pending = threads.iter().fold(self.maker.pending.borrow().set(), |set, t| set | t.pending.borrow().set());
        if pending & self.wanted.get() != 0 { POLLIN } else { 0 }
    }

    fn queue(&self) -> Option<&WaitQueue> {
        Some(&self.maker.signalled)
    }
}
