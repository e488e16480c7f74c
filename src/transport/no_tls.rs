//! Stands for TLS in a program that was built without it. There are no identities then, and no encrypted streams.

use std::convert::Infallible;
use std::io;
use std::task::{Context, Poll};

use tokio::net::TcpStream;

use crate::deferral::Deferral;
use crate::{Role, Service, Stream};

pub type TlsStream = TcpStream;

pub fn socket(connection: &mut TlsStream) -> &mut TcpStream {
    connection
}

pub(crate) fn defer(_: &mut TlsStream, _: Deferral) {}

pub(crate) fn peer_has(_: &TlsStream, _: Role) -> bool {
    false
}

pub(crate) fn is_time_to_report() -> bool {
    false
}

pub struct Identity(Infallible);

impl Identity {
    pub fn new(_pem: &[u8]) -> Result<Self, String> {
        Err("it was built without TLS".into())
    }

    pub(crate) fn may_use(&self, _: Service) -> bool {
        match self.0 {}
    }

    pub(crate) fn with_newer_roster(&self) -> Option<Self> {
        match self.0 {}
    }

    pub async fn connect(&self, _: TcpStream, _: Service) -> io::Result<Stream> {
        match self.0 {}
    }

    pub fn accept(&self, _: TcpStream, _: Service) -> Stream {
        match self.0 {}
    }
}

pub struct Handshake(Infallible);

impl Handshake {
    pub fn poll(&mut self, _: &mut Context<'_>) -> Poll<io::Result<TlsStream>> {
        match self.0 {}
    }
}
