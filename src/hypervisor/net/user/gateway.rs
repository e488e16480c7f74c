//! Makes the guest's outgoing connections with sockets of the live host, and passes on its questions to name servers.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lockstep_inet::Protocol;
use lockstep_machine::machine::packets::Packets;
use lockstep_os::task;
use tokio::io::Interest;
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::echo_socket::EchoSocket;
use super::membership::{Neighbours, is_member};
use super::outside::Outside;
use super::packet::{self, Flow, ICMP, Ip, TCP, UDP};
use super::peer::{Peer, Socket};
use super::relay::{DESCRIPTORS, FLUSH_TIME, relay};
use super::switch::{News, Plug, State};
use super::{GATEWAY, GUEST, HOST, NAME_SERVERS, dhcp, docker, names, pings};

/// The most connections at a time, of TCP and UDP together.
const MOST: usize = 16384;
const DNS_PORT: u16 = 53;
/// Silence after which a UDP socket is closed (RFC 4787), and the same for the one question to a name server.
pub const UDP_IDLE: Duration = Duration::from_secs(120);
const DNS_IDLE: Duration = Duration::from_secs(10);
/// How long a member's first packets wait for the names of its neighbours.
const DIRECTORY_TIME: Duration = Duration::from_secs(3);

/// The name servers in the text of resolv.conf(5).
fn name_servers(text: &str) -> Vec<IpAddr> {
    let address = |line: &str| line.strip_prefix("nameserver")?.split_whitespace().next()?.parse().ok();
    text.lines().filter_map(address).collect()
}

/// This host's address on its default route, or else any that other machines reach too.
fn host_address() -> Option<IpAddr> {
    // This sends nothing. The address is reserved for documentation.
    let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    let routed = socket.connect((Ipv4Addr::new(192, 0, 2, 1), 9)).and_then(|()| socket.local_addr()).ok();
    let all = nix::ifaddrs::getifaddrs().ok()?.filter_map(|entry| Some(entry.address?.as_sockaddr_in()?.ip().into()));
    let is_public =
        |ip: &IpAddr| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local() && !ip.is_unspecified());
    routed.map(|own| own.ip()).into_iter().chain(all).find(is_public)
}

/// Where a connection to `remote` goes; `None`: it is refused. The host's loopback has its control ports, and
/// link-local addresses give out a cloud machine's credentials.
fn destination(remote: SocketAddrV4, outside: &Outside, resolv_conf: impl FnOnce() -> String) -> Option<SocketAddr> {
    let ip = Some(*remote.ip()).filter(|_| !outside.is_closed)?;
    if let Some(index) = NAME_SERVERS.iter().position(|server| *server == ip) {
        let given = Some(outside.name_servers.clone()).filter(|given| !given.is_empty());
        let servers = given.unwrap_or_else(|| name_servers(&resolv_conf()));
        // The host's own programs ask its loopback, too, if the file names no server.
        let server = servers.get(index % servers.len().max(1)).copied().unwrap_or(Ipv4Addr::LOCALHOST.into());
        return (remote.port() == DNS_PORT).then_some(SocketAddr::new(server, DNS_PORT));
    }
    if ip == HOST {
        return Some((host_address()?, remote.port()).into());
    }
    let is_special = matches!(ip.octets(), [0 | 127 | 224.., ..] | [169, 254, ..] | [198, 18, 0, 0..4])
        || ip == *docker::ADDRESS.ip();
    (!is_special).then_some(remote.into())
}

/// Where a ping to `ip` goes, by the same rules.
fn ping_target(ip: Ipv4Addr, outside: &Outside) -> Option<Ipv4Addr> {
    match destination(SocketAddrV4::new(ip, 0), outside, String::new)? {
        SocketAddr::V4(target) => Some(*target.ip()),
        SocketAddr::V6(_) => None,
    }
}

/// The answer to a packet that asks a name server about a neighbour, or about anything if the outside is closed.
fn own_answer(ip: &Ip, neighbours: &Neighbours, outside: &Outside) -> Option<(Flow, Vec<u8>)> {
    let flow = ip.flow().filter(|flow| flow.remote.port() == DNS_PORT && NAME_SERVERS.contains(&ip.to))?;
    Some((flow, names::answer(ip.datagram()?, neighbours, outside.is_closed)?))
}

/// The connections of one time in which the guest runs here.
struct Session {
    peer: Arc<Peer>,
    open: BTreeSet<(u8, Flow)>,
    tasks: JoinSet<(u8, Flow)>,
    most: usize,
    docker_api: Option<docker::Server>,
}

impl Session {
    fn new(guest: Ipv4Addr, mtu: u16, most: usize) -> std::io::Result<Self> {
        let peer = Peer::new(GATEWAY, guest, mtu)?;
        peer.with(|inner| inner.stack.stand_in_for_all_but(guest));
        Ok(Session { peer, open: BTreeSet::new(), tasks: JoinSet::new(), most, docker_api: None })
    }

    /// Takes packets of the guest. Returns the answers to its questions about its neighbours and its own address.
    fn receive(&mut self, packets: &Packets, neighbours: Option<&Neighbours>, outside: &Outside) -> Packets {
        while let Some(Ok(ended)) = self.tasks.try_join_next() {
            self.open.remove(&ended);
        }
        let mut answers = Packets::new();
        for packet in packets.iter() {
            let ip = Ip::of(packet);
            if ip.as_ref().is_some_and(|ip| dhcp::serve(ip, self.peer.guest, &mut answers)) {
                continue;
            }
            if let Some((flow, answer)) =
                ip.as_ref().zip(neighbours).and_then(|(ip, known)| own_answer(ip, known, outside))
            {
                packet::push_datagram(&mut answers, self.peer.guest, flow, &answer);
            } else if ip.is_none_or(|ip| self.admit(&ip, packet, outside)) {
                self.peer.with(|inner| inner.receive(packet));
            }
        }
        answers
    }

    /// Opens the connection that a packet begins. Returns whether the stack gets the packet now. It refuses what
    /// belongs to no connection.
    fn admit(&mut self, ip: &Ip, packet: &[u8], outside: &Outside) -> bool {
        let Some(flow) = ip.flow().filter(|_| ip.from == self.peer.guest && (ip.protocol == UDP || ip.is_syn())) else {
            // Of ICMP, only pings are passed on.
            return ip.protocol != ICMP || ip.to == GATEWAY || ip.from == self.peer.guest && ip.may_be_ping();
        };
        let key = (ip.protocol, flow);
        if self.open.contains(&key) {
            return ip.protocol == UDP;
        }
        let to = destination(flow.remote, outside, || std::fs::read_to_string("/etc/resolv.conf").unwrap_or_default());
        let permit = DESCRIPTORS.clone().try_acquire_owned().ok().filter(|_| self.open.len() < self.most);
        let server = self.docker_api.clone().filter(|_| (ip.protocol, flow.remote) == (TCP, docker::ADDRESS));
        let (Some(to), Some(permit)) = (to.or(server.as_ref().map(|_| flow.remote.into())), permit) else {
            return true;
        };
        let (peer, packet) = (self.peer.clone(), packet.to_vec());
        let work = if let Some(serve) = server {
            let Some(socket) = peer.connect(Protocol::Tcp, Some(flow.remote), flow.guest_port) else { return true };
            peer.with(|inner| inner.receive(&packet));
            serve(docker::Stream(socket))
        } else if ip.protocol == TCP {
            task::any(connect(peer, flow, to, packet))
        } else {
            let Some(socket) = peer.connect(Protocol::Udp, Some(flow.remote), flow.guest_port) else { return true };
            task::any(async move {
                if exchange_datagrams(socket, to).await.is_err() {
                    peer.with(|inner| inner.receive(&packet));
                }
            })
        };
        self.open.insert(key);
        self.tasks.spawn(task::any(async move {
            work.await;
            drop(permit);
            key
        }));
        ip.protocol == UDP
    }
}

/// Answers the guest's `syn` when the server has answered.
async fn connect(peer: Arc<Peer>, flow: Flow, to: SocketAddr, syn: Vec<u8>) {
    let stream = TcpStream::connect(to).await.ok();
    // A socket that is connecting takes a SYN as a listener would (simultaneous open).
    let socket = stream.as_ref().and_then(|_| peer.connect(Protocol::Tcp, Some(flow.remote), flow.guest_port));
    peer.with(|inner| inner.receive(&syn));
    if let (Some(socket), Some(stream)) = (socket, stream) {
        relay(socket, stream).await;
    }
}

/// Copies datagrams until there are none for a while. Fails if the server's port is closed.
async fn exchange_datagrams(socket: Socket, to: SocketAddr) -> std::io::Result<()> {
    let any: IpAddr = if to.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let outside = UdpSocket::bind((any, 0)).await?;
    outside.connect(to).await?;
    loop {
        tokio::select! {
            datagram = socket.datagram() => match datagram {
                Some(bytes) => _ = outside.send(&bytes).await?,
                None => return Ok(()),
            },
            ready = outside.ready(Interest::READABLE | Interest::ERROR) => {
                if ready?.is_error() {
                    return Err(std::io::ErrorKind::ConnectionRefused.into());
                }
                let mut bytes = Vec::with_capacity(64 << 10);
                match outside.try_recv_buf(&mut bytes) {
                    Ok(_) => socket.send_datagram(&bytes),
                    Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {}
                    Err(error) => return Err(error),
                }
            }
            () = sleep(if to.port() == DNS_PORT { DNS_IDLE } else { UDP_IDLE }) => return Ok(()),
        }
    }
}

/// Runs the gateway until `stop`. Then the servers get what the guest has sent them.
pub async fn run(plug: Plug, echo: std::io::Result<EchoSocket>, mut stop: watch::Receiver<()>) -> std::io::Result<()> {
    // The guest must leave descriptors for its clients.
    let most = MOST.min(DESCRIPTORS.available_permits() / 2);
    let (mut states, mut state) = (plug.states(), State::default());
    let (mut neighbours, echo) = (plug.neighbours(), pings::share(echo));
    loop {
        let epoch = |state: &State| state.live.map(|live| live.epoch);
        let guest = state.address.unwrap_or(GUEST);
        let (current, mut session) = (epoch(&state), Session::new(guest, state.mtu.max(576), most)?);
        if current.is_some() && is_member(guest) {
            let _ = timeout(DIRECTORY_TIME, neighbours.wait_for(Option::is_some)).await;
        }
        session.docker_api = plug.docker_api();
        let peer = session.peer.clone();
        // The relay ends with the session, when this set is dropped.
        let mut pinging = JoinSet::new();
        if let Some(socket) = current.and_then(|_| peer.open_icmp()) {
            let outside = plug.outside();
            pinging.spawn(task::any(pings::relay(socket, echo.clone(), move |ip| ping_target(ip, &outside))));
        }
        let mut sending = pin!(async {
            loop {
                plug.send(&peer.output().await).await;
                tokio::task::yield_now().await;
            }
        });
        while epoch(&state) == current {
            tokio::select! {
                biased;
                () = &mut sending => {}
                news = plug.next(&mut states) => match news {
                    News::State(new) => state = new,
                    News::Packets(packets) if current.is_some() => {
                        let known = neighbours.borrow().clone();
                        let answers = session.receive(&packets, known.as_deref(), &plug.outside());
                        if !answers.is_empty() {
                            plug.send(&answers).await;
                        }
                        tokio::task::yield_now().await;
                    }
                    News::Packets(_) => {}
                },
                _ = stop.changed() => {
                    peer.end();
                    let _ = timeout(FLUSH_TIME, session.tasks.join_all()).await;
                    return Ok(());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to(remote: &str, resolv_conf: &str) -> Option<String> {
        destination(remote.parse().unwrap(), &Outside::default(), || resolv_conf.into()).map(|to| to.to_string())
    }

    #[test]
    fn only_its_name_servers_lead_a_guest_to_the_hosts_loopback() {
        let file = "# nameserver 10.0.0.9\nsearch example.org\nnameserver 127.0.0.53\nnameserver\t::1 # second\n";
        for refused in
            ["127.0.0.1:53", "0.0.0.0:7701", "169.254.0.9:80", "224.0.0.1:9", "198.18.0.1:53", "198.18.1.1:54"]
        {
            assert_eq!(to(refused, file), None, "{refused}");
        }
        assert_eq!(to("10.0.0.9:80", file).unwrap(), "10.0.0.9:80");
        let servers = NAME_SERVERS.map(|server| to(&format!("{server}:53"), file).unwrap());
        assert_eq!(servers, ["127.0.0.53:53", "[::1]:53", "127.0.0.53:53"]);
        assert_eq!(to("198.18.1.2:53", "").unwrap(), "127.0.0.1:53");
    }

    #[test]
    fn pings_go_only_where_connections_may() {
        let (open, closed, lan) = (Outside::default(), Outside::of("internal=1"), Ipv4Addr::new(10, 0, 0, 9));
        for refused in
            ["127.0.0.1", "0.0.0.0", "169.254.0.9", "224.0.0.1", "255.255.255.255", "198.18.0.1", "198.18.1.1"]
        {
            assert_eq!(ping_target(refused.parse().unwrap(), &open), None, "{refused}");
        }
        assert_eq!([ping_target(lan, &open), ping_target(lan, &closed)], [Some(lan), None]);
    }
}
