//! A TCP/IP stack whose only neighbour is the guest, with sockets on which tasks can wait.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use lockstep_inet::{Card, Endpoint, Envelope, Error, Id, Link, Offload, Protocol, Stack};
use lockstep_machine::machine::packets::{HEADER, Packets};
use lockstep_machine::os::clock::boot_clock_ns;
use lockstep_os::maxima::maximum;
use lockstep_transport::timer::Timer;
use tokio::sync::Notify;

use super::packet::{self, Ip, SWITCH_MAC};
use crate::net::port::lock;

/// The most bytes that all connections hold. Beyond it each gets a small buffer, and new ones are refused.
const MEMORY: usize = 256 << 20;
/// The most connections in TIME-WAIT. Only the newest are needed: a failover may lose their last acknowledgements.
const MAX_TIME_WAIT: usize = 1024;
/// The most timers that run, and the most connections that send, before other tasks have a turn.
const TURN: usize = 256;
/// Silence after which a connection is probed. The answers show a new backup which [flows](super::flows) exist.
pub const KEEP_IDLE_S: u16 = 60;
/// Time between unanswered probes. The guest may be paused, so it gets 255 of them.
const KEEP_INTERVAL_S: u16 = 5;

/// A stack that talks to the guest.
pub struct Peer {
    inner: Mutex<Inner>,
    has_output: Notify,
    timer: tokio::sync::Mutex<Timer>,
    pub guest: Ipv4Addr,
}

/// What a task can use while it has the peer's lock.
pub struct Inner {
    pub stack: Stack,
    /// For data on their way between two sockets, so that an idle connection needs no buffer.
    pub scratch: Box<[u8]>,
    /// The guest will send nothing more.
    pub has_ended: bool,
    wakers: BTreeMap<Id, Waker>,
    mtu: usize,
}

/// Collects what the stack sends.
struct Batch {
    packets: Packets,
    longest: usize,
    asks_for_guest: bool,
}

impl Link for Batch {
    fn has_room(&mut self) -> bool {
        self.packets.has_room(self.longest)
    }

    fn send(&mut self, length: usize, _: Offload, write: impl FnOnce(&mut [u8])) {
        self.packets.push_with(|bytes| {
            let start = bytes.len();
            bytes.append(&mut vec![0; HEADER + length]);
            write(&mut bytes[start + HEADER..]);
            let packet = &bytes[start..];
            self.asks_for_guest |= packet::is_arp_request(packet);
            Ip::of(packet).is_some() || packet::is_arp(packet) && !packet::is_arp_request(packet)
        });
    }
}

fn endpoint(address: SocketAddrV4) -> Endpoint {
    Endpoint { ip: (*address.ip()).into(), port: address.port() }
}

impl Inner {
    /// Hands the stack a packet of the guest. Nothing on its way can have damaged it.
    pub fn receive(&mut self, packet: &[u8]) {
        self.stack.receive(&packet[HEADER..], true);
    }

    fn transmit(&mut self, guest: Ipv4Addr) -> Packets {
        let longest = (packet::IP_AT + self.mtu).min(Packets::MAX_PACKET);
        let mut batch = Batch { packets: Packets::new(), longest, asks_for_guest: false };
        for _ in 0..TURN {
            if !(self.stack.expire() | self.stack.loop_back() | self.stack.transmit(&mut batch)) {
                break;
            }
            if std::mem::take(&mut batch.asks_for_guest) {
                self.stack.receive(&packet::arp_reply(guest), true);
            }
        }
        batch.packets
    }
}

impl Peer {
    /// A stack with the address `own`, for a guest whose card has this MTU.
    pub fn new(own: Ipv4Addr, guest: Ipv4Addr, mtu: u16) -> io::Result<Arc<Self>> {
        let mut key = [0; 16];
        #[allow(clippy::disallowed_methods, reason = "the guest gets these numbers through its log")]
        getrandom::fill(&mut key)?;
        let mtu = mtu.into();
        let mut stack =
            Stack::new(Some(Card { hardware: SWITCH_MAC, mtu, checksums: true, segments: false }), MEMORY, &key);
        stack.configure(own, 32, Some(guest));
        stack.limit_time_wait(maximum(MAX_TIME_WAIT, 16));
        let inner = Inner { stack, scratch: vec![0; 64 << 10].into(), has_ended: false, wakers: BTreeMap::new(), mtu };
        Ok(Arc::new(Peer { inner: Mutex::new(inner), has_output: Notify::new(), timer: Default::default(), guest }))
    }

    /// Uses the stack, and then wakes the tasks that this concerns.
    pub fn with<T>(&self, action: impl FnOnce(&mut Inner) -> T) -> T {
        let inner = &mut *lock(&self.inner);
        inner.stack.advance(boot_clock_ns());
        let result = action(inner);
        while let Some(id) = inner.stack.next_changed() {
            inner.wakers.remove(&id).into_iter().for_each(Waker::wake);
        }
        if inner.stack.has_output() {
            self.has_output.notify_one();
        }
        result
    }

    /// Waits for packets for the guest. The stack's timers run only during this call. Cancellation safe.
    pub async fn output(&self) -> Packets {
        loop {
            let (packets, deadline, has_more) =
                self.with(|inner| (inner.transmit(self.guest), inner.stack.deadline(), inner.stack.has_output()));
            if !packets.is_empty() {
                return packets;
            }
            if has_more || deadline.is_some_and(|deadline| deadline <= boot_clock_ns()) {
                tokio::task::yield_now().await;
                continue;
            }
            tokio::select! {
                biased;
                () = self.has_output.notified() => {}
                () = async { self.timer.lock().await.by(deadline.unwrap_or_default()).await }, if deadline.is_some() => {}
            }
        }
    }

    /// Repeats what the guest may have missed. Connections with data go first.
    pub fn resume(&self) {
        self.with(|Inner { stack, .. }| {
            let has_data = |&id: &Id| stack.summary(id).is_some_and(|socket| socket.unacknowledged > 0);
            let (busy, idle): (Vec<Id>, Vec<Id>) = stack.ids().partition(has_data);
            busy.into_iter().chain(idle).for_each(|id| stack.resume(id));
        });
    }

    /// The guest will send nothing more. Tasks pass on what it has sent, and end.
    pub fn end(&self) {
        self.with(|inner| {
            inner.has_ended = true;
            std::mem::take(&mut inner.wakers).into_values().for_each(Waker::wake);
        });
    }

    /// A socket that is connected, or connecting, to a port of the guest. `from`: its own address, if it stands in for
    /// another machine.
    pub fn connect(self: &Arc<Self>, protocol: Protocol, from: Option<SocketAddrV4>, port: u16) -> Option<Socket> {
        self.open(protocol, from, port, None)
    }

    /// The same for this client, which it names to the guest. A loopback address would pass for the guest's own.
    pub fn connect_for(self: &Arc<Self>, protocol: Protocol, client: SocketAddr, port: u16) -> Option<Socket> {
        let client = Endpoint { ip: client.ip().to_canonical(), port: client.port() };
        self.open(protocol, None, port, Some(client).filter(|client| !client.ip.is_loopback()))
    }

    /// A socket that gets the guest's ICMP messages to any address, each behind its IP header.
    pub fn open_icmp(self: &Arc<Self>) -> Option<Socket> {
        let id = self.with(|inner| inner.stack.open(Protocol::Raw(packet::ICMP), false)).ok()?;
        Some(Socket { id, peer: self.clone() })
    }

    fn open(
        self: &Arc<Self>,
        protocol: Protocol,
        from: Option<SocketAddrV4>,
        port: u16,
        origin: Option<Endpoint>,
    ) -> Option<Socket> {
        let socket = Socket { id: self.with(|inner| inner.stack.open(protocol, false)).ok()?, peer: self.clone() };
        let connected = self.with(|Inner { stack, .. }| {
            stack.set_options(socket.id, |options| {
                (options.reuse_address, options.reset_on_close, options.keep_alive) = (true, true, true);
                (options.keep_idle_s, options.keep_interval_s) = (KEEP_IDLE_S, KEEP_INTERVAL_S);
                options.keep_count = u8::MAX;
            });
            from.map_or(Ok(()), |from| stack.bind(socket.id, endpoint(from)))?;
            let connected = stack.connect(socket.id, endpoint(SocketAddrV4::new(self.guest, port)));
            origin.into_iter().for_each(|origin| stack.set_origin(socket.id, origin));
            connected
        });
        matches!(connected, Ok(()) | Err(Error::InProgress)).then_some(socket)
    }
}

/// A socket of a [`Peer`], for one task. Dropping it resets its connection.
pub struct Socket {
    peer: Arc<Peer>,
    id: Id,
}

impl Socket {
    /// Tries `action`. If that is pending, the task is woken when the socket has changed.
    pub fn poll<T>(
        &self,
        context: &mut Context<'_>,
        action: impl FnOnce(&mut Inner, Id, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        self.peer.with(|inner| {
            let result = action(inner, self.id, context);
            if result.is_pending() {
                inner.wakers.insert(self.id, context.waker().clone());
            }
            result
        })
    }

    /// Makes a call that does not wait.
    pub fn with<T>(&self, action: impl FnOnce(&mut Stack, Id) -> T) -> T {
        self.peer.with(|inner| action(&mut inner.stack, self.id))
    }

    /// Closes it in order: the guest still gets what was sent. After the peer's [end](Peer::end), that may be only a
    /// part of the stream, so the reset stays.
    pub fn close(self) {
        self.peer.with(|Inner { stack, has_ended, .. }| {
            stack.set_options(self.id, |options| options.reset_on_close = *has_ended)
        });
    }

    /// Sends a datagram, or loses it.
    pub fn send_datagram(&self, bytes: &[u8]) {
        let _ = self.peer.with(|inner| inner.stack.send_datagram(self.id, bytes, &Envelope::default()));
    }

    /// Waits for a datagram. `None`: the guest's port is closed, or the guest has ended. Cancellation safe.
    pub async fn datagram(&self) -> Option<Vec<u8>> {
        poll_fn(|context| {
            self.poll(context, |inner, id, _| match inner.stack.receive_datagram(id, false) {
                Err(Error::WouldBlock) if !inner.has_ended => Poll::Pending,
                received => Poll::Ready(received.ok().flatten().map(|datagram| datagram.bytes)),
            })
        })
        .await
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        self.peer.with(|inner| {
            inner.wakers.remove(&self.id);
            inner.stack.close(self.id);
        });
    }
}
