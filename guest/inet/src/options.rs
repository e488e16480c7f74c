//! What a program can choose for a socket. The defaults are those of Linux.

use core::net::IpAddr;

use crate::Device;

/// How a connection finds its congestion window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// RFC 9438.
    Cubic,
    /// RFC 5681.
    Reno,
}

/// What happens to a datagram that is too long for its path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fragmenting {
    /// This machine and routers may split it.
    Anywhere,
    /// Only this machine may split it. Routers report the path's MTU instead.
    Here,
    /// It is refused.
    Never,
    /// It is refused only if it is too long for the first link.
    Probe,
}

/// The options of a socket. An accepted connection begins with those of its listener.
#[derive(Clone, Debug)]
pub struct Options {
    /// The user who owns the socket. Only sockets of one user can share a port.
    pub user: u32,
    /// The service that owns it, whose ports can be [held](crate::Stack::hold_ports). 0: none.
    pub service: u32,
    /// Others with this option may bind the address too, unless one of them listens.
    pub reuse_address: bool,
    /// Others with this option may bind the address too. Each peer reaches one of them.
    pub reuse_port: bool,
    /// May bind an address that the machine does not have.
    pub free_bind: bool,
    /// `bind` leaves the choice of a free port to `connect`, which can use it for other peers too.
    pub bind_no_port: bool,
    /// An IPv6 socket does not serve IPv4.
    pub v6_only: bool,
    /// The only device that it uses.
    pub device: Option<Device>,
    /// The most bytes that wait to be acknowledged. `None`: follows the congestion window.
    pub send_buffer: Option<u32>,
    /// The most bytes that wait to be read. `None`: grows while the reader keeps up.
    pub receive_buffer: Option<u32>,
    /// The hop limit of unicast packets.
    pub hop_limit: u8,
    /// The type of service, or traffic class.
    pub class: u8,

    /// A connection is readable with this many bytes.
    pub receive_low_water: u32,
    /// A connection is writable with fewer unsent bytes than this.
    pub unsent_low_water: u32,
    /// Sends only full segments, for up to 200 ms.
    pub cork: bool,
    /// An urgent byte is read with the others.
    pub urgent_inline: bool,
    /// Closing resets the connection.
    pub reset_on_close: bool,
    /// Probes a silent peer.
    pub keep_alive: bool,
    /// Seconds of silence before the first probe.
    pub keep_idle_s: u16,
    /// Seconds between probes.
    pub keep_interval_s: u16,
    /// Unanswered probes that end the connection.
    pub keep_count: u8,
    /// Repetitions of a SYN.
    pub syn_retries: u8,
    /// If not 0, how long the peer may fail to answer, in place of the numbers of retries and probes.
    pub user_timeout_ms: u32,
    /// How long a closed connection waits for its peer's FIN.
    pub fin_timeout_s: u8,
    /// How long a connection without data is kept from `accept`.
    pub defer_accept_s: u8,
    /// The largest segment.
    pub max_segment: Option<u16>,
    /// The largest window that is offered.
    pub window_clamp: u32,
    /// The congestion control.
    pub algorithm: Algorithm,

    /// May send to broadcast addresses.
    pub broadcast: bool,
    /// Keeps a [`Rejection`](crate::Rejection) for each ICMP error, even without a peer.
    pub keep_rejections: bool,
    /// For datagrams that are too long.
    pub fragmenting: Fragmenting,
    /// The longest IPv6 packet, if that is less than its path allows.
    pub v6_mtu: Option<u16>,
    /// The hop limit of multicast packets.
    pub multicast_hop_limit: u8,
    /// Its multicast packets also reach this machine.
    pub multicast_loop: bool,
    /// Receives from the groups of all sockets, not only from its own.
    pub multicast_all: bool,
    /// The source address of its multicast packets, which selects their device.
    pub multicast_source: Option<IpAddr>,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            user: 0,
            service: 0,
            reuse_address: false,
            reuse_port: false,
            free_bind: false,
            bind_no_port: false,
            v6_only: false,
            device: None,
            send_buffer: None,
            receive_buffer: None,
            hop_limit: 64,
            class: 0,
            receive_low_water: 1,
            unsent_low_water: u32::MAX,
            cork: false,
            urgent_inline: false,
            reset_on_close: false,
            keep_alive: false,
            keep_idle_s: 7200,
            keep_interval_s: 75,
            keep_count: 9,
            syn_retries: 6,
            user_timeout_ms: 0,
            fin_timeout_s: 60,
            defer_accept_s: 0,
            max_segment: None,
            window_clamp: u32::MAX,
            algorithm: Algorithm::Cubic,
            broadcast: false,
            keep_rejections: false,
            fragmenting: Fragmenting::Here,
            v6_mtu: None,
            multicast_hop_limit: 1,
            multicast_loop: true,
            multicast_all: true,
            multicast_source: None,
        }
    }
}
