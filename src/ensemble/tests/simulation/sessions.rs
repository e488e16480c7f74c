//! Tests that a session expires only when its client was silent, not when no member could hear the client.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_ensemble::net::Net;
use lockstep_ensemble::wire::jute::{Reader, Write};
use lockstep_ensemble::wire::request::op;
use lockstep_kernels::random::Random;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

use super::disk::Disk;
use super::member::{MEMBERS, Running, Simulated, member, name};

const TIMEOUT_MS: i32 = 3000;

/// A session's number and password.
pub type Session = (i64, Vec<u8>);

/// Three members, and a client that runs `work`.
fn ensemble(work: impl Future<Output = turmoil::Result> + 'static) -> (turmoil::Sim<'static>, Running) {
    let mut sim = turmoil::Builder::new().rng_seed(1).simulation_duration(Duration::from_secs(60)).build();
    let running = Running::default();
    for id in 1..=MEMBERS {
        let (disk, running) = (Disk::default(), running.clone());
        let random = Arc::new(Mutex::new(Random::new(u64::from(id))));
        sim.host(name(id), move || member(id, disk.clone(), random.clone(), running.clone()));
    }
    sim.client("client", work);
    (sim, running)
}

pub async fn send(stream: &mut TcpStream, frame: &[u8]) -> std::io::Result<()> {
    stream.write_all(&[&(frame.len() as u32).to_be_bytes()[..], frame].concat()).await
}

pub async fn receive(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut frame = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut frame).await?;
    Ok(frame)
}

/// Asks a member for a new session, or to resume this one.
async fn ask(id: u32, session: &Session) -> std::io::Result<TcpStream> {
    ask_for(id, session, TIMEOUT_MS).await
}

/// The same with this time-out.
pub async fn ask_for(id: u32, session: &Session, timeout_ms: i32) -> std::io::Result<TcpStream> {
    let mut stream = Simulated.connect(&format!("{}:2181", name(id))).await?;
    let mut frame = Vec::new();
    frame.int(0);
    frame.long(0);
    frame.int(timeout_ms);
    frame.long(session.0);
    frame.buffer(&session.1);
    send(&mut stream, &frame).await?;
    Ok(stream)
}

/// Asks one member after the other until one answers. Returns the connection and the client's session.
async fn attach(session: &Session) -> (TcpStream, Session) {
    for id in (1..=MEMBERS).cycle() {
        let asking = async {
            let mut stream = ask(id, session).await?;
            let answer = receive(&mut stream).await?;
            std::io::Result::Ok((stream, answer))
        };
        if let Ok(Ok((stream, answer))) = timeout(Duration::from_millis(500), asking).await {
            let mut reader = Reader::new(&answer);
            let (_, _, id) = (reader.int().unwrap(), reader.int().unwrap(), reader.long().unwrap());
            return (stream, (id, reader.buffer().unwrap().unwrap().to_vec()));
        }
        sleep(Duration::from_millis(200)).await;
    }
    unreachable!("it goes round for ever")
}

/// Sends pings until the connection is lost or `stop` is set.
async fn ping(stream: &mut TcpStream, stop: &AtomicBool) {
    let mut ping = Vec::new();
    ping.int(-2);
    ping.int(op::PING);
    while !stop.load(SeqCst) {
        sleep(Duration::from_millis(500)).await;
        let answered = async {
            send(stream, &ping).await?;
            receive(stream).await
        };
        if !matches!(timeout(Duration::from_secs(1), answered).await, Ok(Ok(_))) {
            return;
        }
    }
}

#[test]
fn a_majority_that_returns_finds_every_session() {
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let (mut sim, running) = ensemble(async move {
        let (mut stream, session) = attach(&(0, vec![0; 16])).await;
        while !stopped.load(SeqCst) {
            ping(&mut stream, &stopped).await;
            let attached;
            (stream, attached) = attach(&session).await;
            assert_eq!(attached.0, session.0, "the session is over");
        }
        Ok(())
    });
    let leader = |running: &Running| {
        let running = running.lock().unwrap();
        let leads = |core: &Arc<_>| lockstep_ensemble::core::Core::leads(core).is_some();
        running.iter().find(|(_, core)| leads(core)).map(|(id, _)| *id)
    };
    let at = |seconds| Duration::from_secs(seconds);
    let mut others = Vec::new();
    while !sim.step().unwrap() {
        let now = sim.elapsed();
        if now >= at(5) && others.is_empty() {
            let leader = leader(&running).expect("one leads");
            others = (1..=MEMBERS).filter(|id| *id != leader).collect();
            others.iter().for_each(|id| sim.crash(name(*id)));
        }
        if now >= at(14) && others.len() == 2 {
            others.iter().for_each(|id| sim.bounce(name(*id)));
            others.push(0);
        }
        stop.store(now >= at(24), SeqCst);
    }
}

#[test]
fn a_client_that_loses_each_connection_at_once_keeps_its_session() {
    let (mut sim, _) = ensemble(async {
        let (_, session) = attach(&(0, vec![0; 16])).await;
        for round in 0..10 {
            sleep(Duration::from_secs(1)).await;
            drop(ask(1 + round % MEMBERS, &session).await?);
        }
        assert_eq!(attach(&session).await.1.0, session.0, "the session is over");
        Ok(())
    });
    sim.run().unwrap();
}
