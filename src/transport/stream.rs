//! One type for all connections.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

use crate::tls::{self, Handshake, TlsStream};
use crate::{Role, Service};

/// A connection: plain text on this host, and TLS to others.
pub struct Stream(State);

enum State {
    Plain(TcpStream),
    Tls(Box<TlsStream>),
    /// A client has connected. Its certificate is checked while its first message is awaited.
    Accepted(Box<Handshake>),
    /// The certificates were refused.
    Refused,
}

impl Stream {
    /// A connection in plain text.
    pub fn plain(socket: TcpStream) -> Self {
        Stream(State::Plain(socket))
    }

    pub(crate) fn encrypted(stream: TlsStream) -> Self {
        Stream(State::Tls(Box::new(stream)))
    }

    pub(crate) fn accepted(handshake: Handshake) -> Self {
        Stream(State::Accepted(Box::new(handshake)))
    }

    /// Begins TLS on a client's connection, which was plain text so far.
    ///
    /// # Errors
    /// It is encrypted already, or [need not be](crate::must_encrypt).
    pub fn start_tls(self, service: Service) -> io::Result<Self> {
        let State::Plain(socket) = self.0 else { return Err(io::ErrorKind::AlreadyExists.into()) };
        let identity = crate::keys::identity_for(socket.peer_addr()?)?.ok_or(io::ErrorKind::Unsupported)?;
        Ok(identity.accept(socket, service))
    }

    /// From now on the current runtime waits for this connection, and not the one in which it was made. The thread of
    /// that one would have to wake this one for each message.
    ///
    /// # Errors
    /// The system's error, or nothing was read from this connection yet.
    pub fn move_to_this_runtime(&mut self) -> io::Result<()> {
        let socket = match &mut self.0 {
            State::Plain(socket) => socket,
            State::Tls(stream) => tls::socket(stream),
            State::Accepted(_) | State::Refused => return Err(io::ErrorKind::NotConnected.into()),
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Whether the peer has shown a certificate without this role. A peer in plain text shows none.
    pub fn peer_lacks(&self, role: Role) -> bool {
        match &self.0 {
            State::Plain(_) => false,
            State::Tls(stream) => !tls::peer_has(stream, role),
            State::Accepted(_) | State::Refused => true,
        }
    }

    /// Waits until the certificates are checked.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        if let State::Accepted(handshake) = &mut self.0 {
            let checked = ready!(handshake.poll(context));
            self.0 = State::Refused;
            self.0 = State::Tls(Box::new(checked?));
        }
        Poll::Ready(match &mut self.0 {
            State::Plain(socket) => Ok(Pin::new(socket)),
            State::Tls(stream) => Ok(Pin::new(&mut **stream)),
            State::Accepted(_) | State::Refused => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

trait Duplex: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Duplex for T {}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_open(context))?.poll_read(context, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_open(context))?.poll_write(context, data)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.get_mut().poll_open(context))?.poll_write_vectored(context, data)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_open(context))?.poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.get_mut().poll_open(context))?.poll_shutdown(context)
    }
}
