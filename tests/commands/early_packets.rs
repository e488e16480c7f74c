//! Tests two VMs whose packets do not wait for their machine logs, under load and with the faults that make orphans. One
//! client keeps its connection throughout. `early_packets/chain.c` ends it at any contradiction.
//!
//! `LOCKSTEP_ROUNDS` sets the number of faults, and `LOCKSTEP_SEED` chooses them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::json;
use support::computers::Computers;
use support::readme::HOSTS;
use support::registry::{Image, Layer, Registry};
use support::{Random, count_from, eventually};

use crate::compose::{compiled, has_healed};

const PROJECT: &str = r#"
name: chain
services:
  front: {image: "chain:1", command: /chain front, mem_limit: 272m, ports: ["7000:7000"], stop_grace_period: 0s}
  back: {image: "chain:1", command: /chain back, mem_limit: 272m, ports: ["7001:7001"], volumes: ["data:/data"]}
volumes:
  data: {x-lockstep: {size: 32M}}
"#;

const VMS: [&str; 2] = ["chain-front", "chain-back"];

fn cluster() -> Computers {
    let registry = Registry::start();
    let layer =
        Layer::default().programs(&["/bin/true"]).file("chain", compiled(include_str!("early_packets/chain.c")));
    registry.push("chain:1", &Image::busybox(json!({})).with(layer.gzip()));
    let mut computers = Computers::cluster(&["a", "b", "c", "you"], 3);
    computers.reach_registry("you", &registry);
    computers.start_typing("you", "cat >compose.yaml", PROJECT, true).ends().unwrap();
    computers.run("you", "lockstep compose up -d");
    for (vm, port) in VMS.iter().zip([7000, 7001]) {
        computers.run("you", &format!("setsid --fork lockstep forward {vm} {port} </dev/null >/mnt/{vm}.log 2>&1"));
    }
    computers
}

/// Sends a message with this hash, and reads so many bytes. Returns the hash of the answer.
fn ask(connection: &mut TcpStream, hash: u64, bytes: usize) -> std::io::Result<u64> {
    let mut answer = vec![0; bytes];
    connection.write_all(&[hash.to_le_bytes(), [0; 8]].concat())?;
    connection.read_exact(&mut answer)?;
    Ok(u64::from_le_bytes(*answer.first_chunk().unwrap()))
}

/// Asks `front` for one page after the other, on one connection.
struct Client {
    pages: Arc<AtomicU64>,
    thread: JoinHandle<()>,
}

impl Client {
    fn start(computers: &Computers) -> Self {
        let (mut connection, mut hash) = eventually("the first page", || {
            let mut connection = computers.within("you", || TcpStream::connect("127.0.0.1:7000")).ok()?;
            ask(&mut connection, 0, 8).ok().map(|hash| (connection, hash))
        });
        let pages = Arc::new(AtomicU64::new(0));
        let counted = pages.clone();
        let thread = std::thread::spawn(move || {
            while let Ok(next) = ask(&mut connection, hash, 8) {
                hash = next;
                counted.fetch_add(1, Relaxed);
            }
        });
        Client { pages, thread }
    }

    /// Waits for a page that was asked for after this call.
    fn goes_on(&self, computers: &Computers) {
        let before = self.pages.load(Relaxed);
        eventually("the next pages", || {
            assert!(!self.thread.is_finished(), "it has ended: {}", computers.run("you", "lockstep compose logs"));
            (self.pages.load(Relaxed) > before + 1).then_some(())
        });
    }

    /// Waits for a random moment at which both VMs send early packets.
    fn is_protected(&self, computers: &Computers, random: &mut Random) {
        eventually("all is protected", || has_healed(computers).then_some(()));
        self.goes_on(computers);
        std::thread::sleep(Duration::from_millis(random.below(500)));
    }
}

fn plan(rounds: u64) -> (u64, Random) {
    let seed = count_from("LOCKSTEP_SEED", 1);
    println!("LOCKSTEP_SEED={seed}");
    (count_from("LOCKSTEP_ROUNDS", rounds), Random::new(seed))
}

/// How many messages of the replicas have this text. A power failure loses the newest ones.
fn count_messages(computers: &Computers, text: &str) -> usize {
    let messages = HOSTS.map(|host| computers.run(host, "cat /var/lib/lockstep/cluster/agent/chain-*.log || true"));
    messages.concat().matches(text).count()
}

/// How many restores have gone back since the last call.
fn take_cuts(computers: &Computers) -> usize {
    let cuts = count_messages(computers, "going back to before the last packets of a neighbour");
    for host in HOSTS {
        computers.run(
            host,
            "cd /var/lib/lockstep/cluster/agent; find -name 'chain-*.log' -exec truncate -s 0 {} +; sync -f .",
        );
    }
    cuts
}

/// Sends a signal to the processes with this command on all hosts at once.
fn signal(computers: &Computers, signal: &str, command: &str) {
    computers.on_router(&format!("pkill -{signal} -f '^[^ ]*lockstep {command}'"));
}

fn kill_replicas(computers: &Computers, vm: &str) {
    // Otherwise the second might take over first.
    for name in ["STOP", "KILL"] {
        signal(computers, name, &format!("(primary --name|backup --name|restore) {vm} "));
    }
}

fn boot(computers: &Computers, hosts: &[&str]) {
    for booting in Vec::from_iter(hosts.iter().map(|host| computers.start(host, "true"))) {
        booting.ends().unwrap();
    }
}

#[test]
fn the_connection_between_two_vms_survives_power_failures() {
    let ((rounds, mut random), computers) = (plan(6), &cluster());
    let (client, mut cuts) = (Client::start(computers), 0);
    for round in 0..rounds {
        client.is_protected(computers, &mut random);
        computers.crash_together(&HOSTS);
        // In every third round, one host stays down until the client has its answers.
        let mut hosts = HOSTS;
        hosts.rotate_left((round / 3 % 3) as usize);
        let (first, later) = hosts.split_at(if round % 3 == 2 { 2 } else { 3 });
        boot(computers, first);
        client.goes_on(computers);
        boot(computers, later);
        cuts += take_cuts(computers);
    }
    println!("{rounds} power failures, {cuts} restores went back");
}

#[test]
fn it_survives_failovers_switches_and_the_loss_of_both_replicas() {
    let ((rounds, mut random), computers) = (plan(8), &cluster());
    let (client, mut cuts) = (Client::start(computers), 0);
    for round in 0..rounds {
        client.is_protected(computers, &mut random);
        let (vm, host) = (VMS[(round / 4 % 2) as usize], HOSTS[random.below(3) as usize]);
        match round % 4 {
            0 => kill_replicas(computers, vm),
            1 => computers.crash(host),
            2 => drop(computers.run("you", &format!("lockstep switch {vm}"))),
            _ => {
                kill_replicas(computers, vm);
                computers.crash(host);
            }
        }
        client.goes_on(computers);
        boot(computers, &[host]);
        let new = take_cuts(computers);
        assert!(new == 0 || matches!(round % 4, 0 | 3), "one failure has made an orphan in round {round}");
        cuts += new;
    }
    assert!(cuts > 0, "no packet has left early");
}

#[test]
fn a_neighbour_that_nobody_restores_or_that_ends_holds_no_outputs() {
    const RECOVERS: &str = "nobody continues the log of `chain-front`";
    let ((_, mut random), computers) = (plan(0), &cluster());
    let client = Client::start(computers);
    let back_answers = || {
        let mut connection = computers.within("you", || TcpStream::connect("127.0.0.1:7001")).unwrap();
        connection.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        ask(&mut connection, 0, 16).is_ok()
    };
    // All that has left may happen to be durable.
    while count_messages(computers, RECOVERS) == 0 {
        client.is_protected(computers, &mut random);
        signal(computers, "STOP", "agent");
        kill_replicas(computers, VMS[0]);
        eventually("a decision", || (count_messages(computers, RECOVERS) > 0 || back_answers()).then_some(()));
        signal(computers, "CONT", "agent");
        client.goes_on(computers);
    }
    assert!(count_messages(computers, "the log of a neighbour, whose packets it has got") > 0, "its status was silent");
    for command in ["restart", "rm --force"] {
        Client::start(computers).is_protected(computers, &mut random);
        computers.run("you", &format!("lockstep {command} chain-front"));
        eventually("an answer", || back_answers().then_some(()));
    }
}
