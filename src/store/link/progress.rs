//! Notes when bulk data last moved on a connection, which shows that its peer lives.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::clock::boot_clock_ns;

/// A read for this many bytes is for bulk data. Pings and reports are far shorter.
const BULK_BYTES: usize = 4 << 10;

/// See the module. Clones share their state.
#[derive(Clone, Default)]
pub struct Progress(Arc<State>);

#[derive(Default)]
struct State {
    last_ns: AtomicU64,
    is_blocked: AtomicBool,
}

impl Progress {
    /// By the boot clock. 0: never.
    #[cfg(any(test, feature = "node"))]
    pub fn last_ns(&self) -> u64 {
        self.0.last_ns.load(Relaxed)
    }

    /// Whether a write waits for the link or the peer.
    pub fn is_blocked(&self) -> bool {
        self.0.is_blocked.load(Relaxed)
    }

    /// Wraps the stream of a new connection. Its reader must ask for one message at a time.
    pub fn watch<S>(&self, stream: S) -> Watched<S> {
        self.0.is_blocked.store(false, Relaxed);
        Watched { stream, progress: self.clone() }
    }

    fn note(&self) {
        self.0.last_ns.store(boot_clock_ns(), Relaxed);
    }
}

/// A stream that notes its [`Progress`].
pub struct Watched<S> {
    stream: S,
    progress: Progress,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let wanted = buffer.remaining();
        let result = Pin::new(&mut self.stream).poll_read(context, buffer);
        if wanted >= BULK_BYTES && buffer.remaining() < wanted {
            self.progress.note();
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.stream).poll_write(context, bytes);
        // The kernel also takes bytes for a dead peer. Only a living one makes room for more.
        if self.progress.0.is_blocked.swap(result.is_pending(), Relaxed) && matches!(result, Poll::Ready(Ok(_))) {
            self.progress.note();
        }
        result
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn neither_buffered_writes_nor_short_messages_count() {
        let ((near, far), sent, received) = (duplex(1000), Progress::default(), Progress::default());
        let (mut near, mut far) = (sent.watch(near), received.watch(far));
        near.write_all(&[0; 100]).await.unwrap();
        far.read_exact(&mut [0; 100]).await.unwrap();
        assert_eq!([sent.last_ns(), received.last_ns()], [0; 2]);
        let mut buffer = [0; BULK_BYTES];
        tokio::try_join!(near.write_all(&[0; BULK_BYTES]), far.read_exact(&mut buffer)).unwrap();
        assert!(sent.last_ns() > 0 && received.last_ns() > 0);
    }
}
