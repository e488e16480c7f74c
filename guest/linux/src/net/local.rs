//! Connections within the machine, for unix sockets and `localhost`: a pipe in each direction. Unix sockets can also
//! transfer open files.

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::{Cell, RefCell};

use linux_raw_sys::general::{POLLERR, POLLHUP, POLLIN, POLLOUT};

use crate::errno::{Answer, ECONNRESET};
use crate::fs::files::{File, Open};
use crate::ipc::pipe::{End, Pipe, Taken};
use crate::sched::WaitQueue;

/// `POLLRDHUP`: the peer sends no more.
pub const PEER_CLOSED: u32 = 0x2000;

/// Open files that are sent together.
pub type Rights = Vec<Rc<Open>>;
/// Sent files, with the position in the stream at which they were sent.
type Queued = Rc<RefCell<VecDeque<(u64, Rights)>>>;

/// One end of a connection.
pub struct Local {
    incoming: End,
    outgoing: End,
    rights: Queued,
    peer_rights: Queued,
    /// Set when an end is closed that has not read everything. Reported to the peer once.
    reset: Rc<Cell<bool>>,
}

impl Local {
    /// Both ends of a new connection, which share a wait queue. `messages`: keeps the boundaries of messages.
    pub fn pair(queue: &Rc<WaitQueue>, messages: bool) -> (Self, Self) {
        let (a, b) = (Pipe::with_queue(queue, messages), Pipe::with_queue(queue, messages));
        let (for_a, for_b) = (Queued::default(), Queued::default());
        let reset = Rc::default();
        let side = |incoming: &Rc<Pipe>, outgoing: &Rc<Pipe>, rights: &Queued, peer_rights: &Queued| Local {
            incoming: incoming.end(true, false),
            outgoing: outgoing.end(false, true),
            rights: rights.clone(),
            peer_rights: peer_rights.clone(),
            reset: Rc::clone(&reset),
        };
        (side(&a, &b, &for_a, &for_b), side(&b, &a, &for_b, &for_a))
    }

    /// Receives bytes. Stops before the next byte with which files were sent.
    pub fn receive(&self, to: &mut [u8], peek: bool) -> Answer<Taken> {
        let read = self.bytes_read();
        let next = self.rights.borrow().iter().map(|(at, _)| at.saturating_sub(read)).find(|&bytes| bytes > 0);
        let most = next.map_or(to.len(), |bytes| to.len().min(bytes as usize));
        let taken = self.incoming.take(&mut to[..most], peek)?;
        if taken.length == 0 && most > 0 && self.was_reset() { Err(ECONNRESET) } else { Ok(taken) }
    }

    /// Returns true once after the peer was closed early.
    pub fn was_reset(&self) -> bool {
        self.reset.take()
    }

    /// Sends some of the bytes, and returns how many.
    pub fn send(&self, from: &[u8]) -> Answer<usize> {
        self.outgoing.put(from)
    }

    /// Stops receiving, sending, or both.
    pub fn shutdown(&self, receives: bool, sends: bool) {
        if receives {
            self.incoming.close();
        }
        if sends {
            self.outgoing.close();
        }
    }

    /// Sends open files together with the next bytes.
    pub fn send_rights(&self, sent: Rights) {
        self.peer_rights.borrow_mut().push_back((self.outgoing.passed().0, sent));
    }

    /// Removes the files from the queue again, if the bytes could not be sent.
    pub fn take_back_rights(&self) {
        self.peer_rights.borrow_mut().pop_back();
    }

    /// Takes the files that came with bytes from position `since` on, as far as these bytes were read. Closes files
    /// that came earlier.
    pub fn receive_rights(&self, since: u64) -> Option<Rights> {
        loop {
            let at = self.rights.borrow().front().map(|(at, _)| *at).filter(|at| *at < self.bytes_read())?;
            let (_, found) = self.rights.borrow_mut().pop_front()?;
            if at >= since {
                return Some(found);
            }
        }
    }

    /// Number of bytes that were read so far.
    pub fn bytes_read(&self) -> u64 {
        self.incoming.passed().1
    }

    /// Bytes that can be read.
    pub fn held(&self) -> usize {
        self.incoming.held()
    }

    /// What is possible now, as bits of `poll`. With `tcp`, a closed peer is noticed only at the next send.
    pub fn ready(&self, tcp: bool) -> u32 {
        let (incoming, outgoing) = (self.incoming.ready(), self.outgoing.ready());
        let (ended, reset) = (incoming & POLLHUP != 0, self.reset.get());
        let sends = self.outgoing.writes() && !reset && (tcp || outgoing & POLLERR == 0);
        (if incoming & POLLIN != 0 || ended { POLLIN } else { 0 })
            | (if ended { PEER_CLOSED } else { 0 })
            | (outgoing & POLLOUT)
            | if reset { POLLERR } else { 0 }
            | if ended && !sends { POLLHUP } else { 0 }
    }
}

impl Drop for Local {
    fn drop(&mut self) {
        self.reset.set(self.incoming.held() > 0);
    }
}
