//! Tests that a member with a sick disk costs no more than a dead one, and that slow disks cost neither sessions nor
//! memory.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lockstep_ensemble::core::Core;
use lockstep_ensemble::wire::jute::{Reader, Write};
use lockstep_ensemble::wire::request::op;
use lockstep_kernels::random::Random;
use tokio::io::AsyncWriteExt;
use tokio::time::{sleep, timeout};
use turmoil::net::TcpStream;

use super::disk::{Condition, Disk};
use super::member::{MEMBERS, Running, Simulated, member, name};
use super::sessions::{Session, ask_for, receive, send};

const fn ms(count: u64) -> Duration {
    Duration::from_millis(count)
}

#[derive(Clone, Default)]
struct Ensemble {
    running: Running,
    disks: [Disk; MEMBERS as usize],
}

impl Ensemble {
    /// Runs `test` as a client of three members that have formed their group.
    fn run(test: impl AsyncFnOnce(Ensemble) + 'static) {
        let mut sim = turmoil::Builder::new()
            .rng_seed(1)
            .simulation_duration(Duration::from_secs(120))
            .max_message_latency(ms(4))
            .tcp_capacity(1 << 14)
            .build();
        let ensemble = Ensemble::default();
        for id in 1..=MEMBERS {
            let (disk, running) = (ensemble.disk(id).clone(), ensemble.running.clone());
            let random = Arc::new(Mutex::new(Random::new(u64::from(id))));
            sim.host(name(id), move || member(id, disk.clone(), random.clone(), running.clone()));
        }
        sim.client("client", async {
            sleep(ms(1500)).await;
            test(ensemble).await;
            Ok(())
        });
        sim.run().unwrap();
    }

    fn disk(&self, id: u32) -> &Disk {
        &self.disks[id as usize - 1]
    }

    fn core(&self, id: u32) -> Arc<Core<Simulated>> {
        self.running.lock().unwrap()[&id].clone()
    }

    /// A leader whose disk hangs cannot store that it was deposed. It loses its majority before it counts as sick.
    fn leader(&self) -> u32 {
        let leads = |core: Arc<Core<Simulated>>| core.leads().is_some() && core.has_majority();
        let leaders: Vec<u32> = (1..=MEMBERS).filter(|id| leads(self.core(*id))).collect();
        assert_eq!(leaders.len(), 1, "the leaders are {leaders:?}");
        leaders[0]
    }
}

fn after(id: u32) -> u32 {
    1 + id % MEMBERS
}

/// Resumes a session at a member, or opens one. `None`: the member closes the connection.
async fn attach(id: u32, session: Option<&Session>, timeout_ms: i32) -> Option<(TcpStream, Session)> {
    let mut stream = ask_for(id, session.unwrap_or(&(0, vec![0; 16])), timeout_ms).await.ok()?;
    let answer = receive(&mut stream).await.ok()?;
    let mut reader = Reader::new(&answer);
    let (_, _, number) = (reader.int().unwrap(), reader.int().unwrap(), reader.long().unwrap());
    Some((stream, (number, reader.buffer().unwrap().unwrap().to_vec())))
}

async fn connect(id: u32) -> TcpStream {
    attach(id, None, 60_000).await.expect("the member serves").0
}

/// A request that writes so many bytes into the root node.
fn change(bytes: usize) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.int(1);
    frame.int(op::SET_DATA);
    frame.string("/");
    frame.buffer(&vec![7; bytes]);
    frame.int(-1);
    frame
}

async fn write(stream: &mut TcpStream) {
    send(stream, &change(8)).await.unwrap();
    assert_eq!(receive(stream).await.unwrap()[12..16], [0; 4], "the change has failed");
}

/// Sends a ping, and returns the xid of the next answer. `None`: the connection is closed.
async fn ping(stream: &mut TcpStream) -> Option<i32> {
    send(stream, &[-2, op::PING].map(i32::to_be_bytes).concat()).await.ok()?;
    Reader::new(&receive(stream).await.ok()?).int().ok()
}

#[test]
fn a_member_with_a_sick_disk_steps_aside_and_returns() {
    Ensemble::run(async |ensemble| {
        for (condition, leads) in [Condition::Hung, Condition::Full, Condition::Failing]
            .into_iter()
            .flat_map(|condition| [(condition, true), (condition, false)])
        {
            println!("{condition:?}, at the leader: {leads}");
            let sick = if leads { ensemble.leader() } else { after(ensemble.leader()) };
            // This session is shorter than the time after which a disk counts as hung.
            let (mut idle, session) = attach(sick, None, 1000).await.unwrap();
            let mut writer = connect(after(sick)).await;
            ensemble.disk(sick).set(condition);
            let moved = async {
                while ping(&mut idle).await.is_some() {
                    sleep(ms(100)).await;
                }
                assert!(attach(sick, Some(&session), 1000).await.is_none(), "it takes clients");
                attach(after(sick), Some(&session), 1000).await.unwrap().1
            };
            let both = timeout(ms(3000), async { tokio::join!(write(&mut writer), moved) });
            assert_eq!(both.await.expect("the clients go on").1, session, "the session is over");
            assert_ne!(ensemble.leader(), sick);

            // Each request that waits for the consensus holds a reference.
            let before = Arc::strong_count(&ensemble.core(sick));
            sleep(ms(if leads { 0 } else { 6000 })).await;
            assert!(Arc::strong_count(&ensemble.core(sick)) <= before + 8, "the leader's requests pile up");

            let leader = ensemble.leader();
            ensemble.disk(sick).set(Condition::Sound);
            sleep(ms(1500)).await;
            write(&mut connect(sick).await).await;
            assert_eq!((ensemble.leader(), ensemble.core(sick).me.start), (leader, 1));
        }
    });
}

#[test]
fn a_member_with_a_slow_disk_keeps_its_clients() {
    Ensemble::run(async |ensemble| {
        let slow = after(ensemble.leader());
        let mut client = connect(slow).await;
        ensemble.disk(slow).set(Condition::Slow(ms(1000)));
        for _ in 0..5 {
            send(&mut client, &change(8)).await.unwrap();
            sleep(ms(150)).await;
            assert_eq!(ping(&mut client).await, Some(-2), "the ping waits for the change");
            assert_eq!(receive(&mut client).await.unwrap()[..4], 1i32.to_be_bytes());
        }
    });
}

#[test]
fn an_overloaded_member_holds_few_proposals_and_takes_no_new_clients() {
    const EACH: usize = 1000;
    Ensemble::run(async |ensemble| {
        let (id, mut clients) = (after(ensemble.leader()), Vec::new());
        for _ in 0..12 {
            clients.push(connect(id).await);
        }
        ensemble.disk(id).set(Condition::Slow(ms(1500)));
        let frame = change(600);
        let frames = [&(frame.len() as u32).to_be_bytes()[..], &frame].concat().repeat(EACH);
        for client in &mut clients {
            client.write_all(&frames).await.unwrap();
        }
        sleep(ms(500)).await;
        let held = ensemble.core(id).replica.pending().len();
        assert!((EACH..8 * EACH).contains(&held), "{held} proposals");
        sleep(ms(2000)).await;
        assert!(*ensemble.core(id).serving.borrow() && attach(id, None, 1000).await.is_none());

        ensemble.disk(id).set(Condition::Sound);
        for client in &mut clients {
            for _ in 0..EACH {
                assert_eq!(receive(client).await.unwrap()[12..16], [0; 4]);
            }
        }
        write(&mut connect(id).await).await;
    });
}
