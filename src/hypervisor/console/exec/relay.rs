//! The messages that wait on a live host, for the guest and for its clients. It does no I/O. Any of them may be
//! dropped together with their client's connection, because both ends send them again on the next one.

use std::collections::{BTreeMap, VecDeque};

use lockstep_abi::exec::{Header, WINDOW};
use lockstep_machine::machine::interface::ConsoleInput;

/// No further message for the guest is accepted while this many bytes wait.
const INPUT_MAX: usize = WINDOW;
/// A client for which more bytes wait loses its connection. A guest that keeps its window sends fewer.
const OUTPUT_MAX: usize = 4 * WINDOW;

/// The newest connection of a session.
#[derive(Debug)]
struct Route {
    /// The number of the client's search that opened it.
    search: u64,
    /// Messages of the guest, each with its log entry.
    output: VecDeque<(u64, Vec<u8>)>,
    output_bytes: usize,
}

/// The waiting messages of one machine.
#[derive(Debug, Default)]
pub struct Relay {
    input: VecDeque<Vec<u8>>,
    input_bytes: usize,
    routes: BTreeMap<u64, Route>,
}

impl Relay {
    /// A client has connected. False: it has done so in this search or a later one already.
    pub fn attach(&mut self, session: u64, search: u64) -> bool {
        let is_newest = self.routes.get(&session).is_none_or(|route| route.search < search);
        if is_newest {
            self.routes.insert(session, Route { search, output: VecDeque::new(), output_bytes: 0 });
        }
        is_newest
    }

    /// Whether the connection of this search is the session's newest.
    pub fn is_attached(&self, session: u64, search: u64) -> bool {
        self.routes.get(&session).is_some_and(|route| route.search == search)
    }

    /// The connection was closed.
    pub fn detach(&mut self, session: u64, search: u64) {
        if self.is_attached(session, search) {
            self.routes.remove(&session);
        }
    }

    /// Queues a client's message. False: there is no room for it now.
    pub fn offer(&mut self, message: &[u8]) -> bool {
        let has_room = self.input_bytes < INPUT_MAX;
        if has_room {
            self.input_bytes += message.len();
            self.input.push_back(message.to_vec());
        }
        has_room
    }

    /// The next input for a guest with this much room. It has only whole messages, so a failover cuts none.
    pub fn take(&mut self, room: usize) -> Option<ConsoleInput> {
        let (room, mut bytes) = (room.min(ConsoleInput::STREAM_MAX), Vec::new());
        while let Some(message) = self.input.pop_front_if(|message| bytes.len() + message.len() <= room) {
            bytes.extend_from_slice(&message);
        }
        self.input_bytes -= bytes.len();
        (!bytes.is_empty()).then_some(ConsoleInput { session: ConsoleInput::EXEC, offset: 0, bytes })
    }

    /// The guest has sent these messages in log entry `entry`.
    pub fn sent(&mut self, entry: u64, mut messages: &[u8]) {
        while let Some((header, message)) = Header::split_off(&mut messages) {
            let Some(route) = self.routes.get_mut(&header.session) else { continue };
            route.output_bytes += message.len();
            route.output.push_back((entry, message.to_vec()));
            if route.output_bytes > OUTPUT_MAX {
                self.routes.remove(&header.session);
            }
        }
    }

    /// The session's next message, if the output of its entry `may_leave`.
    pub fn next(&mut self, session: u64, may_leave: impl Fn(u64) -> bool) -> Option<Vec<u8>> {
        let route = self.routes.get_mut(&session)?;
        let (_, message) = route.output.pop_front_if(|(entry, _)| may_leave(*entry))?;
        route.output_bytes -= message.len();
        Some(message)
    }

    /// Whether a message waits for any client.
    pub fn has_output(&self) -> bool {
        self.routes.values().any(|route| !route.output.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use lockstep_abi::exec::{Kind, PAYLOAD_MAX};

    use super::*;

    fn message(session: u64, length: usize) -> Vec<u8> {
        let header = Header { session, number: 0, acknowledged: 0, kind: Kind::Output, length };
        [&header.to_bytes()[..], &vec![7; length]].concat()
    }

    #[test]
    fn what_waits_is_whole_bounded_and_released() {
        let (mut relay, large) = (Relay::default(), message(1, PAYLOAD_MAX));
        assert_eq!((0..99).filter(|_| relay.offer(&large)).count(), INPUT_MAX.div_ceil(large.len()));
        assert_eq!(relay.take(large.len() - 1), None);
        assert_eq!(relay.take(usize::MAX).unwrap().bytes, large);

        assert!(relay.attach(1, 2) && !relay.attach(1, 1));
        relay.sent(5, &[message(9, 1), message(1, 2), vec![0xff; 40]].concat());
        assert_eq!(relay.next(1, |entry| entry < 5), None);
        assert_eq!((relay.next(1, |entry| entry < 6), relay.has_output()), (Some(message(1, 2)), false));
        (0..99).for_each(|entry| relay.sent(entry, &large));
        assert!(!relay.is_attached(1, 2) && !relay.has_output());
    }
}
