//! Keeps a session alive in place of the ZooKeeper client, on a connection that passes through this process.
//!
//! The client looks at its clock twenty times in each time-out, and each look wakes two threads. So it is told of a
//! time-out in which that does not matter. This module pings the server, and ends the connection if that is silent, both
//! as soon as the client would have.

use std::io;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use lockstep_transport::timer::Pulse;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep_until};

/// The time-out in which the client believes, ms.
const TOLD_TIMEOUT_MS: u32 = 200_000;
/// The number of each ping and of its answer, which follows the length of the frame.
const PING_XID: [u8; 4] = (-2_i32).to_be_bytes();
/// A ping: length, number and operation.
const PING: [[u8; 4]; 3] = [8_u32.to_be_bytes(), PING_XID, 11_u32.to_be_bytes()];
/// Where the server's first frame has the time-out, in ms.
const TIMEOUT_AT: usize = 8;
/// The longest frame, and the least room for a read.
const MAX_FRAME: usize = 256 << 20;
const READ_BYTES: usize = 16 << 10;

/// What the two directions of a connection share.
#[derive(Default)]
struct Pings {
    is_due: Notify,
    /// One of this module's pings has no answer yet.
    is_open: AtomicBool,
    /// How many of the client's have none. All answers are alike, so it gets the next ones.
    of_client: AtomicUsize,
    /// Something has come from the server since the last look.
    has_heard: AtomicBool,
}

/// Passes frames on in both directions. Returns `Ok` if the client has closed the connection.
pub(super) async fn carry(client: impl AsyncRead + AsyncWrite, server: impl AsyncRead + AsyncWrite) -> io::Result<()> {
    let ((from_client, to_client), (from_server, to_server)) = (tokio::io::split(client), tokio::io::split(server));
    let (pings, (granted, timeout)) = (Pings::default(), oneshot::channel());
    tokio::select! {
        // A process that was suspended must read what has come meanwhile, before it finds the server silent.
        biased;
        ended = pings.pass_answers(from_server, to_client, granted) => ended,
        ended = async { pings.watch(timeout.await.map_err(io::Error::other)?).await } => ended,
        ended = pings.pass_requests(from_client, to_server) => ended,
    }
}

impl Pings {
    /// Has the server pinged five times in each `timeout`. Fails if it says nothing for a quarter of that after a ping.
    async fn watch(&self, timeout: Duration) -> io::Result<()> {
        let (mut pulse, mut asked_at) = (Pulse::default(), Instant::now());
        loop {
            pulse.tick(timeout / 5).await;
            if !self.has_heard.load(Relaxed) {
                sleep_until(asked_at + timeout / 4).await;
            }
            if !self.has_heard.swap(false, Relaxed) {
                return Err(io::ErrorKind::TimedOut.into());
            }
            asked_at = Instant::now();
            if !self.is_open.swap(true, Relaxed) {
                self.is_due.notify_one();
            }
        }
    }

    async fn pass_requests(&self, mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) -> io::Result<()> {
        let (mut buffer, mut out) = (Vec::new(), Vec::new());
        loop {
            tokio::select! {
                () = self.is_due.notified() => out.extend(PING.as_flattened()),
                is_open = read(&mut from, &mut buffer) => if !is_open? {
                    return to.shutdown().await;
                },
            }
            pass_frames(&mut buffer, &mut out, |frame| {
                self.of_client.fetch_add(usize::from(frame == PING.as_flattened()), Relaxed);
                true
            })?;
            write(&mut to, &mut out).await?;
        }
    }

    async fn pass_answers(
        &self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        granted: oneshot::Sender<Duration>,
    ) -> io::Result<()> {
        let (mut buffer, mut out, mut granted) = (Vec::new(), Vec::new(), Some(granted));
        while read(&mut from, &mut buffer).await? {
            self.has_heard.store(true, Relaxed);
            pass_frames(&mut buffer, &mut out, |frame| {
                if let Some(granted) = granted.take() {
                    // Without a time-out there is no session, and the client ends the connection.
                    let _ = granted.send(replace_timeout(frame).unwrap_or(Duration::from_secs(1)));
                } else if frame[4..].starts_with(&PING_XID) {
                    if self.of_client.load(Relaxed) == 0 {
                        self.is_open.store(false, Relaxed);
                        return false;
                    }
                    self.of_client.fetch_sub(1, Relaxed);
                }
                true
            })?;
            write(&mut to, &mut out).await?;
        }
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}

/// Puts [`TOLD_TIMEOUT_MS`] into the server's first frame. Returns the time-out that was there.
fn replace_timeout(frame: &mut [u8]) -> Option<Duration> {
    let field = frame.get_mut(TIMEOUT_AT..)?.first_chunk_mut()?;
    let granted_ms = u64::try_from(i32::from_be_bytes(*field)).ok().filter(|ms| *ms > 0)?;
    *field = TOLD_TIMEOUT_MS.to_be_bytes();
    Some(Duration::from_millis(granted_ms))
}

/// Takes all whole frames out of `buffer`, and appends those to `out` that `passes`. A frame begins with its length.
fn pass_frames(buffer: &mut Vec<u8>, out: &mut Vec<u8>, mut passes: impl FnMut(&mut [u8]) -> bool) -> io::Result<()> {
    let mut used = 0;
    while let Some(length) = buffer[used..].first_chunk().map(|length| u32::from_be_bytes(*length) as usize) {
        if length > MAX_FRAME {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let Some(frame) = buffer.get_mut(used..used + 4 + length) else { break };
        if passes(frame) {
            out.extend_from_slice(frame);
        }
        used += frame.len();
    }
    buffer.drain(..used);
    Ok(())
}

/// Returns false at the end of the stream.
async fn read(from: &mut (impl AsyncRead + Unpin), buffer: &mut Vec<u8>) -> io::Result<bool> {
    buffer.reserve(READ_BYTES);
    Ok(from.read_buf(buffer).await? > 0)
}

async fn write(to: &mut (impl AsyncWrite + Unpin), out: &mut Vec<u8>) -> io::Result<()> {
    if !out.is_empty() {
        to.write_all(out).await?;
        out.clear();
        to.flush().await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::io::{DuplexStream, duplex};

    use super::*;

    fn frame(words: &[i32]) -> Vec<u8> {
        [4 * words.len() as i32].iter().chain(words).flat_map(|word| word.to_be_bytes()).collect()
    }

    async fn expect(stream: &mut DuplexStream, words: &[i32]) {
        let mut bytes = vec![0; frame(words).len()];
        stream.read_exact(&mut bytes).await.unwrap();
        assert_eq!(bytes, frame(words));
    }

    #[tokio::test]
    async fn the_server_is_pinged_unseen_by_the_client_until_it_is_silent() {
        let ((mut client, near), (mut server, far)) = (duplex(1024), duplex(1024));
        let (ping, pong, answer) = ([-2, 11], [-2, 0, 0, 0], [1, 0, 0, 0]);
        let talk = async {
            server.write_all(&frame(&[0, 1000, 0, 7])).await.unwrap();
            expect(&mut client, &[0, TOLD_TIMEOUT_MS as i32, 0, 7]).await;
            expect(&mut server, &ping).await;
            client.write_all(&frame(&ping)).await.unwrap();
            expect(&mut server, &ping).await;
            for byte in [frame(&pong), frame(&pong), frame(&answer)].concat() {
                server.write_u8(byte).await.unwrap();
                tokio::task::yield_now().await;
            }
            expect(&mut client, &pong).await;
            expect(&mut client, &answer).await;
            expect(&mut server, &ping).await;
        };
        let (ended, ()) = tokio::join!(carry(near, far), talk);
        assert_eq!(ended.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}
