//! Sockets and the network. This file has the network card and the TCP/IP stack. It also puts the processor to sleep,
//! because all events end the same sleep.

pub mod address;
pub mod datagram;
pub mod interfaces;
pub mod local;
pub mod names;
mod shutdown;
pub mod socket;

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec;
use alloc::vec::Vec;
use core::net::IpAddr;

use lockstep_net::Net;
use lockstep_runtime::single::Single;
use lockstep_runtime::{Args, gate, pv, report, time};
use smoltcp::iface::{SocketHandle, SocketSet};
use smoltcp::socket::{tcp, udp};
use smoltcp::wire::{IpAddress, IpCidr, IpEndpoint};

use crate::errno::{Answer, EADDRNOTAVAIL, ENETUNREACH, ENOBUFS};
use crate::net::socket::Socket;

pub use shutdown::shut_down;

/// Bytes of a TCP connection's buffer, in each direction.
const BUFFER: usize = 64 << 10;
/// Maximum number of connections at a port that the program has not accepted yet.
const MOST_WAITING: usize = 128;
/// Number of listening sockets at a port. Each of them takes one connection.
const LISTENING: usize = 4;

/// How long a closed connection is kept if the peer does not respond.
const ORPHAN_NS: u64 = 60_000_000_000;

/// How long the datagrams of a closed socket wait for their neighbour's hardware address, as on Linux.
const NEIGHBOUR_NS: u64 = 3_000_000_000;

/// The address families that a socket accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Families {
    pub v4: bool,
    pub v6: bool,
}

impl Families {
    /// Whether it accepts this connection.
    fn take(self, socket: &tcp::Socket) -> bool {
        match socket.remote_endpoint().map(|remote| remote.addr) {
            Some(IpAddress::Ipv4(_)) => self.v4,
            Some(IpAddress::Ipv6(_)) => self.v6,
            None => true,
        }
    }
}

/// A port on which programs listen. It has one listening socket, or one for each family.
struct Listener {
    families: Families,
    backlog: usize,
    /// Stack sockets that listen, connect or wait to be accepted.
    handles: Vec<SocketHandle>,
}

impl Listener {
    /// Keeps enough sockets listening, unless too many connections wait. Removes connections that their clients have
    /// closed, and resets those of a family for which no program listens.
    fn replenish(&mut self, sockets: &mut SocketSet<'static>, port: u16) {
        self.handles.retain(|&handle| {
            let socket = sockets.get_mut::<tcp::Socket>(handle);
            if !self.families.take(socket) && socket.state() != tcp::State::Closed {
                socket.abort();
            }
            let goes_on = socket.state() != tcp::State::Closed || must_reset(socket);
            if !goes_on {
                sockets.remove(handle);
            }
            goes_on
        });
        let state = |handle: &SocketHandle| sockets.get::<tcp::Socket>(*handle).state();
        let listening = self.handles.iter().filter(|handle| state(handle) == tcp::State::Listen).count();
        let room = self.backlog.clamp(1, MOST_WAITING).saturating_sub(self.handles.len() - listening);
        for _ in listening..LISTENING.min(room) {
            let mut socket = stream();
            if socket.listen(port).is_ok() {
                self.handles.push(sockets.add(socket));
            }
        }
    }
}

/// A connection that its program has closed. The stack keeps it until the peer has received everything.
struct Orphan {
    handle: SocketHandle,
    /// Unacknowledged bytes at the last check.
    left: usize,
    /// When the peer last acknowledged data.
    since_ns: u64,
}

impl Orphan {
    /// Whether the connection must still be kept.
    fn goes_on(&mut self, socket: &mut tcp::Socket) -> bool {
        if socket.recv_queue() > 0 {
            // Nothing reads any more, so a peer that still sends gets a reset.
            socket.abort();
        }
        let now = time::coarse_clock_ns();
        if core::mem::replace(&mut self.left, socket.send_queue()) != self.left {
            self.since_ns = now;
        }
        let over = socket.state() == tcp::State::Closed && !must_reset(socket);
        !over && now - self.since_ns < ORPHAN_NS
    }
}

/// Whether a reset must still be sent to the peer.
fn must_reset(socket: &tcp::Socket) -> bool {
    socket.state() == tcp::State::Closed && socket.remote_endpoint().is_some()
}

struct Network {
    net: Net,
    /// Sockets that use the stack.
    sockets: Vec<Weak<Socket>>,
    listeners: BTreeMap<u16, Listener>,
    orphans: Vec<Orphan>,
    /// UDP sockets that were closed before all their datagrams had left, and when that was.
    closed_senders: Vec<(SocketHandle, u64)>,
    /// Whether there are new packets in the card's queues that the card was not notified of.
    unseen: bool,
}

impl Network {
    /// Processes received packets, and sends pending ones. Returns false if there were none.
    fn turn(&mut self) -> bool {
        let Network { net, listeners, .. } = self;
        // The next packet may open another connection, which needs a listening socket.
        let changed = net.turn(|sockets| {
            listeners.iter_mut().for_each(|(port, listener)| listener.replenish(sockets, *port));
            true
        });
        self.unseen |= changed;
        self.remove_closed_senders(|socket| socket.send_queue() == 0);
        changed
    }

    /// Removes the closed UDP sockets that are `done`, or have waited too long.
    fn remove_closed_senders(&mut self, done: impl Fn(&udp::Socket) -> bool) {
        let sockets = self.net.sockets();
        self.closed_senders.retain(|&(handle, since_ns)| {
            let stays = !done(sockets.get(handle)) && time::coarse_clock_ns() - since_ns < NEIGHBOUR_NS;
            if !stays {
                sockets.remove(handle);
            }
            stays
        });
    }
}

static NETWORK: Single<Option<Network>> = Single::new(None);

/// Starts the network, if the machine has a card.
pub fn init(args: &Args) {
    if args.setting("ip").is_none() && args.setting("net").is_none() {
        return;
    }
    match Net::up(args) {
        Ok(net) => {
            *NETWORK.borrow_mut() = Some(Network {
                net,
                sockets: Vec::new(),
                listeners: BTreeMap::new(),
                orphans: Vec::new(),
                closed_senders: Vec::new(),
                unseen: false,
            });
        }
        Err(error) => report!("linux: no network: {error}"),
    }
}

/// Calls `with` if there is a network.
fn with<T>(with: impl FnOnce(&mut Network) -> T) -> Answer<T> {
    NETWORK.borrow_mut().as_mut().map(with).ok_or(ENETUNREACH)
}

/// Whether this is an address of the machine.
pub fn has_address(ip: IpAddr) -> bool {
    with(|network| network.net.card().1.iter().any(|own| own.address() == ip.into())).unwrap_or(false)
}

/// The card's hardware address, and the machine's IP addresses with their prefix lengths.
pub fn card() -> Option<([u8; 6], Vec<IpCidr>)> {
    with(|network| {
        let (hardware, addresses) = network.net.card();
        (hardware, addresses.to_vec())
    })
    .ok()
}

/// The source address of packets to `remote`.
pub fn source(remote: IpAddr) -> Answer<IpAddr> {
    with(|network| network.net.source(remote))?.ok_or(ENETUNREACH)
}

/// A TCP socket of the stack.
fn stream() -> tcp::Socket<'static> {
    let buffer = || tcp::SocketBuffer::new(vec![0; BUFFER]);
    let mut socket = tcp::Socket::new(buffer(), buffer());
    // Programs write whole responses, and clients wait for them.
    socket.set_nagle_enabled(false);
    socket
}

/// Processes received packets, sends pending ones, and wakes the sockets that have changed.
pub fn poll() {
    let Ok((mut sockets, senders)) = with(|network| {
        if !network.turn() {
            return (Vec::new(), Vec::new());
        }
        let senders = network.net.senders().to_vec();
        let sockets = network.net.sockets();
        let mut resets = false;
        network.orphans.retain_mut(|orphan| {
            let socket = sockets.get_mut(orphan.handle);
            let goes_on = orphan.goes_on(socket);
            resets |= must_reset(socket);
            if !goes_on {
                sockets.remove(orphan.handle);
            }
            goes_on
        });
        if resets {
            network.turn();
        }
        network.sockets.retain(|socket| socket.strong_count() > 0);
        (network.sockets.iter().filter_map(Weak::upgrade).collect(), senders)
    }) else {
        return;
    };
    sockets.retain(|socket: &Rc<Socket>| socket.has_changed());
    // Wake the sockets in the order in which their packets came, so that programs handle requests in this order, too.
    sockets.sort_by_cached_key(|socket| senders.iter().position(|&sender| socket.is_connected_to(sender)));
    sockets.iter().for_each(|socket| socket.wake());
}

/// Called before a thread continues. Notifies the card of new packets, so that they are sent now and not only when the
/// processor sleeps.
pub fn before_run() {
    let _ = with(|network| {
        if core::mem::take(&mut network.unseen) {
            network.net.sync();
        }
    });
}

/// Sleeps until an event. Returns at once if there was one since the number of interrupts was `seen`.
pub fn sleep(seen: u64) {
    let slept = with(|network| {
        network.unseen = false;
        network.net.sleep(seen);
    });
    if slept.is_ok() {
        return;
    }
    if pv::present() { gate::wait(seen) } else { gate::idle(seen) }
}

/// Checks this socket for changes whenever packets arrive.
pub fn watch(socket: &Rc<Socket>) {
    let _ = with(|network| network.sockets.push(Rc::downgrade(socket)));
}

/// Accepts connections at a port. At most `backlog` of them wait for [`accept`].
pub fn listen(port: u16, families: Families, backlog: usize) {
    let _ = with(|network| {
        let nobody = Listener { families, backlog, handles: Vec::new() };
        let listener = network.listeners.entry(port).or_insert(nobody);
        listener.backlog = backlog;
        listener.families.v4 |= families.v4;
        listener.families.v6 |= families.v6;
        listener.replenish(network.net.sockets(), port);
    });
}

/// Stops accepting connections at a port. Closes those that the program has not accepted.
pub fn stop_listening(port: u16, families: Families) {
    let handles = with(|network| {
        let sockets = network.net.sockets();
        let Some(listener) = network.listeners.get_mut(&port) else { return Vec::new() };
        listener.families.v4 &= !families.v4;
        listener.families.v6 &= !families.v6;
        if listener.families == Families::default() {
            return network.listeners.remove(&port).map(|listener| listener.handles).unwrap_or_default();
        }
        listener.replenish(sockets, port);
        Vec::new()
    });
    handles.unwrap_or_default().into_iter().for_each(|handle| close(handle, true));
}

/// Number of connections that wait for [`accept`].
pub fn waiting(port: u16, families: Families) -> usize {
    with(|network| {
        let sockets = network.net.sockets();
        let Some(listener) = network.listeners.get(&port) else { return 0 };
        listener.handles.iter().filter(|handle| is_connected(sockets.get(**handle), families)).count()
    })
    .unwrap_or(0)
}

/// Takes the first connection that waits.
pub fn accept(port: u16, families: Families) -> Option<SocketHandle> {
    with(|network| {
        let sockets = network.net.sockets();
        let listener = network.listeners.get_mut(&port)?;
        let place = listener.handles.iter().position(|handle| is_connected(sockets.get(*handle), families))?;
        let handle = listener.handles.remove(place);
        listener.replenish(sockets, port);
        Some(handle)
    })
    .ok()
    .flatten()
}

/// Whether a listening socket has a connection of one of these families.
fn is_connected(socket: &tcp::Socket, families: Families) -> bool {
    let open = !matches!(socket.state(), tcp::State::Listen | tcp::State::SynReceived | tcp::State::Closed);
    open && families.take(socket)
}

/// Starts a connection.
pub fn connect(remote: IpEndpoint, port: u16) -> Answer<SocketHandle> {
    with(|network| {
        let handle = network.net.sockets().add(stream());
        match network.net.connect(handle, remote, port) {
            true => Ok(handle),
            false => {
                network.net.sockets().remove(handle);
                Err(EADDRNOTAVAIL)
            }
        }
    })?
}

/// Creates a UDP socket at a port.
pub fn datagrams(port: u16) -> Answer<SocketHandle> {
    with(|network| {
        // A closed socket would take the new one's datagrams.
        network.remove_closed_senders(|socket| socket.endpoint().port == port);
        let buffer = || udp::PacketBuffer::new(vec![udp::PacketMetadata::EMPTY; 64], vec![0; BUFFER]);
        let mut socket = udp::Socket::new(buffer(), buffer());
        socket.bind(port).map_err(|_| ENOBUFS)?;
        Ok(network.net.sockets().add(socket))
    })?
}

/// Calls `act` with a TCP socket of the stack.
pub fn tcp<T>(handle: SocketHandle, act: impl FnOnce(&mut tcp::Socket<'static>) -> T) -> T {
    with(|network| act(network.net.sockets().get_mut(handle))).expect("a socket has a network")
}

/// Calls `act` with a UDP socket of the stack.
pub fn udp<T>(handle: SocketHandle, act: impl FnOnce(&mut udp::Socket<'static>) -> T) -> T {
    with(|network| act(network.net.sockets().get_mut(handle))).expect("a socket has a network")
}

/// Closes a TCP socket for its program. With `reset`, unsent data are dropped.
pub fn close(handle: SocketHandle, reset: bool) {
    let _ = with(|network| {
        let socket = network.net.sockets().get_mut::<tcp::Socket>(handle);
        if reset {
            socket.abort()
        } else {
            socket.close()
        }
        network.orphans.push(Orphan { handle, left: socket.send_queue(), since_ns: time::coarse_clock_ns() });
    });
}

/// Removes a UDP socket, as soon as its datagrams have left.
pub fn remove(handle: SocketHandle) {
    let _ = with(|network| {
        network.closed_senders.push((handle, time::coarse_clock_ns()));
        network.remove_closed_senders(|socket| socket.send_queue() == 0);
    });
}
