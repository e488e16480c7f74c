//! Urgent data, as in BSD and Linux: the sender marks one byte, and the reader can take it ahead of the others.

use super::connection::Connection;
use super::segment::Segment;
use crate::socket::Role;
use crate::{Error, Id, Result, Stack};

/// The newest urgent byte that the peer has announced, until the reader has passed it.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    position: u64,
    is_taken: bool,
}

impl Connection {
    /// The position of the next byte that the program reads.
    fn read_position(&self) -> u64 {
        self.receiver.next - u64::from(self.receiver.has_ended()) - self.receiver.unread.len() as u64
    }

    /// Notes the urgent pointer of a segment at this position.
    pub(super) fn follow_urgent(&mut self, segment: &Segment, start: i64) {
        let Some(position) = segment.urgent.map(|pointer| start + i64::from(pointer) - 1) else { return };
        let least = self.mark.map_or(self.receiver.next, |mark| self.receiver.next.max(mark.position + 1));
        if position >= least as i64 {
            (self.mark, self.news) = (Some(Mark { position: position as u64, is_taken: false }), true);
        }
    }

    /// The urgent pointer for a segment at this position.
    pub(super) fn urgent_pointer(&self, position: u64) -> Option<u16> {
        u16::try_from(self.urgent_end.checked_sub(position)?).ok().filter(|&pointer| pointer > 0)
    }

    /// How many unread bytes precede the mark.
    pub(super) fn before_mark(&self) -> Option<usize> {
        self.mark.map(|mark| (mark.position - self.read_position()) as usize)
    }

    /// How many unread bytes an ordinary read skips: the urgent one if that is next.
    pub(super) fn skipped(&self, is_inline: bool) -> usize {
        usize::from(!is_inline && self.before_mark() == Some(0) && !self.receiver.unread.is_empty())
    }

    /// Removes bytes that the program has read.
    pub(super) fn consume(&mut self, count: usize) {
        self.mark = self.mark.filter(|_| self.before_mark() >= Some(count));
        self.receiver.consume(count);
    }

    /// Whether the urgent byte has come, and was not taken yet.
    fn has_urgent(&self) -> bool {
        self.mark.is_some_and(|mark| !mark.is_taken) && self.before_mark() < Some(self.receiver.unread.len())
    }
}

impl Stack {
    fn connection(&self, id: Id) -> Option<&Connection> {
        if let Role::Connection(connection) = &self.sockets[id].role { Some(connection) } else { None }
    }

    /// Whether an urgent byte can be taken.
    pub fn has_urgent(&self, id: Id) -> bool {
        self.connection(id).is_some_and(Connection::has_urgent)
    }

    /// Whether the urgent byte is the next one in the stream.
    pub fn is_at_mark(&self, id: Id) -> bool {
        self.connection(id).is_some_and(|connection| connection.before_mark() == Some(0))
    }

    /// Makes the last byte that was written urgent.
    pub fn mark_urgent(&mut self, id: Id) {
        if let Role::Connection(connection) = &mut self.sockets[id].role {
            connection.urgent_end = connection.written;
        }
    }

    /// Takes the urgent byte, or with `peek` only returns it.
    pub fn take_urgent(&mut self, id: Id, peek: bool) -> Result<u8> {
        let socket = &mut self.sockets[id];
        let Role::Connection(connection) = &mut socket.role else { return Err(Error::Invalid) };
        let mark = connection.mark.filter(|mark| !mark.is_taken && !socket.options.urgent_inline);
        let mark = mark.ok_or(Error::Invalid)?;
        let (before, mut byte) = (connection.before_mark().unwrap_or(0), [0]);
        if !connection.has_urgent() {
            return Err(Error::WouldBlock);
        }
        connection.receiver.unread.copy(before, &mut byte);
        connection.mark = Some(Mark { is_taken: !peek, ..mark });
        Ok(byte[0])
    }
}
