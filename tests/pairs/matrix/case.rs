//! Runs one case: one or two failures, the reaction of the VM, the repair, and the return to a complete cluster, all
//! under load.
//!
//! The checks:
//!
//! - the clients' histories: one order explains every answer, no acknowledged data is lost, and no connection is reset;
//! - a capture of the guest's network: the hosts that send the guest's packets are those that won its generations, in
//!   the same order;
//! - the model: which hosts may continue, whether the clients are served, and whether the VM is protected again;
//! - at the end, the cluster is as before, without an operator, unless both hosts of the guest died.

use std::time::{Duration, Instant};

use lockstep_cluster::state::Condition;
use lockstep_hypervisor::status::Status;
use lockstep_testbed::load::redis::Reply;
use lockstep_testbed::site::{Machine, NAMES, SERVER};
use support::net::capture::{Capture, Heard};
use support::net::crowd::{Crowd, Seen};
use support::net::open;
use support::{Random, TIMEOUT, eventually};

use super::HOSTS;
use super::cluster::{Cluster, VM};
use super::fault::{Fault, Injection, Parts};
use super::model::{Fate, World};
use super::ping::Pinger;

/// For each client, the longest time between two calls, in microseconds.
const CLIENTS_US: [u64; 4] = [1000, 1000, 5000, 20_000];

/// An answer to an echo request that was sent this long after a failure shows that a host still answers. Earlier
/// packets have arrived by then.
const ON_ITS_WAY: Duration = Duration::from_millis(200);

/// The failures of a case, and their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    One(Fault),
    /// Two at the same time.
    Both(Fault, Fault),
    /// The second comes after the cluster has handled the first. Roles are those at that time.
    Then(Fault, Fault),
}

impl Case {
    fn steps(self) -> Vec<Vec<Fault>> {
        match self {
            Case::One(fault) => vec![vec![fault]],
            Case::Both(one, other) => vec![vec![one, other]],
            Case::Then(first, second) => vec![vec![first], vec![second]],
        }
    }
}

impl std::fmt::Display for Case {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Case::One(fault) => write!(f, "{fault}"),
            Case::Both(one, other) => write!(f, "{one} + {other}"),
            Case::Then(first, second) => write!(f, "{first}, then {second}"),
        }
    }
}

/// The result of a case.
#[derive(Clone, Debug)]
pub struct Row {
    pub case: Case,
    /// The longest time without an answer to the client, from the last failure until the service returned. `None`: it
    /// did not return before the repair.
    pub pause: Option<Duration>,
    /// The time from the last failure until the VM was protected again. Zero: it was always protected. `None`: it was
    /// not protected before the repair.
    pub protected: Option<Duration>,
    /// A description.
    pub outcome: String,
    /// The time from the repair until the cluster was complete.
    pub whole: Duration,
}

impl std::fmt::Display for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let ms = |time: Option<Duration>| time.map_or("-".into(), |time| time.as_millis().to_string());
        let protected = match self.protected {
            Some(Duration::ZERO) => "kept".into(),
            protected => ms(protected),
        };
        let Row { case, outcome, whole, .. } = self;
        write!(f, "| {case} | {} | {protected} | {outcome} | {} |", ms(self.pause), whole.as_millis())
    }
}

/// A cluster for a sequence of cases.
pub struct Matrix {
    cluster: Cluster,
    random: Random,
    /// The number of cases so far.
    cases: u64,
    /// How long to wait to confirm that an event does not occur: longer than a host needs to suspect the other one and
    /// to ask the arbiters.
    hold: Duration,
}

/// The result of a step.
struct Settled {
    /// The host that runs the VM.
    live: Option<usize>,
    outcome: String,
    protected: Option<Duration>,
    served: bool,
    lost: bool,
}

/// The clients of one case.
struct Watch {
    pinger: Pinger,
    crowd: Crowd,
}

impl Matrix {
    #[track_caller]
    pub fn new(timeout_ms: u64, seed: u64) -> Matrix {
        let cluster = Cluster::start(timeout_ms);
        Matrix { cluster, random: Random::new(seed), cases: 0, hold: Duration::from_millis(timeout_ms) * 3 / 2 }
    }

    /// Waits until the cluster is complete, and returns the roles.
    #[track_caller]
    fn whole(&self, what: &str) -> Parts {
        let begun = Instant::now();
        loop {
            match self.cluster.whole() {
                Ok(parts) => return parts,
                Err(missing) => assert!(begun.elapsed() < TIMEOUT, "{what}: not whole again: {missing}"),
            }
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    /// Runs a case.
    #[track_caller]
    pub fn inject(&mut self, case: Case) -> Row {
        let mut parts = self.whole("before the case");
        let site = &self.cluster.site;
        let client = site.client();
        let capture = Capture::on(site, HOSTS);
        let std::net::IpAddr::V4(guest) = SERVER.ip() else { unreachable!("the guest's address is of IPv4") };
        let pinger = Pinger::start(&client, guest);
        let crowd = Crowd::gather_thinking(SERVER, &client, &CLIENTS_US, self.cases, &mut self.random);
        self.cases += 1;
        crowd.goes_on(3);
        crowd.work_for(Duration::from_micros(self.random.below(50_000)));
        let watch = Watch { pinger, crowd };
        let won_before = self.cluster.winners().len().saturating_sub(1);

        let mut world = World::default();
        let mut settled = None;
        let mut failed_at = Instant::now();
        for step in case.steps() {
            if let Some(Settled { live: Some(live), .. }) = &settled {
                parts = self.parts_now(&world, *live);
            }
            let before = world.injections();
            let mut injections: Vec<Injection> = Vec::new();
            for fault in step {
                let so_far: Vec<Injection> = before.iter().chain(&injections).copied().collect();
                injections.push(fault.among(&parts, &so_far));
            }
            // Cut links before killing processes: a kill is noticed at once and would take effect before the cut.
            injections.sort();
            let generation = self.generation(&parts, &world);
            failed_at = Instant::now();
            for injection in injections {
                self.cluster.inject(injection);
                world.inject(injection);
            }
            settled = Some(self.settles(&parts, &world, generation, failed_at, &watch));
        }
        let settled = settled.expect("a case has steps");
        let pause = settled.served.then(|| watch.pinger.pause(failed_at, Instant::now()));

        let repaired = Instant::now();
        for injection in world.injections().into_iter().rev() {
            self.cluster.repair(injection);
        }
        let Watch { pinger, crowd } = watch;
        let seen = if settled.lost { self.is_lost(crowd) } else { self.goes_on(crowd, &case) };
        seen.is_linearizable();
        let whole = repaired.elapsed();
        drop(pinger);
        self.one_at_a_time(&capture.everything(), won_before);
        if settled.lost {
            self.boots_anew();
        }
        self.cluster.nothing_is_wrong();
        Row { case, pause, protected: settled.protected, outcome: settled.outcome, whole }
    }

    /// Waits until the cluster is complete, and checks that all clients continue with their connections.
    #[track_caller]
    fn goes_on(&self, crowd: Crowd, case: &Case) -> Seen {
        self.whole(&case.to_string());
        crowd.goes_on(3);
        let seen = crowd.finish();
        // Empty the database, so that the next case has enough memory.
        let client = self.cluster.site.client();
        let emptied = open(SERVER, &client).and_then(|mut client| client.ask(&["FLUSHALL"]));
        assert!(emptied.is_ok_and(|reply| reply == Reply::Simple("OK".into())), "the guest is not emptied");
        seen
    }

    /// The VM's state is lost. Checks that no agent boots the VM by itself.
    #[track_caller]
    fn is_lost(&self, crowd: Crowd) -> Seen {
        eventually("all agents are back, and nobody runs the VM", || {
            let view = self.cluster.view()?;
            let back = view.hosts.values().filter(|host| host.record.is_some()).count() == HOSTS;
            (back && view.vms.get(VM)?.condition() == Condition::Down).then_some(())
        });
        crowd.work_for(self.hold);
        let live = self.cluster.live(|_| false);
        assert!(live.is_none(), "a guest whose hosts are both dead runs: {live:?}");
        crowd.has_lost_its_server()
    }

    /// Boots the VM again, as an operator would.
    #[track_caller]
    fn boots_anew(&self) {
        self.cluster.does(&format!("protect {VM} --boot-anew"));
    }

    fn asleep(world: &World) -> impl Fn(usize) -> bool + '_ {
        |host| !world.is_up(Machine::Host(host))
    }

    fn live(&self, world: &World) -> Option<(usize, Status)> {
        self.cluster.live(Self::asleep(world))
    }

    fn generation(&self, parts: &Parts, world: &World) -> u64 {
        let (live, status) = self.live(world).expect("somebody runs the VM before it fails");
        assert_eq!(live, parts.hosts[0], "the primary is another one: {status}");
        status.generation
    }

    /// The current roles while something has failed.
    #[track_caller]
    fn parts_now(&self, world: &World, live: usize) -> Parts {
        let backup = eventually("the VM has a standby", || {
            let backup =
                |host: &usize| self.cluster.status(*host).is_some_and(|status| status.state.as_str() == "following");
            (0..HOSTS).filter(|host| *host != live && world.is_up(Machine::Host(*host))).find(backup)
        });
        let leader = eventually("the arbiters have a leader", || self.cluster.leader());
        Parts { hosts: [live, backup, HOSTS - live - backup], leader }
    }

    /// Waits for the expected result, or long enough to confirm that nothing changes.
    #[track_caller]
    fn settles(&self, parts: &Parts, world: &World, generation: u64, at: Instant, watch: &Watch) -> Settled {
        let [primary, backup, _] = parts.hosts;
        let fate = world.pair(primary, backup);
        let say = |what: &str| format!("{what} ({world:?}, {fate:?})");
        let kept = |live: usize, outcome: String, served: bool| Settled {
            live: Some(live),
            outcome,
            protected: Some(Duration::ZERO),
            served,
            lost: false,
        };
        match &fate {
            Fate::Stays | Fate::Undecided => {
                watch.crowd.work_for(self.hold);
                let (live, status) = self.live(world).unwrap_or_else(|| panic!("{}", say("no host runs it")));
                assert_eq!(status.state.as_str(), "protected", "{}", say("a healthy pair"));
                assert!(
                    fate == Fate::Undecided || (live, status.generation) == (primary, generation),
                    "{}",
                    say("moved")
                );
                let reached = world.is_reached(live);
                if reached {
                    self.is_served(watch, &say("clients are served"));
                }
                kept(live, if reached { "goes on" } else { "goes on, its clients cut off" }.into(), reached)
            }
            Fate::Moves(to) => {
                let live = eventually(&say("the VM is moved to its clients"), || {
                    let (live, status) = self.live(world)?;
                    (to.contains(&live) && status.state.as_str() == "protected").then_some(live)
                });
                self.is_served(watch, &say("clients are served"));
                kept(live, format!("moved to the {}", parts.name(live)), true)
            }
            Fate::OneOf(may) => {
                eventually(&say("somebody goes on"), || (self.live(world)?.1.generation > generation).then_some(()));
                // Where the VM is moved, another generation may already have begun. The register's history shows which
                // host was first.
                let first = |(won, host): &(u64, usize)| (*won > generation).then_some(*host);
                let winner = eventually("the register is seen", || self.cluster.winners().iter().find_map(first));
                assert!(may.contains(&winner), "{}: {}", say("the wrong one goes on"), NAMES[winner]);
                self.settles_alone(parts, world, winner, at, watch)
            }
            Fate::Nobody | Fate::Lost => {
                watch.crowd.work_for(ON_ITS_WAY);
                let since = Instant::now();
                watch.crowd.work_for(self.hold.max(Duration::from_secs(2)));
                assert!(!watch.pinger.answered_since(since), "{}", say("somebody answers"));
                let live = self.live(world);
                assert!(live.is_none(), "{}: {live:?}", say("somebody runs it"));
                let lost = fate == Fate::Lost;
                let outcome = if lost { "lost with both its hosts; not booted" } else { "waits, nothing leaves" };
                Settled { live: None, outcome: outcome.into(), protected: None, served: false, lost }
            }
        }
    }

    /// `winner` now runs the VM alone.
    #[track_caller]
    fn settles_alone(&self, parts: &Parts, world: &World, winner: usize, at: Instant, watch: &Watch) -> Settled {
        let alone = world.alone(winner);
        let say = |what: &str| format!("{what} ({world:?}, {} goes on, {alone:?})", NAMES[winner]);
        let mut protected = None;
        let mut live = winner;
        if alone.protectors.is_empty() {
            watch.crowd.work_for(self.hold);
            let status = self.live(world).map(|(_, status)| status.state);
            assert!(status.is_some_and(|state| state.as_str() != "protected"), "{}", say("it cannot be protected"));
        } else {
            eventually(&say("protection is restored"), || {
                let (now, status) = self.live(world)?;
                live = now;
                (status.state.as_str() == "protected").then_some(())
            });
            protected = Some(at.elapsed());
            if !alone.served_at.is_empty() && !world.is_reached(live) {
                live = eventually(&say("the VM is moved to its clients"), || {
                    let (now, status) = self.live(world)?;
                    (alone.served_at.contains(&now) && status.state.as_str() == "protected").then_some(now)
                });
            }
        }
        let served = !alone.served_at.is_empty();
        if served {
            self.is_served(watch, &say("clients are served"));
        }
        let moved = if live == winner { String::new() } else { format!(", moved to the {}", parts.name(live)) };
        let reached = if served { "" } else { ", its clients cut off" };
        let outcome = format!("the {} goes on{moved}{reached}", parts.name(winner));
        Settled { live: Some(live), outcome, protected, served, lost: false }
    }

    #[track_caller]
    fn is_served(&self, watch: &Watch, what: &str) {
        let since = Instant::now();
        eventually(what, || watch.pinger.answered_since(since).then_some(()));
    }

    /// Checks that the hosts that sent the guest's packets are those that won its generations, in the same order. A
    /// host that sent without a generation, or after another host had won, would violate this order.
    #[track_caller]
    fn one_at_a_time(&self, heard: &[Heard], won_before: usize) {
        let mut spoke: Vec<usize> = heard.iter().map(|heard| heard.side).collect();
        spoke.dedup();
        let winners = &self.cluster.winners()[won_before..];
        let turns: Vec<String> = heard
            .windows(2)
            .filter(|pair| pair[0].side != pair[1].side)
            .map(|pair| format!("{} after {:?}", NAMES[pair[1].side], pair[1].at - heard[0].at))
            .collect();
        assert!(
            in_their_turn(&spoke, winners),
            "the guest was heard from {spoke:?} ({turns:?}), and these won: {winners:?}"
        );
    }
}

/// Whether these hosts are among the winners of these generations, in this order. If the register changed twice at
/// once, the generation in between is not known, and any host may have won it.
fn in_their_turn(spoke: &[usize], winners: &[(u64, usize)]) -> bool {
    let mut won: Vec<Option<usize>> = Vec::new();
    for (index, (generation, host)) in winners.iter().enumerate() {
        let before = index.checked_sub(1).map_or(generation - 1, |before| winners[before].0);
        won.extend((before + 1..*generation).map(|_| None));
        won.push(Some(*host));
    }
    let mut left = won.iter();
    spoke.iter().all(|host| left.any(|winner| winner.is_none_or(|winner| winner == *host)))
}

#[test]
fn who_speaks_out_of_turn_is_found_out() {
    assert!(in_their_turn(&[0], &[(1, 0)]) && in_their_turn(&[], &[(1, 0)]));
    assert!(in_their_turn(&[0, 1], &[(1, 0), (2, 1)]) && in_their_turn(&[0, 2], &[(1, 0), (2, 1), (3, 2)]));
    assert!(in_their_turn(&[0, 1, 2], &[(1, 0), (3, 2)]), "generation 2 was not seen");
    // A host that resumed too late; one that did not win; one that sent before it won; two that alternate.
    for (spoke, winners) in [
        (&[0, 1, 0][..], &[(1, 0), (2, 1)][..]),
        (&[0, 1], &[(1, 0)]),
        (&[1, 0], &[(1, 0), (2, 1)]),
        (&[0, 1, 0, 1], &[(1, 0), (2, 1), (3, 1)]),
    ] {
        assert!(!in_their_turn(spoke, winners), "{spoke:?} {winners:?}");
    }
}
