//! The `--publish` option, with Docker's syntax, and the sockets that it opens.

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::str::FromStr;

use nix::errno::Errno;
use nix::sys::socket::{self, AddressFamily, Backlog, SockFlag, SockType, SockaddrStorage, setsockopt, sockopt};

/// The protocol of a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Protocol::Tcp { "tcp" } else { "udp" })
    }
}

/// `[[IP:][PORT]:]GUEST_PORT[/tcp|/udp]`, where each port may be a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ports {
    ip: Option<IpAddr>,
    /// `None`: not given. Port 0 stands for any free one.
    host: Option<RangeInclusive<u16>>,
    guest: RangeInclusive<u16>,
    protocol: Protocol,
}

/// What is wrong with a `--publish` option.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PortsError {
    /// Not a port or a range.
    #[error("`{0}` is neither a port from 1 to 65535 nor a range of them (like 8000-8009)")]
    Port(String),
    /// Not an IP address.
    #[error("`{0}` is not an IP address (like 127.0.0.1 or [::1])")]
    Ip(String),
    /// An unknown protocol.
    #[error("the protocol must be `tcp` or `udp`, not `{0}`")]
    Protocol(String),
    /// The ranges do not correspond.
    #[error("both ranges must have the same number of ports")]
    Lengths,
}

/// A port that cannot be opened.
#[derive(Debug, thiserror::Error)]
#[error("cannot open {address}/{protocol}: {}", match .errno {
    Errno::EADDRINUSE => "another program uses this port",
    Errno::EACCES => "only root may use this port; choose one from 1024 on",
    Errno::EADDRNOTAVAIL => "this machine does not have this address",
    other => other.desc(),
})]
pub struct OpenError {
    address: SocketAddr,
    protocol: Protocol,
    errno: Errno,
}

impl OpenError {
    /// The port, if it was wanted at all addresses, and another program has it at one of them.
    pub fn contested_port(&self) -> Option<u16> {
        (self.errno == Errno::EADDRINUSE && self.address.ip().is_unspecified()).then_some(self.address.port())
    }
}

fn range(text: &str) -> Result<RangeInclusive<u16>, PortsError> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    match (first.parse(), last.parse()) {
        (Ok(first @ 1..), Ok(last)) if first <= last => Ok(first..=last),
        _ => Err(PortsError::Port(text.into())),
    }
}

impl FromStr for Ports {
    type Err = PortsError;

    fn from_str(text: &str) -> Result<Self, PortsError> {
        let (text, protocol) = match text.split_once('/') {
            None => (text, Protocol::Tcp),
            Some((text, name)) if name.eq_ignore_ascii_case("tcp") => (text, Protocol::Tcp),
            Some((text, name)) if name.eq_ignore_ascii_case("udp") => (text, Protocol::Udp),
            Some((_, name)) => return Err(PortsError::Protocol(name.into())),
        };
        let mut parts = text.rsplitn(3, ':');
        let guest = range(parts.next().unwrap_or_default())?;
        let host =
            parts.next().map(|host| if matches!(host, "" | "0") { Ok(0..=0) } else { range(host) }).transpose()?;
        let ip = parts.next().filter(|ip| !ip.is_empty()).map(|ip| {
            let bare = ip.strip_prefix('[').and_then(|ip| ip.strip_suffix(']')).unwrap_or(ip);
            bare.parse().map_err(|_| PortsError::Ip(ip.into()))
        });
        if guest.len() > 1 && host.as_ref().is_some_and(|host| *host.start() != 0 && host.len() != guest.len()) {
            return Err(PortsError::Lengths);
        }
        Ok(Ports { ip: ip.transpose()?, host, guest, protocol })
    }
}

impl fmt::Display for Ports {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |ports: &RangeInclusive<u16>| match ports.len() {
            1 => ports.start().to_string(),
            _ => format!("{}-{}", ports.start(), ports.end()),
        };
        match self.ip {
            Some(IpAddr::V4(ip)) => write!(f, "{ip}:")?,
            Some(IpAddr::V6(ip)) => write!(f, "[{ip}]:")?,
            None => {}
        }
        self.host.iter().try_for_each(|host| write!(f, "{}:", text(host)))?;
        write!(f, "{}/{}", text(&self.guest), self.protocol)
    }
}

/// The addresses at which ports are opened that name none.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// All of this machine.
    Everywhere,
    /// Its loopback addresses.
    Loopback,
}

impl Ports {
    /// One port of the host that leads to one of the guest. Neither is 0.
    pub fn one(ip: Option<IpAddr>, host: u16, guest: u16, protocol: Protocol) -> Self {
        Ports { ip, host: Some(host..=host), guest: guest..=guest, protocol }
    }

    /// The address to which they are bound.
    pub fn ip(&self) -> Option<IpAddr> {
        self.ip
    }

    /// The same, bound to this address.
    pub fn at(&self, ip: IpAddr) -> Self {
        Ports { ip: Some(ip), ..self.clone() }
    }

    /// Each port, with that of the guest. In place of any free port, it has the guest's number.
    pub fn pairs(&self) -> impl Iterator<Item = (Protocol, u16, u16)> {
        let outer = self.host.clone().filter(|host| *host.start() != 0).unwrap_or(self.guest.clone());
        outer.zip(self.guest.clone()).map(|(outer, guest)| (self.protocol, outer, guest))
    }

    /// The same, with the guest's numbers if those of the host are not given.
    pub fn or_same_numbers(self) -> Self {
        if self.host.is_some() { self } else { self.with_same_numbers() }
    }

    /// The same, with the guest's numbers for the host.
    pub fn with_same_numbers(&self) -> Self {
        Ports { host: Some(self.guest.clone()), ..self.clone() }
    }

    /// Whether the host's ports are known before they are opened.
    pub fn is_fixed(&self) -> bool {
        self.host.as_ref().is_some_and(|host| *host.start() != 0 && host.len() == self.guest.len())
    }

    /// Whether both need the same port of a host.
    pub fn collides_with(&self, other: &Ports) -> bool {
        let (Some(mine), Some(theirs)) = (&self.host, &other.host) else { return false };
        let covers = |a: IpAddr, b: IpAddr| a == b || a.is_unspecified() && a.is_ipv4() == b.is_ipv4();
        let apart = self.ip.zip(other.ip).is_some_and(|(a, b)| !covers(a, b) && !covers(b, a));
        self.protocol == other.protocol && !apart && mine.start() <= theirs.end() && theirs.start() <= mine.end()
    }

    /// Opens the ports.
    pub fn open(&self, scope: Scope) -> Result<Vec<Listener>, OpenError> {
        let (ip, v6) = match (self.ip, scope) {
            (Some(ip), _) => (ip, None),
            (None, Scope::Everywhere) => (Ipv4Addr::UNSPECIFIED.into(), Some(Ipv6Addr::UNSPECIFIED)),
            (None, Scope::Loopback) => (Ipv4Addr::LOCALHOST.into(), Some(Ipv6Addr::LOCALHOST)),
        };
        let (mut all, host) = (Vec::new(), self.host.clone().unwrap_or(0..=0));
        for (index, guest_port) in (0..=u16::MAX).zip(self.guest.clone()) {
            let open = |ip: IpAddr, port| Listener::open(SocketAddr::new(ip, port), self.protocol, guest_port);
            let (first, last) = match self.is_fixed() {
                true => (host.start() + index, host.start() + index),
                false => host.clone().into_inner(),
            };
            let listener = (first..last).find_map(|port| open(ip, port).ok()).map_or_else(|| open(ip, last), Ok)?;
            let second = v6.map(|v6| open(v6.into(), listener.address.port()));
            all.push(listener);
            match second {
                Some(Ok(listener)) => all.push(listener),
                // Clients that prefer IPv6 would reach another program.
                Some(Err(error)) if error.errno == Errno::EADDRINUSE && self.is_fixed() => return Err(error),
                // The machine may have no IPv6.
                Some(Err(_)) | None => {}
            }
        }
        Ok(all)
    }
}

/// An open port of this machine, which leads to one of the guest.
#[derive(Debug)]
pub struct Listener {
    pub(super) socket: Bound,
    address: SocketAddr,
    pub(super) guest_port: u16,
    pub(super) is_unicast_only: bool,
}

#[derive(Debug)]
pub(super) enum Bound {
    Tcp(TcpListener),
    Udp(UdpSocket),
}

impl Listener {
    fn open(address: SocketAddr, protocol: Protocol, guest_port: u16) -> Result<Self, OpenError> {
        let failed = |errno| OpenError { address, protocol, errno };
        let socket = bind(address, protocol).map_err(failed)?;
        let socket = if protocol == Protocol::Tcp { Bound::Tcp(socket.into()) } else { Bound::Udp(socket.into()) };
        let bound = match &socket {
            Bound::Tcp(socket) => socket.local_addr(),
            Bound::Udp(socket) => socket.local_addr(),
        };
        let address = bound.map_err(|error: io::Error| failed(Errno::from_raw(error.raw_os_error().unwrap_or(0))))?;
        Ok(Listener { socket, address, guest_port, is_unicast_only: false })
    }

    /// Has it drop broadcasts and multicasts.
    pub fn take_only_unicast(&mut self) {
        self.is_unicast_only = true;
    }

    fn protocol(&self) -> Protocol {
        if matches!(self.socket, Bound::Tcp(_)) { Protocol::Tcp } else { Protocol::Udp }
    }

    /// Open ports as `--publish` takes them, with neighbours joined into ranges.
    pub(super) fn describe(listeners: &[Listener]) -> Vec<String> {
        /// They must fit into a status.
        const MAX_RANGES: usize = 64;
        let mut all = Vec::<Ports>::new();
        for listener in listeners {
            let ip = Some(listener.address.ip()).filter(|ip| !ip.is_unspecified());
            let (outer, inner, protocol) = (listener.address.port(), listener.guest_port, listener.protocol());
            // A step of 0 is the same port for IPv6.
            if let Some(Ports { host: Some(host), guest, .. }) =
                all.last_mut().filter(|last| (last.ip, last.protocol) == (ip, protocol))
                && let step @ Some(0 | 1) = outer.checked_sub(*host.end())
                && step == inner.checked_sub(*guest.end())
            {
                (*host, *guest) = (*host.start()..=outer, *guest.start()..=inner);
            } else {
                all.push(Ports::one(ip, outer, inner, protocol));
            }
        }
        let rest = (all.len() > MAX_RANGES).then(|| "…".into());
        all.iter().take(MAX_RANGES).map(Ports::to_string).chain(rest).collect()
    }
}

impl fmt::Display for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port {}/{} is at {}", self.guest_port, self.protocol(), self.address)
    }
}

fn bind(address: SocketAddr, protocol: Protocol) -> nix::Result<OwnedFd> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let kind = if protocol == Protocol::Tcp { SockType::Stream } else { SockType::Datagram };
    let socket = socket::socket(family, kind, SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC, None)?;
    if address.is_ipv6() {
        setsockopt(&socket, sockopt::Ipv6V6Only, &true)?;
    }
    match (protocol, address) {
        (Protocol::Tcp, _) => setsockopt(&socket, sockopt::ReuseAddr, &true)?,
        (Protocol::Udp, SocketAddr::V4(_)) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
        (Protocol::Udp, SocketAddr::V6(_)) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
    }
    socket::bind(socket.as_raw_fd(), &SockaddrStorage::from(address))?;
    if protocol == Protocol::Tcp {
        socket::listen(&socket, Backlog::MAXCONN)?;
    }
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ports(text: &str) -> Ports {
        text.parse().unwrap()
    }

    #[test]
    fn all_of_dockers_forms_are_read() {
        for (text, meaning, is_fixed) in [
            ("80", "80/tcp", false),
            ("8080:80/UDP", "8080:80/udp", true),
            (":80", "0:80/tcp", false),
            ("127.0.0.1::80-81", "127.0.0.1:0:80-81/tcp", false),
            ("[::1]:8080:80", "[::1]:8080:80/tcp", true),
            ("::1:8080:80", "[::1]:8080:80/tcp", true),
            ("8000-8009:80", "8000-8009:80/tcp", false),
            ("65534-65535:1-2", "65534-65535:1-2/tcp", true),
        ] {
            assert_eq!((ports(text).to_string().as_str(), ports(text).is_fixed()), (meaning, is_fixed));
            assert_eq!(ports(meaning), ports(text));
        }
        for wrong in
            ["", "0", "80:", "80:0", "65536", "9-8", "1-2:3-5", "1:2-3", "80/sctp", "localhost:1:2", "1.2.3.4:80"]
        {
            assert!(wrong.parse::<Ports>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn ports_collide_if_protocol_address_and_number_do() {
        let collide = |a, b| ports(a).collides_with(&ports(b));
        assert!(collide("80:1", "127.0.0.1:79-80:2-3") && collide("0.0.0.0:80:1", "10.0.0.1:80:1"));
        assert!(!collide("80:1", "80:1/udp") && !collide("80:1", "81:1") && !collide("10.0.0.2:80:1", "10.0.0.1:80:1"));
    }
}
