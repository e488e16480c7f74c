//! What agents and their clients send to each other, and the files in which agents keep a guest's output. The real
//! server and client run, over a connection on this host.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::time::Duration;

use lockstep_cluster::files::{self, Directory, Server};
use lockstep_hypervisor::console::stored::{Piece, Segment};
use lockstep_operations::logs::keep_last_lines;
use xxhash_rust::xxh3::xxh3_64;

use crate::wait;

const SEGMENT: Segment = Segment { boot: 1, start: 0 };

/// A valid frame, whose length is the first byte, and the other bytes as they are.
fn framed(bytes: &[u8]) -> Vec<u8> {
    let Some((length, rest)) = bytes.split_first() else { return Vec::new() };
    let (payload, rest) = rest.split_at(rest.len().min((*length).into()));
    [&(payload.len() as u32).to_be_bytes()[..], &xxh3_64(payload).to_be_bytes(), payload, rest].concat()
}

/// Sends all, and reads until the other side closes the connection. It may do so at any time.
fn exchange(mut stream: TcpStream, bytes: &[u8]) -> Vec<u8> {
    let _ = stream.write_all(&framed(bytes)).and_then(|()| stream.shutdown(Shutdown::Write));
    stream.set_read_timeout(Some(Duration::from_secs(20))).expect("a socket");
    let mut received = Vec::new();
    let is_stuck = stream.read_to_end(&mut received).is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    assert!(!is_stuck, "the other side answers, or closes the connection");
    received
}

/// What a client sends to an agent's port.
pub fn server(bytes: &[u8]) {
    const PRIVATE: &[u8] = b"what only the agent may read";
    let data = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let logs = Directory::Logs("vm".into()).path(data.path());
    std::fs::create_dir_all(&logs).expect("a directory");
    std::fs::write(logs.join(SEGMENT.name()), b"\x02\0\0\0a\n").expect("a file");
    std::fs::write(data.path().join("vm"), PRIVATE).expect("a file");
    let bytes = bytes.to_vec();
    let answer = wait(async {
        let server = Server::bind(Ipv4Addr::LOCALHOST.into(), Some(0), data.path()).await.expect("a port");
        let stream = TcpStream::connect(server.address().expect("its address")).expect("it listens");
        tokio::select! {
            () = server.serve() => unreachable!("it serves for ever"),
            answer = tokio::task::spawn_blocking(move || exchange(stream, &bytes)) => answer.expect("an answer"),
        }
    });
    assert!(!answer.ends_with(PRIVATE));
}

/// What an agent sends to a client. The first byte chooses the request.
pub fn client(bytes: &[u8]) {
    let Some((kind, bytes)) = bytes.split_first() else { return };
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its address").to_string();
    let (logs, file) = (Directory::Logs("vm".into()), tempfile::tempfile_in("/dev/shm").expect("a file"));
    std::thread::scope(|scope| {
        scope.spawn(|| exchange(listener.accept().expect("the client").0, bytes));
        match kind % 3 {
            0 => {
                let listed = wait(files::list(&address, logs)).unwrap_or_default();
                assert!(listed.iter().all(|file| !file.name.contains('/') && !file.name.starts_with('.')));
            }
            1 => drop(wait(files::fetch(&address, (logs, "name"), 0, &file, |_, _| ()))),
            _ => drop(wait(files::put(&address, 7, file.into(), |_, _| ()))),
        }
    });
}

/// The name of a file with a guest's output, and its content. The guest may have taken control of their writer.
pub fn stored_output(bytes: &[u8]) {
    let (name, file) = bytes.split_at(bytes.len().min(SEGMENT.name().len()));
    let segment = Segment::parse(&String::from_utf8_lossy(name)).unwrap_or(SEGMENT);
    let pieces = segment.pieces(file);
    let text = |pieces: &[_]| -> Vec<u8> { pieces.iter().flat_map(|piece: &Piece| piece.bytes.clone()).collect() };
    assert!(text(&pieces).len() <= file.len());
    for lines in 0..3 {
        let mut last = pieces.clone();
        keep_last_lines(&mut last, lines);
        assert!(text(&pieces).ends_with(&text(&last)));
    }
}
