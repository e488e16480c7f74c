//! Copies a TCP connection between a socket of the host and one of a [peer](super::peer), with its ends and resets.

mod read;

use std::future::poll_fn;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::pin::pin;
use std::sync::{Arc, LazyLock};
use std::task::{Poll, ready};
use std::time::Duration;

use lockstep_inet::{Error, Id, Stack};
use nix::libc::linger;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::socket::{Shutdown, setsockopt, shutdown, sockopt};
use tokio::io::Interest;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;

use super::keep_alive;
use super::peer::{Inner, Socket};
use read::{ask_for_unread_bytes, read};

/// How long the last data of a guest may wait for their readers.
pub const FLUSH_TIME: Duration = Duration::from_secs(5);

/// One permit for each file descriptor that a connection may take. The others are for the process's own needs: without
/// them a failover would fail.
pub static DESCRIPTORS: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    const RESERVED: u64 = 512;
    let limit = getrlimit(Resource::RLIMIT_NOFILE).map_or(1024, |(soft, _)| soft);
    let open = std::fs::read_dir("/proc/self/fd").map_or(0, Iterator::count) as u64;
    let free = limit.saturating_sub(open);
    Arc::new(Semaphore::new((free - RESERVED.min(free / 2)).min(1 << 20) as usize))
});

/// The end at which a connection has failed.
enum Broken {
    Guest,
    Host,
}

/// Copies until both directions have ended. If one end fails, or this is cancelled, both are reset: an orderly end
/// would pass a part of a stream off as the whole.
pub async fn relay(socket: Socket, stream: TcpStream) {
    let resets = |resets: bool| setsockopt(&stream, sockopt::Linger, &linger { l_onoff: resets.into(), l_linger: 0 });
    let prepared = stream.set_nodelay(true).and(lockstep_transport::keep_alive(&stream, keep_alive::IDLE));
    ask_for_unread_bytes(&stream);
    let copy = async || {
        tokio::select! {
            biased;
            ended = both_ways(&socket, &stream) => ended,
            never = keep_alive::forward_probes(&socket, &stream) => match never {},
        }
    };
    let has_ended = resets(true).is_ok() && prepared.is_ok() && copy().await.is_ok();
    if has_ended {
        let _ = resets(false);
        socket.close();
    }
}

async fn both_ways(socket: &Socket, stream: &TcpStream) -> Result<(), Broken> {
    let (mut up, mut down) = (pin!(to_guest(socket, stream)), pin!(from_guest(socket, stream)));
    let end_stream = || shutdown(stream.as_raw_fd(), Shutdown::Write).map_err(|_| Broken::Host);
    tokio::select! {
        biased;
        ended = &mut up => match ended {
            Ok(()) => tokio::select! {
                biased;
                ended = down => ended,
                _ = stream.ready(Interest::ERROR) => Err(Broken::Host),
            },
            // What the guest has sent before is still delivered.
            Err(Broken::Guest) => down.await,
            Err(Broken::Host) => Err(Broken::Host),
        },
        ended = &mut down => {
            ended.and_then(|()| end_stream())?;
            // The guest's stream is complete, whatever becomes of the other direction.
            match up.await {
                Err(Broken::Guest) => Ok(()),
                ended => ended,
            }
        }
    }
}

/// How many bytes to read for a connection that is writable.
fn room(stack: &Stack, id: Id) -> usize {
    const LEAST: usize = 2048;
    let (used, limit) = stack.memory();
    let free = stack.summary(id).and_then(|socket| socket.metrics?.send_room.checked_sub(socket.unacknowledged));
    free.filter(|_| used < limit).unwrap_or(0).max(LEAST)
}

async fn to_guest(socket: &Socket, stream: &TcpStream) -> Result<(), Broken> {
    // What was read and did not fit after all.
    let mut rest = Vec::new();
    poll_fn(|context| {
        socket.poll(context, |Inner { stack, scratch, has_ended, .. }, id, context| {
            loop {
                // This leaves the socket's error for `from_guest`, which must tell a reset from the stream's end.
                let ready = stack.readiness(id);
                if ready.failed || *has_ended {
                    return Poll::Ready(Err(Broken::Guest));
                }
                if !ready.writable {
                    return Poll::Pending;
                }
                let earlier = std::mem::take(&mut rest);
                let bytes = if earlier.is_empty() {
                    ready!(stream.poll_read_ready(context)).map_err(|_| Broken::Host)?;
                    let most = room(stack, id).min(scratch.len());
                    match read(stream, &mut scratch[..most]) {
                        Ok(0) => return Poll::Ready(stack.shutdown(id, false, true).map_err(|_| Broken::Guest)),
                        Ok(count) => &scratch[..count],
                        Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
                        Err(_) => return Poll::Ready(Err(Broken::Host)),
                    }
                } else {
                    &earlier[..]
                };
                match stack.send(id, bytes, false) {
                    Ok(count) => rest = bytes[count..].to_vec(),
                    Err(Error::WouldBlock) => {
                        rest = bytes.to_vec();
                        return Poll::Pending;
                    }
                    Err(_) => return Poll::Ready(Err(Broken::Guest)),
                }
            }
        })
    })
    .await
}

/// Succeeds if the guest has ended its stream in order, and all of it is written.
async fn from_guest(socket: &Socket, stream: &TcpStream) -> Result<(), Broken> {
    poll_fn(|context| {
        socket.poll(context, |Inner { stack, scratch, has_ended, .. }, id, context| {
            loop {
                let count = match stack.peek(id, 0, scratch) {
                    Ok(0) => return Poll::Ready(Ok(())),
                    Ok(count) => count,
                    Err(Error::WouldBlock) if !*has_ended => return Poll::Pending,
                    Err(_) => return Poll::Ready(Err(Broken::Guest)),
                };
                ready!(stream.poll_write_ready(context)).map_err(|_| Broken::Host)?;
                match stream.try_write(&scratch[..count]) {
                    Ok(written) => stack.consume(id, written),
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Err(_) => return Poll::Ready(Err(Broken::Host)),
                }
            }
        })
    })
    .await
}
