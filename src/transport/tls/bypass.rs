//! Lets the data of a connection within one host bypass TLS and TCP, through a Unix socket. Nobody can capture those, so
//! they need no encryption, which with its copies would take most of a transfer's time.
//!
//! The certificates are checked as always. A client that has offered [`PROTOCOL`], and a server that has chosen it, go on
//! inside TLS:
//!
//! ```text
//! client: its IP address, and an invitation
//! server: 0, once it has tried to connect
//! client: 1 if it has that connection, or else 0
//! ```
//!
//! After a 0 from the client they stay with TLS. After a 1 that connection is silent until its end.

use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use nix::sys::socket::{setsockopt, sockopt};
use rustls::AlertDescription;
use rustls::server::{ClientHello, ServerConfig};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;

use super::TlsStream;
use crate::invitation::{Invitation, Reception};
use crate::socket::MAX_UNSENT_BYTES;

/// Its name in TLS (ALPN). A server of release 0.8 refuses the offer.
pub const PROTOCOL: &[u8] = b"lockstep-bypass";

/// Adds [`PROTOCOL`] for a client that has offered it. With it, a server refuses those that offer only others, as release
/// 0.8 does.
pub fn choose(hello: &ClientHello<'_>, mut config: Arc<ServerConfig>) -> Arc<ServerConfig> {
    if hello.alpn().is_some_and(|mut offers| offers.any(|offer| offer == PROTOCOL)) {
        Arc::make_mut(&mut config).alpn_protocols = vec![PROTOCOL.into()];
    }
    config
}

/// Whether this error is a server's refusal of [`PROTOCOL`].
pub fn is_refusal(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::AlertReceived(AlertDescription::NoApplicationProtocol)))
}

fn is_agreed(stream: &TlsStream) -> bool {
    stream.stream.get_ref().1.alpn_protocol() == Some(PROTOCOL)
}

fn own_address(stream: &mut TlsStream) -> io::Result<[u8; 16]> {
    Ok(match super::socket(stream).local_addr()?.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
        IpAddr::V6(address) => address.octets(),
    })
}

fn prepare(socket: std::os::unix::net::UnixStream) -> io::Result<UnixStream> {
    setsockopt(&socket, sockopt::SndBuf, &(MAX_UNSENT_BYTES as usize))?;
    UnixStream::from_std(socket)
}

/// The client's part.
pub async fn invite(stream: &mut TlsStream, reception: Reception) -> io::Result<()> {
    if is_agreed(stream) {
        let greeting = [&own_address(stream)?[..], &reception.invitation.0].concat();
        stream.write_all(&greeting).await?;
        stream.read_u8().await?;
        let bypass = reception.take().and_then(|(socket, _)| prepare(socket)).ok();
        stream.write_u8(bypass.is_some().into()).await?;
        stream.bypass = bypass;
    }
    Ok(())
}

/// The server's part.
pub async fn accept(stream: &mut TlsStream) -> io::Result<()> {
    if is_agreed(stream) {
        let (mut address, mut invitation) = ([0; _], Invitation([0; _]));
        stream.read_exact(&mut address).await?;
        stream.read_exact(&mut invitation.0).await?;
        // Somebody who relays the connection between two hosts could listen here under that name, and get the secret.
        let bypass = match address == own_address(stream)? {
            true => invitation.accept(&[]).and_then(prepare),
            false => Err(io::ErrorKind::InvalidData.into()),
        };
        stream.write_u8(0).await?;
        if stream.read_u8().await? != 0 {
            stream.bypass = Some(bypass?);
        }
    }
    Ok(())
}
