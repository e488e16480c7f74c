//! Ends the encryption of a connection within one host, once both certificates are checked.
//!
//! Whoever can read its packets can also read the memory of the two processes. Both ends compare their addresses and
//! ports first, because a relay between them could take the place of either one.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsStream;

use super::Socket;
use crate::Service;

/// The ALPN name by which both ends say that they know these steps. Release 0.7 does not.
pub const PROTOCOL: &[u8] = b"lockstep-within-host";

/// The services whose clients are often on their server's host, and send much.
pub fn applies_to(service: Service) -> bool {
    matches!(service, Service::Control | Service::Storage | Service::ArbiterClients)
}

pub fn has_one_address(socket: &TcpStream) -> bool {
    matches!((socket.local_addr(), socket.peer_addr()), (Ok(own), Ok(peer)) if own.ip() == peer.ip())
}

/// The client's and the server's address, as an IPv6 address and a port each.
fn encode(ends: [SocketAddr; 2]) -> Vec<u8> {
    let address = |end: SocketAddr| match end {
        SocketAddr::V4(end) => end.ip().to_ipv6_mapped(),
        SocketAddr::V6(end) => *end.ip(),
    };
    ends.into_iter().flat_map(|end| address(end).octets().into_iter().chain(end.port().to_be_bytes())).collect()
}

/// Takes the steps after a handshake. Returns whether plain text follows.
///
/// TLS reads ahead, so an end sends plain text only when it knows that the other one reads no more of TLS.
pub async fn negotiate(stream: &mut TlsStream<Socket>) -> io::Result<bool> {
    let (socket, session) = stream.get_ref();
    if session.alpn_protocol() != Some(PROTOCOL) {
        return Ok(false);
    }
    let socket = &socket.get_ref().socket;
    let (own, peer, is_local) = (socket.local_addr()?, socket.peer_addr()?, has_one_address(socket));
    if let TlsStream::Client(_) = stream {
        stream.write_all(&encode([own, peer])).await?;
        stream.flush().await?;
        let is_plain = stream.read_u8().await? == 1;
        if is_plain {
            stream.get_mut().0.write_u8(0).await?;
        }
        return Ok(is_plain);
    }
    let ends = encode([peer, own]);
    let mut clients_ends = vec![0; ends.len()];
    stream.read_exact(&mut clients_ends).await?;
    let is_plain = is_local && clients_ends == ends;
    stream.write_u8(is_plain.into()).await?;
    stream.flush().await?;
    if is_plain {
        stream.get_mut().0.read_u8().await?;
    }
    Ok(is_plain)
}
