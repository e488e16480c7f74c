//! Stands for TLS in a program that was built without it. There are no identities then, and no encrypted streams.

use std::convert::Infallible;
use std::io;

use tokio::net::{TcpStream, UnixStream};

use crate::deferral::Deferral;
use crate::{Role, Service, Stream, Traffic};

pub type TlsStream = TcpStream;

pub fn socket(connection: &mut TlsStream) -> &mut TcpStream {
    connection
}

pub fn bypass(_: &mut TlsStream) -> Option<&mut UnixStream> {
    None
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

    pub async fn connect(&self, _: TcpStream, _: Service, _: Traffic) -> io::Result<Stream> {
        match self.0 {}
    }

    pub fn accept(&self, _: TcpStream, _: Service) -> Stream {
        match self.0 {}
    }
}
