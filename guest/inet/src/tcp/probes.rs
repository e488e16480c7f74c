//! Lets a proxy answer a keep-alive probe only when the far end has answered one of its own.

use super::dispatch::Incoming;
use super::segment::position;
use crate::socket::Role;
use crate::{Id, Stack};

#[doc(hidden)]
impl Stack {
    /// Whether the peer has sent a probe since the last call. From the first call on, probes wait for
    /// [`answer_probe`](Self::answer_probe), and the socket is reported as changed.
    pub fn take_probe(&mut self, id: Id) -> bool {
        self.sockets[id].is_probed.replace(false) == Some(true)
    }

    /// Sends the acknowledgement that a probe asks for.
    pub fn answer_probe(&mut self, id: Id) {
        if let Role::Connection(connection) = &mut self.sockets[id].role {
            connection.acknowledge_now();
            self.settle(id);
        }
    }

    /// Whether this segment is a probe that waits. With unread data, it may ask for the window instead.
    pub(super) fn defers_probe(&mut self, id: Id, Incoming { segment, data, .. }: &Incoming) -> bool {
        let socket = &mut self.sockets[id];
        let (Some(is_probed), Role::Connection(connection)) = (&mut socket.is_probed, &socket.role) else {
            return false;
        };
        let is_bare = data.is_empty() && segment.syn.is_none() && !segment.fin && !segment.reset;
        let next = connection.receiver.next;
        let waits = is_bare
            && connection.unread() == 0
            && position(segment.seq, connection.peer_first, next) == next as i64 - 1;
        if waits {
            *is_probed = true;
            self.report(id);
        }
        waits
    }
}
