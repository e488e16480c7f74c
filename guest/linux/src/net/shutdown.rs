//! Drains the network before the machine ends. On Linux the kernel outlives a program and delivers what it has sent.
//! Here the kernel ends with its program, so it does that first.

use lockstep_runtime::{ring0, safepoint, time};
use smoltcp::socket::{Socket, tcp};

use super::{Network, must_reset, with};

/// How long peers may take to acknowledge everything. That is enough for two retransmissions, and half of the time that
/// `lockstep stop` gives a guest.
const DRAIN_NS: u64 = 5_000_000_000;
/// How long the resets after that may take to leave.
const RESET_NS: u64 = 100_000_000;

/// Closes all connections, and waits until their peers have acknowledged all data and the end. No thread runs meanwhile
/// or afterwards.
pub fn shut_down() {
    let _ = with(|network| {
        for listener in core::mem::take(&mut network.listeners).into_values() {
            let sockets = network.net.sockets();
            listener.handles.into_iter().for_each(|handle| sockets.get_mut::<tcp::Socket>(handle).abort());
        }
        streams(network).for_each(tcp::Socket::close);
        wait_while(network, DRAIN_NS, |socket| match socket {
            Socket::Tcp(socket) => is_unacknowledged(socket),
            Socket::Udp(socket) => socket.send_queue() > 0,
            _ => false,
        });
        // These peers must learn that something was lost, and not wait for ever.
        streams(network).filter(|socket| is_unacknowledged(socket) || socket.can_recv()).for_each(tcp::Socket::abort);
        wait_while(network, RESET_NS, |socket| matches!(socket, Socket::Tcp(socket) if must_reset(socket)));
        network.net.sync();
    });
}

fn streams(network: &mut Network) -> impl Iterator<Item = &mut tcp::Socket<'static>> {
    network.net.sockets().iter_mut().filter_map(|(_, socket)| match socket {
        Socket::Tcp(socket) => Some(socket),
        _ => None,
    })
}

/// Whether the peer of a closed connection has not acknowledged its end, which follows all data.
fn is_unacknowledged(socket: &tcp::Socket) -> bool {
    matches!(socket.state(), tcp::State::FinWait1 | tcp::State::Closing | tcp::State::LastAck)
}

/// Sends and receives while a socket is `busy`, for at most `most_ns`.
fn wait_while(network: &mut Network, most_ns: u64, busy: impl Fn(&Socket) -> bool) {
    let began_ns = time::coarse_clock_ns();
    loop {
        safepoint();
        let seen = ring0::interrupts();
        network.turn();
        if !network.net.sockets().iter().any(|(_, socket)| busy(socket))
            || time::coarse_clock_ns() - began_ns >= most_ns
        {
            return;
        }
        network.net.sleep(seen);
    }
}
