//! A disk on an NBD server loses nothing when the server or the connection fails. Requests wait, and what they wait for
//! is named.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

use std::fs;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::sleep;
use std::time::{Duration, Instant};

use bytes::Bytes;
use lockstep_store::nbd::client::ConnectError;
use lockstep_store::nbd::remote::{ExportError, Remote, Unreachable};
use lockstep_store::nbd::server::serve;
use lockstep_store::volume::{File, Volume};
use tokio::runtime::Runtime;
use tokio::sync::watch;
use tokio::task::JoinHandle;

const SIZE: u64 = 4 << 20;
const BLOCK: usize = 4096;
const PATIENCE: Duration = Duration::from_secs(60);

/// Waits until no other test runs. A child that one of them starts holds the listeners of all until its `exec`, and their
/// ports could not be bound again.
fn turn() -> MutexGuard<'static, ()> {
    static TURN: Mutex<()> = Mutex::new(());
    TURN.lock().unwrap_or_else(PoisonError::into_inner)
}

/// An address that stays free while its server is down: the kernel gives this port to no other socket.
fn free_address() -> SocketAddr {
    static COUNT: AtomicU8 = AtomicU8::new(1);
    let [_, _, high, low] = std::process::id().to_be_bytes();
    ([127, high, low, COUNT.fetch_add(1, SeqCst)], 10808).into()
}

fn connect(address: SocketAddr, export: &str) -> Result<Remote, ExportError> {
    Remote::connect(format!("nbd://{address}/{export}").parse().unwrap(), false)
}

#[track_caller]
fn wait_until(mut holds: impl FnMut() -> bool) {
    let begun = Instant::now();
    while !holds() {
        assert!(begun.elapsed() < PATIENCE, "it does not happen");
        sleep(Duration::from_millis(5));
    }
}

/// Makes a request until the server has answered it.
fn again<T>(mut make: impl FnMut() -> io::Result<T>) -> T {
    let begun = Instant::now();
    loop {
        match make() {
            Ok(done) => return done,
            Err(error) if error.get_ref().is_some_and(|inner| inner.is::<Unreachable>()) => {
                assert!(begun.elapsed() < PATIENCE, "{error}");
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// `nbdkit`, which is killed at the end.
struct Nbdkit(Child);

impl Nbdkit {
    fn start(address: SocketAddr, arguments: &[&str]) -> Self {
        let mut command = Command::new("nbdkit");
        let (ip, port) = (address.ip().to_string(), address.port().to_string());
        command.args(["--foreground", "--ipaddr", &ip, "--port", &port]).args(arguments);
        let server = Nbdkit(command.stdin(Stdio::null()).spawn().unwrap());
        wait_until(|| TcpStream::connect(address).is_ok());
        server
    }
}

impl Drop for Nbdkit {
    fn drop(&mut self) {
        self.0.kill().unwrap();
        self.0.wait().unwrap();
    }
}

/// Our server in this process. It can start again with another volume, at the same address. What it was doing goes on.
struct Server {
    runtime: Runtime,
    address: SocketAddr,
    serving: Option<JoinHandle<()>>,
}

impl Server {
    fn new() -> Self {
        Server { runtime: Runtime::new().unwrap(), address: free_address(), serving: None }
    }

    fn stop(&mut self) {
        if let Some(serving) = self.serving.take() {
            serving.abort();
            let _ = self.runtime.block_on(serving);
        }
    }

    fn serves(&mut self, volume: &Arc<impl Volume>) {
        self.stop();
        let listener = self.runtime.block_on(tokio::net::TcpListener::bind(self.address)).unwrap();
        let exports = watch::channel(Arc::new([("disk".to_string(), volume.clone())].into())).1;
        self.serving = Some(self.runtime.spawn(serve(listener, exports)));
    }
}

fn file(path: &Path, size: u64, read_only: bool) -> Arc<File> {
    fs::File::options().write(true).create(true).truncate(false).open(path).unwrap().set_len(size).unwrap();
    Arc::new(File::open(path, read_only).unwrap())
}

#[test]
fn nothing_is_lost_when_nbdkit_is_killed_and_started_again() {
    let _turn = turn();
    let file = tempfile::NamedTempFile::new().unwrap();
    file.as_file().set_len(SIZE).unwrap();
    let (address, arguments) = (free_address(), ["file", file.path().to_str().unwrap()]);
    let mut server = Some(Nbdkit::start(address, &arguments));
    let remote = connect(address, "").unwrap();
    assert_eq!(remote.export().size, SIZE);
    let over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        // Each thread writes blocks of its own and reads them back.
        let threads = [0, 1, 2, 3_usize].map(|thread| {
            let (remote, over) = (&remote, &over);
            scope.spawn(move || {
                let mut written = 0_usize;
                while !over.load(SeqCst) || written == 0 {
                    let at = ((written * 4 + thread) * BLOCK) as u64 % SIZE;
                    let data = [(written % 251) as u8 + 1; BLOCK];
                    assert_eq!(again(|| remote.write(&data, at)), BLOCK);
                    let mut back = [0; BLOCK];
                    assert_eq!(again(|| remote.read(&mut back, at)), BLOCK);
                    assert!(back == data, "thread {thread}, write {written}");
                    written += 1;
                }
                written
            })
        });
        for _ in 0..2 {
            sleep(Duration::from_millis(200));
            drop(server.take());
            sleep(Duration::from_millis(200));
            server = Some(Nbdkit::start(address, &arguments));
            wait_until(|| remote.trouble().is_none());
        }
        over.store(true, SeqCst);
        let written: usize = threads.into_iter().map(|thread| thread.join().unwrap()).sum();
        println!("{written} blocks written");
    });
}

/// Keeps one block in memory. The first write takes longer than its connection lasts.
#[derive(Default)]
struct Late {
    block: Mutex<Bytes>,
    begun: AtomicUsize,
    made: Mutex<Vec<u8>>,
}

impl Volume for Late {
    fn size(&self) -> u64 {
        BLOCK as u64
    }

    fn read_only(&self) -> bool {
        false
    }

    async fn read(&self, _: u64, _: u32) -> io::Result<Bytes> {
        Ok(self.block.lock().unwrap().clone())
    }

    async fn write(&self, _: u64, data: Bytes, stable: bool) -> io::Result<()> {
        assert!(stable, "a server that fails would lose it");
        if self.begun.fetch_add(1, SeqCst) == 0 {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        self.made.lock().unwrap().push(data[0]);
        *self.block.lock().unwrap() = data;
        Ok(())
    }

    async fn clear(&self, _: u64, _: u64, _: bool, _: bool) -> io::Result<()> {
        Ok(())
    }

    async fn flush(&self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn a_write_that_the_server_makes_late_undoes_no_later_one() {
    let _turn = turn();
    let (mut server, volume) = (Server::new(), Arc::new(Late::default()));
    server.serves(&volume);
    let remote = connect(server.address, "disk").unwrap();
    std::thread::scope(|scope| {
        let guest = scope.spawn(|| {
            again(|| remote.write(&[1; BLOCK], 0));
            again(|| remote.write(&[2; BLOCK], 0));
        });
        wait_until(|| volume.begun.load(SeqCst) > 0);
        // The connection ends, and the first write goes on.
        server.serves(&volume);
        guest.join().unwrap();
    });
    assert_eq!(*volume.made.lock().unwrap(), [1, 1, 2]);
}

/// A server of something else.
fn speaks_http(listener: &TcpListener) {
    let (mut stream, _) = listener.accept().unwrap();
    let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\n\r\n");
}

#[test]
fn an_export_that_cannot_be_a_disk_is_refused_with_the_reason() {
    let _turn = turn();
    let directory = tempfile::tempdir().unwrap();
    let mut server = Server::new();
    assert!(matches!(connect(server.address, "disk"), Err(ExportError::Connect(ConnectError::Io(_)))));
    server.serves(&file(&directory.path().join("disk"), SIZE, true));
    assert!(matches!(connect(server.address, "disk"), Err(ExportError::ReadOnly)));
    assert!(matches!(connect(server.address, "other"), Err(ExportError::Connect(ConnectError::Refused { .. }))));
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let other = std::thread::spawn(move || speaks_http(&listener));
    assert!(matches!(connect(address, "disk"), Err(ExportError::Connect(ConnectError::Protocol(_)))));
    other.join().unwrap();
    let address = free_address();
    let _serial = Nbdkit::start(address, &["--filter=multi-conn", "memory", "1M", "multi-conn-mode=disable"]);
    assert!(matches!(connect(address, ""), Err(ExportError::Caches)));
}

#[test]
fn a_write_waits_until_its_export_is_there_as_before_and_says_for_what() {
    let _turn = turn();
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("disk");
    let mut server = Server::new();
    server.serves(&file(&path, SIZE, false));
    let remote = connect(server.address, "disk").unwrap();
    let waits_for = |why: &str| {
        wait_until(|| remote.trouble().is_some_and(|trouble| trouble.contains(why)));
    };
    std::thread::scope(|scope| {
        server.stop();
        let write = scope.spawn(|| again(|| remote.write(&[7; BLOCK], SIZE - BLOCK as u64)));
        waits_for("Connection refused");
        server.serves(&file(&path, SIZE / 2, false));
        waits_for("had 4194304 bytes, and now has 2097152");
        server.serves(&file(&path, SIZE, true));
        waits_for("is read-only");
        server.stop();
        let listener = TcpListener::bind(server.address).unwrap();
        speaks_http(&listener);
        waits_for("does not speak NBD");
        drop(listener);
        assert!(!write.is_finished());
        server.serves(&file(&path, SIZE, false));
        assert_eq!(write.join().unwrap(), BLOCK);
    });
    assert_eq!(remote.trouble(), None);
    assert_eq!(fs::read(&path).unwrap()[SIZE as usize - BLOCK..], [7; BLOCK]);
}

#[test]
fn a_server_without_fua_is_told_to_flush_after_each_write() {
    let _turn = turn();
    let log = tempfile::NamedTempFile::new().unwrap();
    let address = free_address();
    let logfile = format!("logfile={}", log.path().display());
    let mut arguments = vec!["--filter=log", "eval", "get_size=echo 1M", "pread=head -c $3 /dev/zero"];
    arguments.extend(["pwrite=cat >/dev/null", "flush=exit 0", "can_write=exit 0", "can_flush=exit 0"]);
    arguments.extend(["can_fua=echo none", "can_multi_conn=exit 0", &logfile]);
    let _server = Nbdkit::start(address, &arguments);
    let remote = connect(address, "").unwrap();
    for _ in 0..2 {
        again(|| remote.write(&[1; BLOCK], 0));
    }
    let log = fs::read_to_string(log.path()).unwrap();
    let made: Vec<&str> = log.split_whitespace().filter(|word| ["Write", "Flush"].contains(word)).collect();
    assert_eq!(made, ["Flush", "Write", "Flush", "Write", "Flush"]);
}
