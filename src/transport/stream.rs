//! One type for all connections.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

use crate::deferral::Deferral;
use crate::socket::Duplex;
use crate::tls::{self, TlsStream};
use crate::{Role, Service, Stranger};

/// A connection: plain text at a loopback address, and TLS at all others.
pub struct Stream(State);

/// The server's part in the check of the certificates.
type Handshake = Pin<Box<dyn Future<Output = io::Result<TlsStream>> + Send + Sync>>;

enum State {
    Plain(TcpStream),
    /// Plain text from a stranger.
    Stranger(TcpStream, Stranger),
    /// A client has connected over loopback. Its first bytes tell whether it shows keys.
    Local {
        socket: TcpStream,
        service: Service,
        user: Result<(), Stranger>,
        admits_strangers: bool,
    },
    Tls(Box<TlsStream>),
    /// A client has connected. Its certificate is checked while its first message is awaited.
    Accepted(Handshake),
    /// The certificates were refused.
    Refused,
}

impl Stream {
    /// A connection in plain text.
    pub fn plain(socket: TcpStream) -> Self {
        Stream(State::Plain(socket))
    }

    /// A client's connection that need not be encrypted.
    pub(crate) fn local(socket: TcpStream, service: Service, admits_strangers: bool) -> Self {
        let user = crate::check_peer(&socket);
        Stream(State::Local { socket, service, user, admits_strangers })
    }

    /// Waits for a client's first bytes, and tells whether it is a stranger.
    ///
    /// # Errors
    /// Those of the first read.
    pub async fn stranger(&mut self) -> io::Result<Option<Stranger>> {
        std::future::poll_fn(|context| self.poll_open(context).map_ok(drop)).await?;
        Ok(if let State::Stranger(_, stranger) = self.0 { Some(stranger) } else { None })
    }

    pub(crate) fn encrypted(stream: TlsStream) -> Self {
        Stream(State::Tls(Box::new(stream)))
    }

    pub(crate) fn accepted(handshake: Handshake) -> Self {
        Stream(State::Accepted(handshake))
    }

    /// Begins TLS on a client's connection, which was plain text so far.
    ///
    /// # Errors
    /// It is encrypted already, or this process has no keys.
    pub fn start_tls(self, service: Service) -> io::Result<Self> {
        let State::Plain(socket) = self.0 else { return Err(io::ErrorKind::AlreadyExists.into()) };
        Ok(crate::keys::identity()?.accept(socket, service))
    }

    /// From now on the current runtime waits for this connection, and not the one in which it was made. The thread of
    /// that one would have to wake this one for each message.
    ///
    /// # Errors
    /// The system's error, or nothing was read from this connection yet.
    pub fn move_to_this_runtime(&mut self) -> io::Result<()> {
        let socket = match &mut self.0 {
            State::Plain(socket) | State::Stranger(socket, _) | State::Local { socket, .. } => socket,
            State::Tls(stream) => {
                if let Some(bypass) = tls::bypass(stream) {
                    *bypass = UnixStream::from_std(bypass.as_fd().try_clone_to_owned()?.into())?;
                }
                tls::socket(stream)
            }
            State::Accepted(_) | State::Refused => return Err(io::ErrorKind::NotConnected.into()),
        };
        *socket = TcpStream::from_std(socket.as_fd().try_clone_to_owned()?.into())?;
        Ok(())
    }

    /// Whether this is a connection with certificates whose two ends have the same address, and so are on one host.
    pub fn is_within_host(&mut self) -> bool {
        let State::Tls(stream) = &mut self.0 else { return false };
        crate::socket::is_within_host(tls::socket(stream))
    }

    /// Lets `deferral` decide when answers wake the reader, if the connection has checked certificates by now.
    pub fn defer_answers(&mut self, deferral: &Deferral) {
        if let State::Tls(stream) = &mut self.0 {
            tls::defer(stream, deferral.clone());
        }
    }

    /// Whether the peer has shown a certificate without this role. A peer in plain text shows none.
    pub fn peer_lacks(&self, role: Role) -> bool {
        match &self.0 {
            State::Plain(_) => false,
            State::Tls(stream) => !tls::peer_has(stream, role),
            State::Stranger(..) | State::Local { .. } | State::Accepted(_) | State::Refused => true,
        }
    }

    /// Waits until the certificates are checked.
    fn poll_open(&mut self, context: &mut Context<'_>) -> Poll<io::Result<Pin<&mut dyn Duplex>>> {
        if let State::Local { socket, .. } = &self.0 {
            let mut first = [0; 3];
            ready!(socket.poll_peek(context, &mut ReadBuf::new(&mut first)))?;
            self.0 = std::mem::replace(&mut self.0, State::Refused).after_first_bytes(first)?;
        }
        if let State::Accepted(handshake) = &mut self.0 {
            let checked = ready!(handshake.as_mut().poll(context));
            self.0 = State::Refused;
            self.0 = State::Tls(Box::new(checked?));
        }
        Poll::Ready(match &mut self.0 {
            State::Plain(socket) | State::Stranger(socket, _) => Ok(Pin::new(socket)),
            State::Tls(stream) => Ok(Pin::new(&mut **stream)),
            State::Local { .. } | State::Accepted(_) | State::Refused => Err(io::ErrorKind::NotConnected.into()),
        })
    }
}

impl State {
    fn after_first_bytes(self, first: [u8; 3]) -> io::Result<State> {
        /// The record with a client's hello. None of our protocols begins like this.
        const TLS: [u8; 3] = [22, 3, 1];
        let State::Local { socket, service, user, admits_strangers } = self else { return Ok(self) };
        match user {
            _ if first == TLS && crate::local::is_loopback(socket.peer_addr()?) => {
                Ok(crate::keys::identity()?.accept(socket, service).0)
            }
            Ok(()) => Ok(State::Plain(socket)),
            Err(stranger) if admits_strangers => Ok(State::Stranger(socket, stranger)),
            Err(stranger) => {
                if stranger != Stranger::Unknown && tls::is_time_to_report() {
                    tracing::warn!("refused a connection at the port for {service}: {stranger}");
                }
                Err(io::Error::new(io::ErrorKind::PermissionDenied, stranger))
            }
        }
    }
}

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
