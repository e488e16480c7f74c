//! What programs do with connections.

use super::Tuple;
use super::connection::State;
use crate::ports::candidates;
use crate::socket::{Owner, Role};
use crate::{Device, Endpoint, Error, Hop, Id, Protocol, Result, Stack};

impl Stack {
    pub(crate) fn connect_stream(&mut self, id: Id, to: Endpoint) -> Result {
        let socket = &mut self.sockets[id];
        match &mut socket.role {
            Role::Idle => {}
            Role::Connection(connection) if connection.connecting => {
                if connection.state.is_opening() {
                    return Err(Error::Already);
                }
                connection.connecting = false;
                if connection.acked > 0 {
                    return Ok(());
                }
                let error = socket.error.take().unwrap_or(Error::Aborted);
                self.disconnect(id);
                return Err(error);
            }
            _ => return Err(Error::IsConnected),
        }
        let remote = Endpoint { ip: socket.destination(to.ip)?, ..to };
        let (mut local, device) = (socket.local, socket.options.device);
        let route = self.ip.route(remote.ip)?;
        match route.hop {
            Hop::Loopback => {}
            Hop::Neighbour(_) if local.ip.is_loopback() => return Err(Error::Invalid),
            Hop::Neighbour(_) if device != Some(Device::Loopback) => {}
            _ => return Err(Error::NetworkUnreachable),
        }
        if local.ip.is_unspecified() {
            local.ip = route.source;
        } else if !self.ip.is_own(local.ip) {
            return Err(Error::NetworkUnreachable);
        }
        local.ip = self.ip.source_for(local.ip, &route);
        if local.port == 0 {
            let mut ports = candidates(self.ip.secret.random(), false);
            let free = ports.find(|&port| {
                let local = Endpoint { port, ..local };
                local != remote && self.ports.at(Protocol::Tcp, port).is_empty() && self.claim(local, remote)
            });
            local.port = free.ok_or(Error::AddressNotAvailable)?;
        } else if !self.claim(local, remote) {
            return Err(Error::AddressNotAvailable);
        }
        let socket = &mut self.sockets[id];
        (socket.local, socket.error) = (local, None);
        self.begin_connection(id, remote, &route, None);
        self.ip.statistics.tcp.active_opens += 1;
        self.parts(id).0.connecting = true;
        self.settle(id);
        Err(Error::InProgress)
    }

    /// Whether a new connection may have these ends. One in TIME-WAIT yields if no old segment can be mistaken: within
    /// the machine there is none, and timestamps tell them apart.
    fn claim(&mut self, local: Endpoint, remote: Endpoint) -> bool {
        let Some(&id) = self.connections.get(&Tuple::new(local, remote)) else { return true };
        let (old, context) = self.parts(id);
        let harmless = old.device == Device::Loopback || old.timestamps && context.now - old.heard_ns > crate::SECOND;
        let yields = old.state == State::TimeWait && harmless;
        if yields {
            old.end();
            self.settle(id);
        }
        yields
    }

    /// Resets a TCP socket's connections, so that it can listen or connect again.
    pub(crate) fn make_idle(&mut self, id: Id) {
        if let Role::Connection(connection) = &self.sockets[id].role {
            let failed = !connection.state.is_over();
            self.abort(id);
            self.sockets[id].error.take_if(|_| !failed);
        }
        self.stop_listening(id);
        self.charge(id);
    }

    pub(crate) fn close_connection(&mut self, id: Id) {
        self.sockets[id].owner = Owner::Nobody;
        let (connection, context) = self.parts(id);
        // The peer must learn that some of its data were never read.
        if connection.unread() > 0 || context.options.reset_on_close || connection.state == State::SynSent {
            return self.abort(id);
        }
        connection.finish();
        connection.heard_ns = context.now;
        self.settle(id);
    }

    pub(crate) fn shut_connection(&mut self, id: Id, receiving: bool, sending: bool) -> Result {
        let (connection, _) = self.parts(id);
        match connection.state {
            State::SynSent => self.disconnect(id),
            State::TimeWait | State::Closed => return Err(Error::NotConnected),
            _ => {
                connection.read_closed |= receiving;
                if sending {
                    connection.finish();
                }
                self.settle(id);
            }
        }
        Ok(())
    }

    /// Follows a change of a socket's options.
    pub(crate) fn apply_options(&mut self, id: Id) {
        if let Role::Connection(_) = self.sockets[id].role {
            let (connection, context) = self.parts(id);
            if !connection.state.is_opening() {
                connection.offer_room(context);
            }
            connection.news |= connection.starved || connection.unread() > 0;
            self.settle(id);
        }
    }

    /// Sends an acknowledgement now if one is being delayed.
    pub fn acknowledge(&mut self, id: Id) {
        if let Role::Connection(connection) = &mut self.sockets[id].role
            && connection.ack_due != crate::NEVER
        {
            connection.acknowledge_now();
            self.settle(id);
        }
    }

    /// The path to the peer was interrupted, and works again: repeats at once whatever may have been lost.
    pub fn resume(&mut self, id: Id) {
        if let Some(Role::Connection(connection)) = self.sockets.get_mut(id).map(|socket| &mut socket.role)
            && !connection.state.is_over()
        {
            let (connection, context) = self.parts(id);
            connection.resume(context);
            self.settle(id);
        }
    }

    /// Sends some of the bytes, and returns how many. With `more`, a segment that is not full waits for the next call.
    pub fn send(&mut self, id: Id, bytes: &[u8], more: bool) -> Result<usize> {
        let socket = &mut self.sockets[id];
        socket.error.take().map_or(Ok(()), Err)?;
        let Role::Connection(_) = socket.role else { return Err(Error::BrokenPipe) };
        let (connection, context) = self.parts(id);
        if connection.write_closed || connection.state.is_over() {
            return Err(Error::BrokenPipe);
        }
        let room = connection.send_room(context.options, context.short).saturating_sub(connection.queue.len());
        let held = connection.state.is_opening() || connection.unsent() >= context.options.unsent_low_water as usize;
        let count = connection.queue.push(&bytes[..if held { 0 } else { room.min(bytes.len()) }]);
        connection.starved |= count < bytes.len();
        if count == 0 && (!bytes.is_empty() || connection.state.is_opening()) {
            // If the heap is full and nothing is in flight, no event would end a wait.
            return Err(if held || !connection.queue.is_empty() { Error::WouldBlock } else { Error::NoMemory });
        }
        connection.written += count as u64;
        connection.more = more;
        self.settle(id);
        Ok(count)
    }

    /// Copies received bytes from `offset` on, without removing them. Returns 0 at the end of the stream.
    pub fn peek(&mut self, id: Id, offset: usize, to: &mut [u8]) -> Result<usize> {
        let socket = &mut self.sockets[id];
        let Role::Connection(connection) = &socket.role else {
            return Err(socket.error.take().unwrap_or(Error::NotConnected));
        };
        let skipped = connection.skipped(socket.options.urgent_inline);
        if connection.unread() > skipped + offset || to.is_empty() {
            // A read ends before an urgent byte.
            let before_mark = connection.before_mark().filter(|&bytes| bytes > 0);
            let most = before_mark.map_or(to.len(), |bytes| bytes.saturating_sub(offset).min(to.len()));
            return Ok(connection.receiver.unread.copy(skipped + offset, &mut to[..most]));
        }
        if connection.receiver.has_ended() {
            return Ok(0);
        }
        socket.error.take_if(|_| offset == 0).map_or(Ok(()), Err)?;
        if connection.read_closed || connection.state.is_over() { Ok(0) } else { Err(Error::WouldBlock) }
    }

    /// Copies and removes received bytes. Returns 0 at the end of the stream.
    pub fn read(&mut self, id: Id, to: &mut [u8]) -> Result<usize> {
        self.peek(id, 0, to).inspect(|count| self.consume(id, *count))
    }

    /// Removes bytes that [`peek`](Self::peek) has just returned from the offset 0.
    pub fn consume(&mut self, id: Id, count: usize) {
        if count > 0 {
            let (connection, context) = self.parts(id);
            connection.consume(connection.skipped(context.options.urgent_inline) + count);
            connection.offer_room(context);
            if connection.owed.acks > 0 { self.settle(id) } else { self.charge(id) }
        }
    }

    /// Before the machine ends: stops a listener, or makes a FIN follow a connection's data.
    pub fn finish(&mut self, id: Id) {
        match self.sockets.get_mut(id).map(|socket| &mut socket.role) {
            Some(Role::Listener(_)) => self.stop_listening(id),
            Some(Role::Connection(connection)) => {
                connection.finish();
                self.settle(id);
            }
            _ => {}
        }
    }

    /// When the machine ends: resets a connection if some of its data have not reached their reader.
    pub fn give_up(&mut self, id: Id) {
        if let Some(Role::Connection(connection)) = self.sockets.get_mut(id).map(|socket| &mut socket.role)
            && (connection.state.is_closing() || connection.state.is_opening() || connection.unread() > 0)
        {
            self.abort(id);
        }
    }
}
