//! The socket below TLS, which can keep its packets short.
//!
//! A link with a wrong MTU loses only long packets. The arbiters' heartbeats would still pass it, so a leader there
//! would stay in office and commit nothing long. Their traffic is small, so it can do without long packets.

use std::io::{self, IoSlice};
use std::os::fd::AsRawFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use nix::sys::socket::{MsgFlags, send};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;

use crate::deferral;

/// With its headers, such a segment fits into the smallest MTU of IPv6.
const SHORT_SEGMENT_BYTES: usize = 1200;

pub struct Wire {
    pub socket: TcpStream,
    pub has_short_packets: bool,
    pub deferred: Option<deferral::Reader>,
}

impl Wire {
    /// Unlike a small MSS, `MSG_EOR` also keeps segments from being joined for the network card.
    fn poll_send_segment(&self, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let (segment, flags) =
            (&data[..data.len().min(SHORT_SEGMENT_BYTES)], MsgFlags::MSG_EOR | MsgFlags::MSG_NOSIGNAL);
        loop {
            ready!(self.socket.poll_write_ready(context))?;
            match self.socket.try_io(Interest::WRITABLE, || Ok(send(self.socket.as_raw_fd(), segment, flags)?)) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                sent => return Poll::Ready(sent),
            }
        }
    }
}

impl AsyncRead for Wire {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Wire { socket, deferred, .. } = &mut *self;
        if let Some(deferred) = deferred
            && deferred.read(socket, context, buffer)?
        {
            return Poll::Ready(Ok(()));
        }
        Pin::new(socket).poll_read(context, buffer)
    }
}

impl AsyncWrite for Wire {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        match self.has_short_packets {
            true => self.poll_send_segment(context, data),
            false => Pin::new(&mut self.socket).poll_write(context, data),
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if !self.has_short_packets {
            return Pin::new(&mut self.socket).poll_write_vectored(context, data);
        }
        // A failing handshake writes only once, and its alert is not the first part.
        let mut segment = Vec::with_capacity(SHORT_SEGMENT_BYTES);
        for part in data {
            segment.extend_from_slice(&part[..part.len().min(SHORT_SEGMENT_BYTES - segment.len())]);
        }
        self.poll_send_segment(context, &segment)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
