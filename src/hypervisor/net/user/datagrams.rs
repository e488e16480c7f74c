//! The UDP clients of an entry. Each gets a socket of its own towards the guest, which tells the answers apart.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;
use std::sync::Arc;

use lockstep_inet::Protocol;
use lockstep_os::task;
use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg};
use tokio::io::Interest;
use tokio::net::UdpSocket;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::gateway::UDP_IDLE;
use super::peer::{Peer, Socket};

/// The most clients of a port at a time. The oldest makes room for a new one.
const MOST: usize = 8192;
/// The most datagrams of a client that wait for its task.
const WAITING: usize = 16;

/// A client, and the address of this machine that it has used. It takes answers only from that one.
type Client = (SocketAddr, IpAddr);

/// Fails for a broadcast or multicast, if the port `is_unicast_only`.
fn receive(socket: &UdpSocket, is_unicast_only: bool) -> io::Result<(Client, Vec<u8>)> {
    let (mut bytes, mut control) = ([0; 64 << 10], nix::cmsg_space!(in6_pktinfo));
    let mut parts = [IoSliceMut::new(&mut bytes)];
    let message = recvmsg::<SockaddrStorage>(socket.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
    let own = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::Ipv4PacketInfo(info)
            if is_unicast_only && info.ipi_addr.s_addr != info.ipi_spec_dst.s_addr =>
        {
            None
        }
        ControlMessageOwned::Ipv6PacketInfo(info) if is_unicast_only && info.ipi6_addr.s6_addr[0] == 0xff => None,
        ControlMessageOwned::Ipv4PacketInfo(info) => Some(IpAddr::from(info.ipi_spec_dst.s_addr.to_ne_bytes())),
        ControlMessageOwned::Ipv6PacketInfo(info) => Some(info.ipi6_addr.s6_addr.into()),
        _ => None,
    });
    let from = message.address.and_then(|from| {
        from.as_sockaddr_in().map(|v4| SocketAddr::from(*v4)).or(from.as_sockaddr_in6().map(|v6| (*v6).into()))
    });
    let length = message.bytes;
    Ok((from.zip(own).ok_or(io::ErrorKind::InvalidData)?, bytes[..length].to_vec()))
}

fn send(socket: &UdpSocket, (to, own): Client, bytes: &[u8]) -> io::Result<usize> {
    let (v4, v6);
    let control = match own {
        IpAddr::V4(ip) => {
            let [ipi_spec_dst, ipi_addr] = [u32::from_ne_bytes(ip.octets()), 0].map(|s_addr| in_addr { s_addr });
            v4 = in_pktinfo { ipi_ifindex: 0, ipi_spec_dst, ipi_addr };
            ControlMessage::Ipv4PacketInfo(&v4)
        }
        IpAddr::V6(ip) => {
            v6 = in6_pktinfo { ipi6_addr: in6_addr { s6_addr: ip.octets() }, ipi6_ifindex: 0 };
            ControlMessage::Ipv6PacketInfo(&v6)
        }
    };
    let to = SockaddrStorage::from(to);
    Ok(sendmsg(socket.as_raw_fd(), &[IoSlice::new(bytes)], &[control], MsgFlags::empty(), Some(&to))?)
}

/// Leads the clients of `outside` to a port of the guest, for ever. `peer` returns the stack, if there is one.
pub async fn serve(outside: UdpSocket, guest_port: u16, is_unicast_only: bool, peer: impl Fn() -> Option<Arc<Peer>>) {
    let (outside, mut tasks) = (Arc::new(outside), JoinSet::new());
    // Each client has a number, in the order of their arrival.
    let mut clients: BTreeMap<Client, (u64, mpsc::Sender<Vec<u8>>)> = BTreeMap::new();
    let mut by_age: BTreeMap<u64, Client> = BTreeMap::new();
    for number in 0.. {
        // The clients' tasks keep up.
        tokio::task::yield_now().await;
        let received = tokio::select! {
            biased;
            Some(Ok(ended)) = tasks.join_next() => {
                by_age.remove(&ended).map(|client| clients.remove(&client));
                continue;
            }
            received = outside.async_io(Interest::READABLE, || receive(&outside, is_unicast_only)) => received,
        };
        let Ok((client, bytes)) = received else { continue };
        if let Some((_, sender)) = clients.get(&client) {
            let _ = sender.try_send(bytes);
            continue;
        }
        if clients.len() == MOST {
            by_age.pop_first().map(|(_, oldest)| clients.remove(&oldest));
        }
        let Some(socket) = peer().and_then(|peer| peer.connect_for(Protocol::Udp, client.0, guest_port)) else {
            continue;
        };
        socket.send_datagram(&bytes);
        let ((sender, waiting), outside) = (mpsc::channel(WAITING), outside.clone());
        clients.insert(client, (number, sender));
        by_age.insert(number, client);
        tasks.spawn(task::any(async move {
            exchange(socket, waiting, &outside, client).await;
            number
        }));
    }
}

async fn exchange(socket: Socket, mut waiting: mpsc::Receiver<Vec<u8>>, outside: &UdpSocket, client: Client) {
    loop {
        tokio::select! {
            bytes = waiting.recv() => match bytes {
                Some(bytes) => socket.send_datagram(&bytes),
                None => return,
            },
            bytes = socket.datagram() => match bytes {
                Some(bytes) => _ = outside.async_io(Interest::WRITABLE, || send(outside, client, &bytes)).await,
                None => return,
            },
            () = sleep(UDP_IDLE) => return,
        }
    }
}
