//! Lets an answer wait in its socket until it is needed.
//!
//! A thread that needs answers from several peers would be woken by each one, although only the last lets it go on. So
//! a connection whose answers keep coming early gets a low-water mark, below which its data wake nobody, and is read
//! on demand. If the answer is not there then, the mark goes, so the demand delays nothing.

use std::io;
use std::os::fd::AsRawFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Waker};

use nix::libc;
use nix::sys::socket::{MsgFlags, recv};
use tokio::io::ReadBuf;
use tokio::net::TcpStream;

use crate::socket::set_option;

/// Each early answer earns one credit, and answers are deferred from this many on. A wrong guess takes all of them.
const ENOUGH_CREDIT: u8 = 6;
const MAX_CREDIT: u8 = 24;
/// To remove the mark and set it again costs what two deferred answers save.
const COST_OF_STOP: u8 = 3;
/// A few answers together still wake the reader, and so does the connection's end.
const LOW_WATER_BYTES: u32 = 256;

/// Decides whether the answers on a connection are deferred. Clones share their state.
#[derive(Clone, Default)]
pub struct Deferral(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    credit: u8,
    is_on: bool,
    is_demanded: bool,
    reader: Option<Waker>,
}

impl Deferral {
    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Makes a change while answers are deferred, and lets the reader act on it.
    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state();
        if state.is_on {
            change(&mut state);
            state.reader.iter().for_each(Waker::wake_by_ref);
        }
    }

    /// Whether answers are deferred. Then one of [`demand`](Self::demand) and [`stop`](Self::stop) must follow each.
    pub fn is_on(&self) -> bool {
        self.state().is_on
    }

    /// Notes whether an answer has come before it was needed. That cannot be told of a deferred one.
    pub fn note(&self, was_early: bool) {
        let mut state = self.state();
        if !state.is_on {
            state.credit = if was_early { MAX_CREDIT.min(state.credit + 1) } else { 0 };
            state.is_on = state.credit >= ENOUGH_CREDIT;
        }
    }

    /// An answer is needed now.
    pub fn demand(&self) {
        self.change(|state| state.is_demanded = true);
    }

    /// Answers wake the reader again, at least until the next early one.
    pub fn stop(&self) {
        self.change(|state| state.is_on = false);
        let mut state = self.state();
        state.credit = state.credit.saturating_sub(COST_OF_STOP);
    }
}

/// A socket's side of a [`Deferral`].
pub(crate) struct Reader {
    deferral: Deferral,
    has_low_water_mark: bool,
}

impl Reader {
    pub fn new(deferral: Deferral) -> Self {
        Reader { deferral, has_low_water_mark: false }
    }

    /// Reads a demanded answer. `false`: the runtime is to wait for the socket as usual.
    pub fn read(&mut self, socket: &TcpStream, context: &Context<'_>, buffer: &mut ReadBuf<'_>) -> io::Result<bool> {
        let mut state = self.deferral.state();
        state.reader.get_or_insert_with(|| context.waker().clone()).clone_from(context.waker());
        if std::mem::take(&mut state.is_demanded) && self.has_low_water_mark {
            let room = buffer.initialize_unfilled_to(buffer.remaining().min(LOW_WATER_BYTES as usize));
            match recv(socket.as_raw_fd(), room, MsgFlags::MSG_DONTWAIT) {
                Ok(length) => {
                    (state.is_demanded, state.credit) = (length == room.len(), MAX_CREDIT.min(state.credit + 1));
                    buffer.advance(length);
                    return Ok(true);
                }
                Err(nix::Error::EAGAIN) => (state.is_on, state.credit) = (false, 0),
                Err(error) => return Err(error.into()),
            }
        }
        if std::mem::replace(&mut self.has_low_water_mark, state.is_on) != state.is_on {
            // For a lower mark, the kernel reports the data that it has already.
            set_option(socket, libc::SOL_SOCKET, libc::SO_RCVLOWAT, if state.is_on { LOW_WATER_BYTES } else { 1 });
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::Write;
    use std::task::Poll;

    use super::*;

    /// A connection whose answers are deferred, and its peer.
    async fn deferred() -> (Deferral, Reader, TcpStream, std::net::TcpStream) {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (deferral, peer) = (Deferral::default(), listener.accept().unwrap().0);
        peer.set_nodelay(true).unwrap();
        (0..ENOUGH_CREDIT).for_each(|_| deferral.note(true));
        let mut reader = Reader::new(deferral.clone());
        assert_eq!(read(&mut reader, &socket).await, None);
        (deferral, reader, socket, peer)
    }

    async fn read(reader: &mut Reader, socket: &TcpStream) -> Option<Vec<u8>> {
        let mut bytes = [0; 64];
        let mut buffer = ReadBuf::new(&mut bytes);
        let has_read = poll_fn(|context| Poll::Ready(reader.read(socket, context, &mut buffer))).await.unwrap();
        has_read.then(|| buffer.filled().to_vec())
    }

    fn is_readable(socket: &TcpStream) -> bool {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        poll(&mut [PollFd::new(std::os::fd::AsFd::as_fd(socket), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1)
    }

    fn send(peer: &mut std::net::TcpStream, socket: &TcpStream) {
        peer.write_all(b"answer").unwrap();
        while recv(socket.as_raw_fd(), &mut [0], MsgFlags::MSG_PEEK | MsgFlags::MSG_DONTWAIT).is_err() {}
    }

    #[tokio::test]
    async fn a_deferred_answer_wakes_nobody_until_it_is_demanded_or_the_deferral_stops() {
        let (deferral, mut reader, socket, mut peer) = deferred().await;
        send(&mut peer, &socket);
        assert!(!is_readable(&socket));
        deferral.demand();
        assert_eq!(read(&mut reader, &socket).await.unwrap(), b"answer");
        send(&mut peer, &socket);
        deferral.stop();
        assert_eq!(read(&mut reader, &socket).await, None);
        socket.readable().await.unwrap();
    }

    #[tokio::test]
    async fn an_answer_that_is_demanded_too_soon_wakes_the_reader_and_so_do_the_next_ones() {
        let (deferral, mut reader, socket, mut peer) = deferred().await;
        deferral.demand();
        assert_eq!(read(&mut reader, &socket).await, None);
        send(&mut peer, &socket);
        socket.readable().await.unwrap();
        deferral.note(true);
        assert!(!deferral.is_on());
    }

    #[tokio::test]
    async fn the_end_of_the_connection_is_not_deferred() {
        let (_deferral, _reader, socket, peer) = deferred().await;
        drop(peer);
        assert!(socket.ready(tokio::io::Interest::READABLE).await.unwrap().is_read_closed());
    }
}
