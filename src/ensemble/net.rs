//! Abstracts the network of an ensemble: a real or a simulated one.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use lockstep_transport::accept::GREETING_TIME;
use lockstep_transport::timer::Pulse;
use lockstep_transport::{Listener, Service, Stream};
use tokio::io::{AsyncRead, AsyncWrite};

/// A network.
pub trait Net: Clone + Send + Sync + 'static {
    /// A connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// A listening socket.
    type Listener: Send + Sync + 'static;

    /// Connects to the member with the address `HOST:PORT`.
    fn connect(&self, address: &str) -> impl Future<Output = io::Result<Self::Stream>> + Send;
    /// Listens on `HOST:PORT` for other members or for clients.
    fn bind(&self, address: &str, service: Service) -> impl Future<Output = io::Result<Self::Listener>> + Send;
    /// Waits for the next connection.
    fn accept(listener: &Self::Listener) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;
    /// The same for clients, among which may be strangers.
    fn accept_client(listener: &Self::Listener) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send {
        Self::accept(listener)
    }
    /// Whether a client is a user of this host who may only read the cluster's status.
    fn is_stranger(_stream: &mut Self::Stream) -> impl Future<Output = io::Result<bool>> + Send {
        async { Ok(false) }
    }
    /// The address of a listener, with the port that was chosen if it was 0.
    fn local_address(listener: &Self::Listener) -> io::Result<SocketAddr>;
    /// A timer for periodic tasks. `None`: they use the runtime's clock, which may be simulated.
    fn pulse(&self) -> Option<Pulse> {
        None
    }
}

/// The real network: TCP, with TLS to other hosts.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tcp;

impl Net for Tcp {
    type Stream = Stream;
    type Listener = Listener;

    async fn connect(&self, address: &str) -> io::Result<Stream> {
        lockstep_transport::connect(address, Service::ArbiterPeers, GREETING_TIME).await
    }

    async fn bind(&self, address: &str, service: Service) -> io::Result<Listener> {
        Listener::bind(address, service).await
    }

    async fn accept(listener: &Listener) -> io::Result<(Stream, SocketAddr)> {
        listener.accept().await
    }

    async fn accept_client(listener: &Listener) -> io::Result<(Stream, SocketAddr)> {
        listener.accept_strangers_too().await
    }

    async fn is_stranger(stream: &mut Stream) -> io::Result<bool> {
        Ok(stream.stranger().await?.is_some())
    }

    fn local_address(listener: &Listener) -> io::Result<SocketAddr> {
        listener.local_addr()
    }

    /// It ticks when the pings of this host's other processes have arrived, so that the leader hears of them at once.
    fn pulse(&self) -> Option<Pulse> {
        Some(Pulse::delayed(Duration::from_millis(5)))
    }
}
