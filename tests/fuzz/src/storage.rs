//! What storage nodes, NBD servers and their clients send to each other. The NBD targets run the real server and
//! client, over a connection on this host.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use lockstep_store::machine_log::message::Request;
use lockstep_store::nbd::client::Client;
use lockstep_store::nbd::server::serve;
use lockstep_store::volume::File;
use lockstep_store::wire::{self, Answer, Hello, NodeFrame};
use tokio::sync::watch;
use xxhash_rust::xxh3::xxh3_64;

use crate::wait;

/// The size of the volume that the server offers.
const VOLUME_BYTES: u64 = 64 << 10;

/// A frame to a storage node, or from one. The first byte chooses its type.
pub fn node(bytes: &[u8]) {
    let Some((kind, payload)) = bytes.split_first() else { return };
    let frame = [&(payload.len() as u32).to_be_bytes()[..], &xxh3_64(payload).to_be_bytes(), payload].concat();
    let mut reader = &frame[..];
    match kind % 4 {
        0 => drop(wait(wire::read::<Hello>(&mut reader))),
        1 => drop(wait(wire::read::<NodeFrame>(&mut reader))),
        2 => drop(wait(wire::read::<Answer>(&mut reader))),
        _ => drop(wait(wire::read::<Request>(&mut reader)).map(|(request, _)| request.check())),
    }
}

/// What a client sends to a storage node's NBD port.
pub fn nbd_server(bytes: &[u8]) {
    static SERVER: LazyLock<SocketAddr> = LazyLock::new(|| {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("its address");
        listener.set_nonblocking(true).expect("a socket");
        std::thread::spawn(move || {
            let image = tempfile::NamedTempFile::new_in("/dev/shm").expect("a file");
            image.as_file().set_len(VOLUME_BYTES).expect("room for it");
            let volume = Arc::new(File::open(image.path(), false).expect("the volume"));
            let (_keep, exports) = watch::channel(Arc::new(BTreeMap::from([("disk".to_owned(), volume)])));
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
            runtime.block_on(async {
                let listener = tokio::net::TcpListener::from_std(listener).expect("a socket");
                serve(listener, exports).await;
            });
        });
        address
    });
    let mut stream = TcpStream::connect(*SERVER).expect("it listens");
    // The server may close the connection at any time.
    let _ = stream.write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write));
    stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a socket");
    let end = std::io::copy(&mut stream, &mut std::io::sink());
    let is_stuck = end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock);
    assert!(!is_stuck, "the server answers, or closes the connection");
}

/// What an NBD server sends to its client.
pub fn nbd_client(bytes: &[u8]) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = listener.local_addr().expect("its address");
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut stream, _) = listener.accept().expect("the client");
            let _ = stream.write_all(bytes).and_then(|()| stream.shutdown(Shutdown::Write));
            // Closing the connection before the client's data is read would discard what the client has not read.
            let _ = stream.read_to_end(&mut Vec::new());
        });
        if let Ok(client) = Client::connect(address, "disk", Duration::from_secs(5)) {
            let mut buffer = [0; 512];
            let _ = client.read(&mut buffer, 0).and_then(|()| client.write(&buffer, 512));
            client.close();
        }
    });
}
