//! A client's end of a session, which outlives connections. It does no I/O.

use std::collections::VecDeque;

use lockstep_abi::exec::{Header, Kind, Settings, WINDOW};

use crate::console_port::wire::ClientMessage;

/// Numbered messages of one direction that are not acknowledged yet.
#[derive(Debug, Default)]
struct Window {
    messages: VecDeque<(Kind, Vec<u8>)>,
    /// The number of the first.
    first: u64,
    /// Their size, with headers.
    bytes: usize,
}

impl Window {
    /// The number of the next.
    fn end(&self) -> u64 {
        self.first + self.messages.len() as u64
    }

    fn push(&mut self, kind: Kind, payload: Vec<u8>) {
        self.bytes += Header::BYTES + payload.len();
        self.messages.push_back((kind, payload));
    }

    fn pop(&mut self) -> Option<(Kind, Vec<u8>)> {
        let message = self.messages.pop_front()?;
        (self.first, self.bytes) = (self.first + 1, self.bytes - Header::BYTES - message.1.len());
        Some(message)
    }
}

/// A client's end of a session.
#[derive(Debug, Default)]
pub(super) struct Session {
    id: u64,
    sent: Window,
    /// The number of the next message to send on this connection.
    next: u64,
    received: Window,
    /// The acknowledgement that was sent last.
    acknowledged: u64,
    /// Whether the guest has ever answered.
    pub is_known: bool,
}

impl Session {
    pub fn new(id: u64) -> Self {
        Session { id, ..Session::default() }
    }

    /// Whether another message may be [queued](Self::queue).
    pub fn has_room(&self) -> bool {
        self.sent.bytes < WINDOW
    }

    pub fn queue(&mut self, kind: Kind, payload: Vec<u8>) {
        self.sent.push(kind, payload);
    }

    /// Appends the first frame of a new connection.
    pub fn connected(&mut self, settings: Settings, out: &mut Vec<u8>) {
        self.next = self.sent.first;
        self.tell(if self.is_known { Kind::Resume } else { Kind::Open }, settings, out);
    }

    /// Appends the frame of a message that is not numbered.
    pub fn tell(&mut self, kind: Kind, settings: Settings, out: &mut Vec<u8>) {
        self.acknowledged = self.received.first;
        self.encode(kind, 0, &settings.to_bytes(), out);
    }

    /// Appends the frames of the numbered messages that this connection has not had, and an acknowledgement if one is
    /// due.
    pub fn transmit(&mut self, settings: Settings, out: &mut Vec<u8>) {
        for number in self.next.max(self.sent.first)..self.sent.end() {
            let (kind, payload) = &self.sent.messages[(number - self.sent.first) as usize];
            self.encode(*kind, number, payload, out);
        }
        self.next = self.sent.end();
        if self.acknowledged != self.received.first {
            self.tell(Kind::Alive, settings, out);
        }
    }

    fn encode(&self, kind: Kind, number: u64, payload: &[u8], out: &mut Vec<u8>) {
        let header =
            Header { session: self.id, number, acknowledged: self.received.first, kind, length: payload.len() };
        ClientMessage::Input { offset: 0, bytes: &[&header.to_bytes(), payload].concat() }.encode(out);
    }

    /// Takes a message of the guest.
    pub fn receive(&mut self, header: Header, payload: &[u8]) {
        self.is_known = true;
        while self.sent.first < header.acknowledged && self.sent.pop().is_some() {}
        let is_numbered = matches!(header.kind, Kind::Output | Kind::Error | Kind::Failed | Kind::Exit);
        // Only a guest that ignores its window meets the limit.
        if is_numbered && header.number == self.received.end() && self.received.bytes < 2 * WINDOW {
            self.received.push(header.kind, payload.to_vec());
        }
    }

    pub(crate) fn has_output(&self) -> bool {
        !self.received.messages.is_empty()
    }

    /// The guest's next numbered message, which is acknowledged from now on.
    pub fn take_output(&mut self) -> Option<(Kind, Vec<u8>)> {
        self.received.pop()
    }
}
