//! Tests that a node whose disk had no room for the state of a log serves the log again when there is room.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lockstep_store::link;
use lockstep_store::machine_log::Token;
use lockstep_store::machine_log::message::{Reply, ReplyBody, Request, RequestBody};
use lockstep_store::machine_log::server::Logs;
use lockstep_store::wire::{Caller, Hello, put, read};
use lockstep_transport::accept::Acceptor;
use lockstep_transport::{Listener, Service};
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::time::{sleep, timeout};

use crate::files::on_a_small_disk;

/// Serves the logs, and returns their address.
async fn serve(logs: Arc<Logs>) -> String {
    let listener = Listener::bind("127.0.0.1:0", Service::Storage).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        let mut acceptor = Acceptor::new("hosts");
        loop {
            let greet = |stream, _| async { Some(BufReader::new(stream)) };
            let mut stream = acceptor.next(|| listener.accept(), greet).await;
            let Caller::MachineLog { node, log } = read::<Hello>(&mut stream).await.unwrap().0.caller else { panic!() };
            let logs = logs.clone();
            tokio::spawn(async move { logs.serve((node, log), stream).await });
        }
    });
    address
}

async fn runs_full_and_gets_room(directory: &Path) {
    let logs = Arc::new(Logs::open(&directory.join("logs"), Arc::new(|_| None)).unwrap());
    let (node, address) = (logs.identity(), serve(logs).await);
    let seals = async |log, generation| {
        let mut stream = link::call(Some(address.clone()), Caller::MachineLog { node, log }).await.unwrap();
        let mut frame = Vec::new();
        put(&mut frame, &Request { token: Token { epoch: generation, generation }, body: RequestBody::Seal });
        stream.write_all(&frame).await.is_ok()
            && matches!(read::<Reply>(&mut stream).await, Ok((Reply { body: ReplyBody::Sealed(_), .. }, _)))
    };
    assert!(seals(1, 1).await);
    // Log 1 has used up its reserve, and log 2 is new.
    fs::remove_file(directory.join("logs/0000000000000001/reserve")).unwrap();
    fs::write(directory.join("filler"), vec![1; 2 << 20]).unwrap_err();
    assert!(!seals(1, 2).await && !seals(2, 2).await);
    fs::remove_file(directory.join("filler")).unwrap();
    while !(seals(1, 2).await && seals(2, 2).await) {
        sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn a_log_is_served_again_when_its_disk_has_room() {
    match std::env::var_os("LOCKSTEP_SMALL_DISK") {
        Some(directory) => timeout(Duration::from_secs(60), runs_full_and_gets_room(directory.as_ref())).await.unwrap(),
        None => on_a_small_disk("full_disk::a_log_is_served_again_when_its_disk_has_room"),
    }
}
