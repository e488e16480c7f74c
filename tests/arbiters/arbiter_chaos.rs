//! Tests that an ensemble of arbiters stays consistent and available while a minority of its processes fails: by
//! SIGKILL at any time, SIGSTOP, an erased disk, or replaced members.
//!
//! All clients see one order of changes that contains every acknowledged change. Synced reads show it, each client's
//! requests are carried out in order, and a watch event arrives before the change that it announces can be read.
//!
//! The test uses real processes and disks. `src/ensemble/tests/simulation.rs` tests the same with thousands of simulated
//! schedules and network failures. `LOCKSTEP_KILLS=n` sets the number of faults.

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use lockstep_ensemble::net::Tcp;
use lockstep_testbed::ensemble::{Arbiters, Kind, Port, Settings};
use lockstep_testbed::process::Process;
use nix::sys::signal::Signal;
use support::{Random, background, count_from, eventually, lockstep_path, seed};
use workload::client::Client;
use workload::history::History;

const CLIENTS: usize = 4;

/// The state of the group as one arbiter reports it.
fn group(peer: &str) -> Option<serde_json::Value> {
    let asked =
        Command::new(lockstep_path()).args(["arbiter", "members", peer, "--json"]).output().expect("it can be asked");
    asked.status.success().then(|| serde_json::from_slice(&asked.stdout).expect("JSON"))
}

/// The ids and incarnations of the voters, if this arbiter knows a group.
fn voters(peer: &str) -> Option<Vec<(u64, u64)>> {
    let group = group(peer)?;
    let voters = group["group"]["voters"].as_array()?;
    Some(voters.iter().map(|voter| (voter["id"].as_u64().unwrap(), voter["incarnation"].as_u64().unwrap())).collect())
}

struct Fire {
    arbiters: Arbiters,
    random: Random,
    history: History,
}

impl Fire {
    /// Waits until the clients get answers.
    fn gets_on(&self, what: &str) {
        let before = self.history.answered();
        eventually(what, || (self.history.answered() > before + 40).then_some(()));
    }

    fn some_time(&mut self, most_ms: u64) {
        std::thread::sleep(Duration::from_millis(self.random.below(most_ms)));
    }

    fn kill(&mut self, index: usize) {
        self.arbiters.member(index).kill();
        self.some_time(700);
        self.arbiters.member(index).restart().unwrap();
        self.arbiters.serves().unwrap();
    }

    fn stop(&mut self, index: usize) {
        self.arbiters.member(index).signal(Signal::SIGSTOP);
        self.some_time(2500);
        self.arbiters.member(index).signal(Signal::SIGCONT);
    }

    /// Kills all arbiters at once: acknowledged changes must be on their disks.
    fn kill_all(&mut self) {
        for index in 0..self.arbiters.count() {
            self.arbiters.member(index).signal(Signal::SIGKILL);
        }
        for index in 0..self.arbiters.count() {
            self.arbiters.member(index).kill();
        }
        for index in 0..self.arbiters.count() {
            self.arbiters.member(index).restart().unwrap();
        }
        self.arbiters.serves().unwrap();
    }

    /// A member loses its disk and joins again as a new member.
    fn wipe(&mut self, index: usize) {
        let (peer, id) = (self.arbiters.peer((index + 1) % self.arbiters.count()), index as u64 + 1);
        let before = voters(&peer).expect("it knows its group");
        self.arbiters.member(index).kill();
        let data = self.arbiters.directory().join(format!("data{index}"));
        std::fs::remove_dir_all(data).expect("its data can be removed");
        self.arbiters.member(index).restart().unwrap();
        eventually("a member without its disk is taken in again", || {
            let now = voters(&peer)?;
            let taken_in = now.iter().any(|voter| voter.0 == id && !before.contains(voter));
            (taken_in && now.len() == before.len()).then_some(())
        });
        self.arbiters.serves().unwrap();
    }

    /// A fourth member joins and is removed again.
    fn change_members(&mut self, index: usize) {
        let (peer, client) = (Port::reserve().unwrap(), Port::reserve().unwrap());
        let directory = tempfile::tempdir().expect("a directory");
        let others: Vec<String> =
            (0..self.arbiters.count()).map(|index| format!("{}={}", index + 1, self.arbiters.peer(index))).collect();
        let peers = format!("{},9={}", others.join(","), peer.address());
        let mut command = Command::new(lockstep_path());
        command.args(["arbiter", "--id", "9", "--peers", &peers, "--client", &client.address(), "--join", "--data"]);
        command.arg(directory.path().join("data"));
        let fourth = Process::start("fourth arbiter", command, None).unwrap();
        let at = self.arbiters.peer(index);
        eventually("the fourth member is one of the group", || (voters(&at)?.len() == 4).then_some(()));
        self.gets_on("clients of four arbiters");
        eventually("the fourth member goes", || {
            let removing =
                Command::new(lockstep_path()).args(["arbiter", "remove", &at, "9"]).output().expect("it can be asked");
            removing.status.success().then_some(())
        });
        eventually("the group is as before", || (voters(&at)?.len() == 3).then_some(()));
        drop(fourth);
    }

    /// Whether every member votes and agrees with the others about the group and its leader.
    fn is_whole(&self) -> bool {
        let groups: Vec<_> = (0..self.arbiters.count()).filter_map(|index| group(&self.arbiters.peer(index))).collect();
        let seen = |group: &serde_json::Value| (group["group"]["voters"].clone(), group["group"]["leader"].clone());
        groups.len() == self.arbiters.count()
            && groups.iter().all(|group| {
                let me = &group["me"];
                seen(group) == seen(&groups[0])
                    && group["group"]["voters"]
                        .as_array()
                        .is_some_and(|voters| voters.contains(me) && voters.len() == 3)
            })
    }
}

#[test]
fn a_leader_that_removes_itself_says_so_before_it_ends() {
    let settings = Settings { patient: true, ..Settings::default() };
    let mut arbiters = Arbiters::start_with(Kind::Lockstep, 3, settings, |_| None).unwrap();
    let leader = arbiters.leader().unwrap();
    let words = ["arbiter", "remove", &arbiters.peer(leader), &(leader + 1).to_string()];
    let removed = Command::new(lockstep_path()).args(words).output().expect("it can be asked");
    assert!(removed.status.success(), "{removed:?}");
    assert!(arbiters.member(leader).ends().unwrap().success());
}

#[test]
fn one_order_explains_what_clients_of_arbiters_under_fire_saw() {
    let (faults, mut random) = (count_from("LOCKSTEP_KILLS", 9), Random::new(seed()));
    let settings = Settings { session_ms: [1000, 10_000], ..Settings::default() };
    let arbiters = Arbiters::start_with(Kind::Lockstep, 3, settings, |_| None).unwrap();
    let (history, stop) = (History::default(), Arc::new(AtomicBool::new(false)));
    let runtime = background();
    let members: Vec<String> = (0..arbiters.count()).map(|index| arbiters.address(index)).collect();
    let clients: Vec<_> = (1..=CLIENTS)
        .map(|number| {
            let client = Client::new(Tcp, number, members.clone(), Random::new(random.next_u64()), history.clone());
            let stop = stop.clone();
            runtime.spawn(client.run(move || stop.load(SeqCst)))
        })
        .collect();
    let mut fire = Fire { arbiters, random, history: history.clone() };
    fire.gets_on("clients of three arbiters");
    let mut dealt = std::collections::BTreeMap::new();
    for fault in 0..faults {
        let index = fire.random.below(3) as usize;
        // Each of the first faults is of a different kind, so that a short run has them all.
        let kind = if fault < 5 { fault } else { fire.random.below(8) };
        let name = match kind {
            0 => {
                eventually("the group is whole", || fire.is_whole().then_some(()));
                fire.wipe(index);
                "emptied disks"
            }
            1 => {
                fire.kill_all();
                "all killed at once"
            }
            2 => {
                fire.change_members(index);
                "members changed"
            }
            3 | 4 => {
                let leader = fire.arbiters.leader().unwrap();
                if kind == 3 {
                    fire.stop(leader)
                } else {
                    fire.kill(leader)
                };
                "leaders stopped or killed"
            }
            5 => {
                fire.stop(index);
                "stopped"
            }
            _ => {
                fire.kill(index);
                "killed"
            }
        };
        *dealt.entry(name).or_insert(0) += 1;
        fire.gets_on(name);
    }
    stop.store(true, SeqCst);
    for client in clients {
        runtime.block_on(client).expect("a client found nothing wrong");
    }
    println!("{} answers; {dealt:?}", history.answered());
    history.check().unwrap_or_else(|error| panic!("{error}"));
}
