//! Clients that send nonsense, too much, or read nothing cannot keep others out, and take limited memory.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use lockstep_store::nbd::protocol::{MAX_REQUEST, OptionHeader, Request, command, option};
use lockstep_store::nbd::server::serve;
use lockstep_store::volume::Volume;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};

/// A volume whose reads wait for a permit, and which counts them.
struct Gate {
    permits: Semaphore,
    reads: AtomicUsize,
    bytes: AtomicU64,
}

impl Volume for Gate {
    fn size(&self) -> u64 {
        1 << 40
    }

    fn read_only(&self) -> bool {
        false
    }

    async fn read(&self, _: u64, length: u32) -> io::Result<Bytes> {
        self.reads.fetch_add(1, SeqCst);
        self.bytes.fetch_add(length.into(), SeqCst);
        self.permits.acquire().await.map_err(io::Error::other)?.forget();
        Ok(vec![0; length as usize].into())
    }

    async fn write(&self, _: u64, _: Bytes, _: bool) -> io::Result<()> {
        Ok(())
    }

    async fn clear(&self, _: u64, _: u64, _: bool, _: bool) -> io::Result<()> {
        Ok(())
    }

    async fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

async fn start() -> (Arc<Gate>, u16) {
    let gate = Arc::new(Gate { permits: Semaphore::new(0), reads: AtomicUsize::new(0), bytes: AtomicU64::new(0) });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let exports = Arc::new([("gate".to_string(), gate.clone())].into());
    tokio::spawn(serve(listener, watch::channel(exports).1));
    (gate, port)
}

/// Connects to the export with the shortest handshake.
async fn connect(port: u16) -> TcpStream {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let option = OptionHeader { option: option::EXPORT_NAME, length: 4 };
    stream.write_all(&[&[0, 0, 0, 3][..], &option.encode(), b"gate"].concat()).await.unwrap();
    stream.read_exact(&mut [0; 18 + 10]).await.unwrap();
    stream
}

fn read(length: u32) -> [u8; Request::BYTES] {
    Request { flags: 0, command: command::READ, cookie: 1, at: 0, length }.encode()
}

/// Waits until the volume has been asked `count` times, and a little longer for any that are too many.
async fn asked(gate: &Gate, count: usize) -> usize {
    while gate.reads.load(SeqCst) < count {
        tokio::time::sleep(std::time::Duration::from_millis(5)).await;
    }
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    gate.reads.load(SeqCst)
}

#[tokio::test]
async fn one_connection_has_a_limited_number_of_requests_and_bytes_in_flight() {
    let (gate, port) = start().await;
    let mut many = connect(port).await;
    many.write_all(&read(1).repeat(1000)).await.unwrap();
    assert_eq!(asked(&gate, 128).await, 128);
    // Another connection is not held up by that.
    let mut large = connect(port).await;
    large.write_all(&read(MAX_REQUEST / 4).repeat(10)).await.unwrap();
    assert_eq!(asked(&gate, 128 + 4).await, 128 + 4);
    assert_eq!(gate.bytes.load(SeqCst), 128 + u64::from(MAX_REQUEST));
    // All are answered in the end.
    gate.permits.add_permits(1010);
    many.read_exact(&mut vec![0; 1000 * (16 + 1)]).await.unwrap();
    large.read_exact(&mut vec![0; 10 * (16 + MAX_REQUEST as usize / 4)]).await.unwrap();
}

#[tokio::test]
async fn bytes_that_are_no_nbd_end_their_connection_only() {
    let (gate, port) = start().await;
    gate.permits.add_permits(10);
    let mut good = connect(port).await;
    let too_long = Request { flags: 0, command: command::WRITE, cookie: 1, at: 0, length: MAX_REQUEST + 1 };
    for bad in [[0xff; Request::BYTES], too_long.encode()] {
        let mut stream = connect(port).await;
        stream.write_all(&bad).await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "it goes on");
    }
    for hello in [&b"GET / HTTP/1.1\r\n\r\n"[..], &[0, 0, 0, 3, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16]]
    {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
        stream.write_all(hello).await.unwrap();
        // The server may end the connection before it has read everything: then this is an error.
        let _ = stream.read_to_end(&mut Vec::new()).await;
    }
    good.write_all(&read(512)).await.unwrap();
    good.read_exact(&mut [0; 16 + 512]).await.unwrap();
}

#[tokio::test]
async fn a_client_that_reads_nothing_is_given_up() {
    let (gate, port) = start().await;
    gate.permits.add_permits(1000);
    let mut deaf = connect(port).await;
    deaf.write_all(&read(MAX_REQUEST).repeat(20)).await.unwrap();
    // More than the kernel's buffers hold. The server ends the connection when its time limit is over, before all
    // requests were made.
    while Arc::strong_count(&gate) > 2 {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
    assert!(gate.reads.load(SeqCst) < 20);
}
