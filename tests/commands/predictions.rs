//! Tests that `cluster status` tells the truth about the README's cluster while faults overlap, and that PostgreSQL
//! loses no commit:
//!
//! - with one faulty part in a whole cluster, the clients must be served without a repair, whatever status says;
//! - a host whose loss status calls survived is killed, and the clients must be served without a repair;
//! - whenever they are not served for 15 s, status must name a cause;
//! - after the repairs the cluster heals by itself, and the clients still have their connections, unless the VM
//!   had to boot: after a crash of the service, or beside a witness, where it has no machine log.
//!
//! The VM has the default restart policy, unless a fault needs another one.
//!
//! `scripts/campaign faults` runs the long version. `LOCKSTEP_FAULTS` sets the number of faults, and
//! `LOCKSTEP_CASE="TEXT|TEXT"` selects the kinds whose names contain one of these texts.

mod faults;
mod scenarios;
mod sick_hosts;

use std::time::{Duration, Instant, SystemTime};

use lockstep_testbed::process::program;
use serde_json::Value;
use support::computers::{Computers, Layout};
use support::net::tellers::{Tellers, audit};
use support::readme::{self, HOSTS, PAUSE, Shape};
use support::{Random, TIMEOUT, count_from, eventually};

use self::faults::{Fault, Faults, Kind, ORDERLY, READER_MIB, Scenario};

/// Status must name a cause within any such time without a commit.
const STALL: Duration = Duration::from_secs(15);
/// The time that the cluster has to notice a fault. Before that, status cannot know of it.
const NOTICE: Duration = Duration::from_secs(10);
/// The fewest and the most faults of a round.
const ROUND: (u64, u64) = (3, 7);
/// After so many setbacks, the operator restarts the VM. More would bring the safe mode, or long pauses before its boots.
const MAX_SETBACKS: usize = 2;

/// Prints a line with the time, as the logs of the processes have it.
fn report(what: impl std::fmt::Display) {
    println!("{} {what}", humantime::format_rfc3339_millis(SystemTime::now()));
}

struct Run<'a> {
    computers: &'a Computers,
    shape: Shape,
    random: &'a mut Random,
    faults: Faults<'a>,
    /// `None` only while they reconnect.
    tellers: Option<Tellers>,
    /// How often the agents had booted the VM again when the sessions began.
    restarts: u64,
    /// The divergences and broken sessions since the operator last booted the VM.
    setbacks: usize,
    /// The number of commits, and when it was last seen to grow.
    progress: (u64, Instant),
    /// When status last named a cause.
    explained: Instant,
    injected: Instant,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    faults: usize,
    /// The hosts that were killed because status said that this would be survived.
    predictions: usize,
    /// The times without a commit for which status has named a cause.
    stalls: usize,
    /// The rounds in which the guest's disk was full, so that PostgreSQL ended its sessions.
    refusals: usize,
}

impl Run<'_> {
    fn tellers(&self) -> &Tellers {
        self.tellers.as_ref().expect("they are connected")
    }

    fn restarts(&self) -> Option<u64> {
        readme::database(self.computers)?["placement"]["restarts"].as_u64()
    }

    fn has_rebooted(&self) -> bool {
        self.restarts().is_some_and(|restarts| restarts != self.restarts)
    }

    /// Whether a VM without a machine log has booted again. Sessions that wait for an answer never learn of that.
    fn has_lost_memory(&self) -> bool {
        self.shape == Shape::Witness && self.has_rebooted()
    }

    /// Checks that the clients are served, or that status says why not.
    fn watch(&mut self) {
        let commits = |tellers: &Tellers| tellers.committed().iter().sum::<u64>();
        if commits(self.tellers()) > self.progress.0 || self.tellers().have_failed() {
            self.progress = (commits(self.tellers()), Instant::now());
        }
        if self.progress.1.max(self.explained).elapsed() < STALL / 3 {
            return;
        }
        let (asked, status) = (Instant::now(), readme::status(self.computers));
        if status["trouble"].as_array().is_some_and(|trouble| !trouble.is_empty()) {
            report(format_args!("  no commit for {:.0?}: {}", self.progress.1.elapsed(), status["trouble"]));
            self.counts.stalls += usize::from(self.explained < self.progress.1);
            self.explained = Instant::now();
        }
        let is_due = asked.saturating_duration_since(self.progress.1.max(self.explained)) >= STALL;
        let is_stalled = commits(self.tellers()) == self.progress.0 && !self.tellers().have_failed();
        assert!(
            !(is_due && is_stalled) || self.has_lost_memory(),
            "no commit for {STALL:?} with {:?}, but: {status}",
            self.faults.open
        );
    }

    /// Watches until a condition holds.
    #[track_caller]
    fn until(&mut self, what: &str, mut holds: impl FnMut(&Self) -> bool) {
        let began = Instant::now();
        while !holds(self) {
            assert!(began.elapsed() < TIMEOUT, "in vain: {what}. {}", readme::status(self.computers));
            self.watch();
            std::thread::sleep(Duration::from_millis(200));
        }
    }

    fn pause(&mut self, most: Duration) {
        let end = Instant::now() + Duration::from_millis(self.random.below(most.as_millis() as u64));
        self.until("a pause ends", |_| Instant::now() >= end);
    }

    /// Waits for two more commits of each session: the first answer may have been on its way.
    #[track_caller]
    fn is_served(&mut self, what: &str) {
        let before = self.tellers().committed();
        let have_committed =
            |run: &Self| run.tellers().committed().iter().zip(&before).all(|(now, then)| *now >= then + 2);
        // No disk beside a witness is filled, so only a boot may end those sessions.
        let are_refused = |run: &Self| run.shape != Shape::Witness && run.tellers().have_failed();
        self.until(what, |run| are_refused(run) || have_committed(run) || run.has_lost_memory());
        if self.has_lost_memory() {
            self.reconnect();
            self.is_served(what);
        }
    }

    /// Injects a fault that must be possible.
    fn force(&mut self, kind: Kind, host: usize) {
        assert!(self.faults.inject(Fault { kind, host }));
        self.injected = Instant::now();
    }

    /// Injects a fault of this kind on some host. `false`: none can have it now.
    fn inject(&mut self, kind: Kind) -> bool {
        if let Kind::Scenario(scenario) = kind {
            self.play(scenario);
            return true;
        }
        let first = self.random.index(HOSTS.len());
        let mut hosts = (first..first + HOSTS.len()).map(|host| host % HOSTS.len());
        // With all three cut off from the clients, the cluster itself would be well.
        let is_allowed = kind != Kind::CutClients || self.faults.open.iter().all(|fault| fault.kind != kind);
        let Some(host) = hosts.find(|&host| is_allowed && self.faults.inject(Fault { kind, host })) else {
            return false;
        };
        self.counts.faults += 1;
        self.injected = Instant::now();
        report(format_args!("fault {}: {kind:?} on {}", self.counts.faults, HOSTS[host]));
        true
    }

    fn repair_one(&mut self) {
        let fault = *self.random.pick(&self.faults.open);
        self.faults.repair(fault);
        if fault.kind == Kind::FailingDisk {
            // Its repair is a crash.
            self.injected = Instant::now();
        }
        report(format_args!("  repaired: {:?} on {}", fault.kind, HOSTS[fault.host]));
    }

    /// The hosts that run, and whose loss a status calls survived.
    fn dispensable(&self, status: &Value) -> Vec<usize> {
        let is_survived = |name: &str| {
            let machine = status["machines"].as_array().expect("machines").iter().find(|it| it["name"] == name);
            machine.expect("each host is listed")["if_lost"].as_array().expect("a list").is_empty()
        };
        let runs = |host| !self.faults.has(Kind::Crash, host);
        (0..HOSTS.len()).filter(|&host| runs(host) && is_survived(HOSTS[host])).collect()
    }

    /// Kills a host whose loss status calls survived. `false`: there is none.
    fn test_prediction(&mut self) -> bool {
        self.until("the last fault is noticed", |run| run.injected.elapsed() >= NOTICE);
        let status = readme::status(self.computers);
        let hosts = self.dispensable(&status);
        if hosts.is_empty() {
            return false;
        }
        let host = *self.random.pick(&hosts);
        report(format_args!("  status says that the loss of {} is survived", HOSTS[host]));
        if self.has_lost_memory() {
            self.reconnect();
        }
        self.force(Kind::Crash, host);
        self.counts.predictions += 1;
        self.is_served(&format!(
            "the loss of {} is survived with {:?}, as {status} said",
            HOSTS[host], self.faults.open
        ));
        true
    }

    /// Injects faults, repairs them, and waits for the cluster to heal. Returns whether no copy may have had room.
    fn round(&mut self, kinds: &mut Vec<Kind>) -> bool {
        let (mut lacked_room, faults_before) = (false, self.counts.faults);
        for step in 0..ROUND.0 + self.random.below(ROUND.1 - ROUND.0 + 1) {
            let Some(kind) = kinds.pop_if(|kind| step == 0 || !matches!(kind, Kind::Scenario(_))) else { break };
            if !self.inject(kind) {
                kinds.insert(0, kind);
                continue;
            }
            // The other hosts' copies may be missing, or may not be back yet.
            lacked_room |= self.faults.open.iter().any(|fault| fault.kind == Kind::FullDisk);
            self.pause(Duration::from_secs(3));
            if self.counts.faults == faults_before + 1 && kind.is_of_one_part() {
                self.is_served(&format!("the clients are served with only {kind:?}"));
            }
            if self.random.one_in(5) {
                self.test_prediction();
            }
            if !self.faults.open.is_empty() && self.random.one_in(2) {
                self.repair_one();
            }
        }
        while !self.faults.open.is_empty() {
            self.repair_one();
        }
        // The boldest moment for a prediction is the first, while the cluster heals.
        if self.random.one_in(2) || self.counts.predictions == 0 {
            let began = Instant::now();
            while !self.test_prediction() {
                assert!(began.elapsed() < TIMEOUT, "it does not heal: {}", readme::status(self.computers));
                self.pause(Duration::from_secs(1));
            }
            self.repair_one();
        }
        self.is_served("the clients are served after the repairs");
        self.until("the cluster heals", |run| readme::has_healed(run.computers));
        self.faults.has_failed_flush = false;
        report(format_args!("healed; {} commits", self.progress.0));
        lacked_room
    }

    /// Opens new sessions, after a look at what the broken ones were told.
    fn reconnect(&mut self) {
        let (told, stored) = (self.tellers.take().expect("they are connected").give_up(), audit(self.computers));
        let is_kept = told.iter().zip(&stored).all(|(told, stored)| (*told..=told + 1).contains(stored));
        assert!(is_kept, "clients were told of {told:?} commits, and there are {stored:?}");
        self.tellers = Some(Tellers::resume(self.computers, self.random, PAUSE, &stored));
        self.restarts = eventually("the VM is listed", || self.restarts());
        self.progress.1 = Instant::now();
        self.setbacks += 1;
    }

    /// The operator restarts the VM.
    fn restart(&mut self) {
        self.computers.run("you", &format!("timeout {} lockstep restart db", TIMEOUT.as_secs()));
        self.reconnect();
        self.setbacks = 0;
    }
}

#[test]
fn status_predicts_what_mixed_faults_do_and_no_commit_is_lost() {
    let seed = count_from("LOCKSTEP_SEED", 1);
    println!("LOCKSTEP_SEED={seed}");
    let mut random = Random::new(seed);
    let wanted = std::env::var("LOCKSTEP_CASE").unwrap_or_default();
    let drawn = faults::draw(&mut random, count_from("LOCKSTEP_FAULTS", 6) as usize, &wanted);
    for shape in [Shape::Plain, Shape::Witness, Shape::Unequal] {
        let kinds = Vec::from_iter(drawn.iter().filter(|(of, _)| *of == shape).map(|(_, kind)| *kind));
        // The other shapes lose the guest's memory to some faults.
        let needs_boots = |kind: &Kind| shape != Shape::Plain || *kind == Kind::Scenario(Scenario::ServiceCrash);
        let is_split = kinds.iter().any(needs_boots);
        let (restarted, default) = kinds.iter().partition(|kind| needs_boots(kind) || is_split && random.one_in(3));
        for (policy, kinds) in [("", default), ("--restart always", restarted)] {
            if !Vec::is_empty(&kinds) {
                run_cluster(shape, policy, kinds, &mut random);
            }
        }
    }
}

/// Makes a cluster, and takes it through faults of these kinds.
fn run_cluster(shape: Shape, policy: &str, mut kinds: Vec<Kind>, random: &mut Random) {
    let memory = if kinds.contains(&Kind::GuestReads) { format!("--memory {READER_MIB}") } else { String::new() };
    let layout =
        if ORDERLY.iter().any(|kind| kinds.contains(kind)) { Layout::Booted } else { Layout::RoutedWithSystemd };
    let computers = &readme::cluster_in(layout, shape, &program(), &format!("{policy} {memory}"));
    let tellers = Some(Tellers::begin_slowly(computers, random, PAUSE));
    let (faults, now, counts) = (Faults::new(computers, &kinds), Instant::now(), Counts::default());
    // The image's entry point does not flush the settings that it writes.
    computers.run("you", "lockstep exec db -- sync");
    let mut run = Run {
        computers,
        shape,
        random,
        faults,
        tellers,
        restarts: 0,
        setbacks: 0,
        progress: (0, now),
        explained: now,
        injected: now,
        counts,
    };
    run.until("the cluster is whole", |run| readme::has_healed(run.computers));

    while !kinds.is_empty() {
        let left = kinds.len();
        let lacked_room = run.round(&mut kinds);
        assert!(kinds.len() < left, "a whole cluster cannot have these faults: {kinds:?}");
        if run.tellers().have_failed() {
            let log = computers.run("you", "lockstep logs db");
            assert!(lacked_room && log.contains("No space left on device"), "a connection has broken:\n{log}");
            run.counts.refusals += 1;
            run.reconnect();
        }
        if run.setbacks >= MAX_SETBACKS {
            run.restart();
            run.until("the cluster is whole", |run| readme::has_healed(run.computers));
        }
    }

    let told = run.tellers.expect("they are connected").end();
    // After a boot, nothing comes from the guest's memory.
    computers.run("you", "lockstep stop db && lockstep protect db --boot-anew");
    assert_eq!(audit(computers), told, "what is there, and what was committed");
    let commits: u64 = told.iter().sum();
    println!("{shape:?} {policy}: {commits} commits, none lost; no wrong prediction: {:?}", run.counts);
}
