//! Tests that lockstep's client waits longer for an overloaded arbiter, instead of connecting again and again,
//! and that commands outlast an election.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_arbiter::ensemble::PATIENCE;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_testbed::ensemble::{Arbiters, Kind};
use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use support::eventually;

/// Longer than a client with the shortest session waits.
const DELAY: Duration = Duration::from_millis(500);

fn pass(mut from: TcpStream, mut to: TcpStream, is_slow: impl Fn() -> bool + Send + 'static) {
    std::thread::spawn(move || {
        let mut buffer = [0; 4096];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if is_slow() {
                std::thread::sleep(DELAY);
            }
            let _ = to.write_all(&buffer[..count]);
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[test]
fn sessions_are_longer_while_an_arbiter_is_slow() {
    let arbiter = Arbiters::start(Kind::Lockstep, 1).unwrap();
    let relay = TcpListener::bind("127.0.0.1:0").unwrap();
    let Ok(ArbiterUri::ZooKeeper(uri)) = format!("zk://{}", relay.local_addr().unwrap()).parse() else { panic!() };
    let (is_slow, clients) = (Arc::new(AtomicBool::new(true)), Arc::new(Mutex::new(Vec::new())));
    let (address, slow, accepted) = (arbiter.address(0), is_slow.clone(), clients.clone());
    std::thread::spawn(move || {
        for client in relay.incoming().flatten() {
            let (Ok(server), slow) = (TcpStream::connect(&address), slow.clone()) else { return };
            accepted.lock().unwrap().push(client.try_clone().unwrap());
            pass(client.try_clone().unwrap(), server.try_clone().unwrap(), || false);
            pass(server, client, move || slow.load(SeqCst));
        }
    });

    let sessions = Sessions::open(&uri).unwrap();
    let timeout = || {
        let answered = async {
            let (_, session) = sessions.any(None).await;
            session.barrier("").await.ok().map(|()| session.client.session_timeout())
        };
        sessions.handle().block_on(async { tokio::time::timeout(4 * DELAY, answered).await.ok()? })
    };
    assert!(eventually("the slow arbiter answers", timeout) > Duration::from_secs(1));

    is_slow.store(false, SeqCst);
    eventually("a new session has the short time-out again", || {
        let is_short = timeout()? == Duration::from_secs(1);
        clients.lock().unwrap().drain(..).for_each(|client| drop(client.shutdown(Shutdown::Both)));
        is_short.then_some(())
    });
}

/// While they elect a leader, the arbiters accept connections and open no session.
#[test]
fn a_command_outlasts_a_silence_that_a_single_request_does_not() {
    let mut arbiter = Arbiters::start(Kind::Lockstep, 1).unwrap();
    arbiter.member(0).signal(Signal::SIGSTOP);
    let command = Process::lockstep("hosts", None, ["hosts", "--arbiter", &arbiter.uri("/lockstep")]).unwrap();
    std::thread::sleep(PATIENCE + DELAY);
    arbiter.member(0).signal(Signal::SIGCONT);
    command.succeeds().unwrap();
}
