//! Accepts incoming connections for all of lockstep's servers. Silent, slow and broken clients cannot keep others out.
//!
//! An [`Acceptor`] returns a connection once its first message has arrived. There is a time limit for that message, and
//! a limit for the number of connections that wait for one: if there are too many, the oldest is closed. [`with_write_timeout`]
//! adds a time limit to writes, for clients that stop reading.

use std::collections::VecDeque;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until, timeout};
use tokio_io_timeout::TimeoutWriter;

/// Time limit for the first message of a connection.
pub const GREETING_TIME: Duration = Duration::from_secs(10);
/// The most connections that may wait for their first message.
pub const GREETINGS: usize = 64;
/// Time limit for the peer to read something of what is written to it.
pub const TAKING_TIME: Duration = Duration::from_secs(10);
/// Pause after `accept` has failed.
const PAUSE: Duration = Duration::from_millis(100);

/// Accepts connections. `T` is the result of reading a connection's first message.
pub struct Acceptor<T> {
    /// Who connects, for messages.
    whose: &'static str,
    /// Time limit for the first message.
    time: Duration,
    greetings: JoinSet<Option<T>>,
    /// Connections that wait for their first message, the oldest first.
    under_way: VecDeque<AbortHandle>,
    /// When to call `accept` again, if the last call has failed.
    again_at: Option<Instant>,
}

impl<T: Send + 'static> Acceptor<T> {
    /// Accepts connections of `whose` (for example "clients"), with [`GREETING_TIME`] for the first message.
    pub fn new(whose: &'static str) -> Self {
        Self::with_time(whose, GREETING_TIME)
    }

    /// The same with another time limit, for greetings that consist of several messages.
    pub fn with_time(whose: &'static str, time: Duration) -> Self {
        Acceptor { whose, time, greetings: JoinSet::new(), under_way: VecDeque::new(), again_at: None }
    }

    /// Waits until no connection waits for its first message.
    pub async fn finish(&mut self) {
        while self.greetings.join_next().await.is_some() {}
    }

    /// Returns the next connection for which `greet`, which reads the first message, has returned a result. Cancelling
    /// the wait loses nothing.
    pub async fn next<S, A, G>(&mut self, accept: impl Fn() -> A, greet: impl Fn(S, SocketAddr) -> G) -> T
    where
        A: Future<Output = io::Result<(S, SocketAddr)>>,
        G: Future<Output = Option<T>> + Send + 'static,
    {
        loop {
            let again_at = self.again_at;
            let accepting = async {
                if let Some(at) = again_at {
                    sleep_until(at).await;
                }
                accept().await
            };
            tokio::select! {
                biased;
                Some(greeted) = self.greetings.join_next() => {
                    if let Ok(Some(greeted)) = greeted {
                        return greeted;
                    }
                }
                accepted = accepting => match accepted {
                    Ok((stream, from)) => {
                        self.again_at = None;
                        self.under_way.retain(|greeting| !greeting.is_finished());
                        if self.under_way.len() >= GREETINGS {
                            self.close_oldest();
                        }
                        let greeting = timeout(self.time, greet(stream, from));
                        self.under_way.push_back(self.greetings.spawn(async move { greeting.await.ok().flatten() }));
                    }
                    Err(error) => self.failed(&error),
                },
            }
        }
    }

    fn close_oldest(&mut self) {
        if let Some(oldest) = self.under_way.pop_front() {
            oldest.abort();
        }
    }

    fn failed(&mut self, error: &io::Error) {
        if error.kind() == io::ErrorKind::ConnectionAborted {
            return;
        }
        if self.again_at.is_none() {
            tracing::warn!(%error, "cannot accept connections of {}", self.whose);
        }
        self.again_at = Some(Instant::now() + PAUSE);
        // Usually there are no file descriptors left. Free one: the oldest silent connection is the least useful.
        self.close_oldest();
    }
}

/// A writer that fails when the peer has read nothing for [`TAKING_TIME`].
pub type TimedWriter<W> = Pin<Box<TimeoutWriter<W>>>;

/// Adds the time limit to a writer.
pub fn with_write_timeout<W: AsyncWrite>(writer: W) -> TimedWriter<W> {
    let mut writer = TimeoutWriter::new(writer);
    writer.set_timeout(Some(TAKING_TIME));
    Box::pin(writer)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
    use tokio::sync::{Mutex, mpsc};

    const FROM: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::LOCALHOST), 1);

    /// Reads the first byte.
    async fn first(mut stream: DuplexStream, _: SocketAddr) -> Option<u8> {
        stream.read_u8().await.ok()
    }

    #[tokio::test(start_paused = true)]
    async fn silent_connections_keep_nobody_out() {
        let (connect, incoming) = mpsc::unbounded_channel();
        let incoming = Mutex::new(incoming);
        let accept = || async { Ok((incoming.lock().await.recv().await.expect("a connection"), FROM)) };
        let call = || {
            let (near, far) = duplex(1);
            connect.send(far).unwrap();
            near
        };
        let mut silent: Vec<DuplexStream> = (0..3 * GREETINGS).map(|_| call()).collect();
        let mut speaks = call();
        speaks.write_all(b"x").await.unwrap();
        let mut acceptor = Acceptor::new("tests");
        let begun = Instant::now();
        assert_eq!(acceptor.next(&accept, first).await, b'x');
        assert_eq!(begun.elapsed(), Duration::ZERO, "it had to wait for others");
        // The oldest ones were closed to make room. The rest are closed when their time limit is over.
        let rest = silent.split_off(2 * GREETINGS + 1);
        for mut closed in silent {
            assert_eq!(closed.read(&mut [0]).await.unwrap(), 0);
        }
        assert!(timeout(2 * GREETING_TIME, acceptor.next(&accept, first)).await.is_err());
        for mut closed in rest {
            assert_eq!(closed.read(&mut [0]).await.unwrap(), 0);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn accepting_rests_after_a_failure_however_often_it_is_asked() {
        let attempts = AtomicUsize::new(0);
        let accept = || async {
            attempts.fetch_add(1, SeqCst);
            Err(io::Error::from_raw_os_error(24))
        };
        let mut acceptor = Acceptor::new("tests");
        let end = Instant::now() + 10 * PAUSE;
        // Like a loop that also waits for other things.
        while Instant::now() < end {
            let _ = timeout(Duration::from_millis(1), acceptor.next(&accept, first)).await;
        }
        assert!((5..=11).contains(&attempts.load(SeqCst)), "{attempts:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn whoever_takes_nothing_is_given_up() {
        let (near, mut far) = duplex(10);
        let mut writer = with_write_timeout(near);
        writer.write_all(&[0; 10]).await.unwrap();
        let begun = Instant::now();
        let error = writer.write_all(&[0; 10]).await.unwrap_err();
        assert_eq!((error.kind(), begun.elapsed().as_secs()), (io::ErrorKind::TimedOut, TAKING_TIME.as_secs()));
        far.read_exact(&mut [0; 10]).await.unwrap();
        writer.write_all(&[0; 10]).await.unwrap();
    }
}
