//! The connections from the guest's `docker.sock`. They end in this process, and so no other user of the host reaches
//! their server.

use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use lockstep_inet::{Error, Id, Stack};
use lockstep_os::task::AnyFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::peer::Socket;

/// Where the guest's kernel connects. Running guests depend on it.
pub(super) const ADDRESS: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(198, 18, 1, 5), 2375);

/// Serves one connection.
pub type Server = Arc<dyn Fn(Stream) -> AnyFuture<()> + Send + Sync>;

/// Such a connection, for one task.
pub struct Stream(pub(super) Socket);

impl Stream {
    fn poll<T>(
        &self,
        context: &mut Context<'_>,
        call: impl FnOnce(&mut Stack, Id) -> Result<T, Error>,
    ) -> Poll<io::Result<T>> {
        self.0.poll(context, |inner, id, _| match call(&mut inner.stack, id) {
            Err(Error::WouldBlock) if !inner.has_ended => Poll::Pending,
            result => Poll::Ready(result.map_err(|_| io::ErrorKind::ConnectionReset.into())),
        })
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(context, |stack, id| stack.read(id, to.initialize_unfilled()).map(|count| to.advance(count)))
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll(context, |stack, id| stack.send(id, bytes, false))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(context, |stack, id| {
            stack.set_options(id, |options| options.reset_on_close = false);
            stack.shutdown(id, false, true)
        })
    }
}
