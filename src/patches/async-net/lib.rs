//! Replaces the crate `async-net` for its only user, `zookeeper-client`, so that this can connect to a Unix socket.
//!
//! That client opens its connections itself, and only by TCP. lockstep puts a tunnel between it and a server that needs
//! TLS (`src/arbiter/zookeeper/tunnel.rs`). Over TCP, every record would reach the tunnel in plain text through the
//! loopback device, which a container in the host's network can read.

use std::fmt::Debug;
use std::io::{self, IoSlice};
use std::net;
use std::os::unix::net::UnixStream;
use std::pin::Pin;
use std::task::{Context, Poll};

use async_io::Async;
use futures_io::{AsyncRead, AsyncWrite};

trait Socket: AsyncRead + AsyncWrite + Debug + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Debug + Send + Sync> Socket for T {}

/// A connection. `zookeeper-client` imports it by this name.
#[derive(Debug)]
pub struct TcpStream(Pin<Box<dyn Socket>>);

impl TcpStream {
    /// Connects to a host's port. The host `@NAME` is the abstract Unix socket `NAME`, which has no port.
    ///
    /// # Errors
    /// The name is not known, or none of its addresses accepts the connection.
    pub async fn connect((host, port): (&str, u16)) -> io::Result<Self> {
        if let Some(name) = host.strip_prefix('@') {
            return Ok(Self(Box::pin(Async::<UnixStream>::connect(format!("\0{name}")).await?)));
        }
        let mut failure = io::ErrorKind::AddrNotAvailable.into();
        for address in tokio::net::lookup_host((host, port)).await? {
            match Async::<net::TcpStream>::connect(address).await {
                Ok(socket) => return Ok(Self(Box::pin(socket))),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_read(context, buffer)
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_write(context, data)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.as_mut().poll_write_vectored(context, data)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_flush(context)
    }

    fn poll_close(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.as_mut().poll_close(context)
    }
}
