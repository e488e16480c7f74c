//! Tests of the sentences, the ledger and the formats, and a simulation of three notifiers.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use lockstep_cluster::records::notifications::DeliveryState;
use lockstep_hypervisor::host::events::{self, What};
use lockstep_hypervisor::host::exit_report::ExitReport;
use lockstep_hypervisor::status::space::{FileSize, GuestMemory, Shortage};
use seeds::seeds;
use xxhash_rust::xxh3::xxh3_64;

use super::item::{Event, Item};
use super::ledger::*;
use super::message::Message;
use super::round::{Environment, MAX_MESSAGES, Notifier, Unavailable};
use super::{Format, delivery};
use crate::{Finding, Problem, Severity, Subject};

fn finding(vm: &str, problem: Problem) -> Item {
    Item::of_finding(&Finding { subject: Subject::Vm(vm.into()), problem }, 0)
}

fn unhealthy(vm: &str) -> Item {
    finding(vm, Problem::Unhealthy { vm: vm.into() })
}

fn failover(vm: &str, at_ms: u64) -> Item {
    let event = events::Event { what: What::TookOver, peer: Some("a".into()), at_ms, ..Default::default() };
    Item::of_event(vm, &event).unwrap()
}

fn message(items: &[Item]) -> Message<'_> {
    Message { cluster: "c", sender: "a", now_ms: u64::MAX, items }
}

/// The next message to a receiver that works.
fn take(ledger: &mut Ledger, format: Format) -> Option<Vec<Item>> {
    ledger.next_batch(|items| message(items).fits(format)).inspect(|batch| _ = ledger.settle(batch.len(), Ok(())))
}

/// A ledger in which these findings wait.
fn with_queue(findings: &[Item]) -> Ledger {
    let (mut ledger, check) = (Ledger::default(), Check { findings: findings.into(), ..Check::default() });
    (0..2).for_each(|_| ledger.update(&check));
    ledger
}

/// What a receiver gets after each of these checks.
fn received(checks: impl IntoIterator<Item = Check>) -> Vec<Vec<Item>> {
    let mut ledger = Ledger::default();
    let step = |check| {
        ledger.update(&check);
        take(&mut ledger, Format::Ntfy).unwrap_or_default()
    };
    checks.into_iter().map(step).collect()
}

/// Each letter is a check: the VM is `u`nhealthy or `d`own. In the result, `+`, `~` and `-` stand for the first item.
fn timeline(states: &str) -> String {
    let findings = states.chars().map(|state| match state {
        'u' => vec![unhealthy("db"); 2],
        'd' => vec![finding("db", Problem::NotRunning { advice: None })],
        _ => Vec::new(),
    });
    let sign = |batch: &Vec<Item>| match batch.first().map(|item| item.event) {
        Some(Event::Finding) => '+',
        Some(Event::Flapping) => '~',
        Some(_) => '-',
        None => '.',
    };
    received(findings.map(|findings| Check { findings, ..Check::default() })).iter().map(sign).collect()
}

#[test]
fn a_finding_is_sent_if_it_lasts_and_its_end_if_that_was_observed() {
    assert_eq!(timeline("u...u..."), "........");
    assert_eq!(timeline("uuuuu...."), ".+.....-.");
    assert_eq!(timeline("u.u.u..u..."), "..+.......-");
    assert_eq!(timeline("uudddddd..."), ".+.+......-");
    let copies = |volume: &str, copies| finding("db", Problem::FewCopies { volume: volume.into(), copies, wanted: 3 });
    assert!(copies("a", 1).key == copies("a", 2).key && copies("a", 1).key != copies("b", 1).key);
}

#[test]
fn a_fault_that_flaps_is_six_messages() {
    for gap in RESOLVE_CHECKS..QUIET_CHECKS {
        let flapping = format!("uu{}", ".".repeat(gap as usize)).repeat(20);
        let sent = timeline(&format!("{flapping}{}uu", ".".repeat(QUIET_CHECKS as usize)));
        assert_eq!(sent.replace('.', ""), "+-+-~-+", "{gap}");
    }
}

#[test]
fn events_that_repeat_are_summed_up_and_old_ones_are_not_sent() {
    let history = |last: u64| Vec::from_iter((last.saturating_sub(5)..=last).map(|at_ms| failover("db", at_ms)));
    let checks =
        (0..400).map(|now| Check { histories: [("db".into(), history(now.min(200)))].into(), ..Check::default() });
    let count = |item: &Item| item.text.split_once("last report: ").map_or(1, |(_, count)| count.parse().unwrap());
    let counts: Vec<u32> = received(checks).concat().iter().map(count).collect();
    assert_eq!(counts, [1, 1, 1, 59, 60, 60, 18]);
}

#[test]
fn a_dead_receiver_is_retried_slowly_and_then_gets_a_bounded_backlog() {
    let findings = Vec::from_iter((0..MAX_QUEUED + 7).map(|vm| unhealthy(&format!("{vm}{}", "ä".repeat(vm % 90)))));
    let (mut ledger, dead) = (with_queue(&findings), Undelivered { is_refused: false, error: "dead".into() });
    let attempts = (0..1000).filter(|_| ledger.is_due() && !ledger.settle(1, Err(dead.clone()))).count();
    assert!((90..110).contains(&attempts), "{attempts}");
    assert_eq!(ledger.backlog(), Some((MAX_QUEUED, "dead")));
    let batches = Vec::from_iter(std::iter::from_fn(|| take(&mut ledger, Format::Ntfy)));
    let (dropped, kept): (Vec<_>, Vec<_>) = batches.concat().into_iter().partition(|it| it.event == Event::Dropped);
    assert!(kept == findings[7..] && dropped.len() == 1 && dropped[0].text.starts_with("7 older"));
}

#[test]
fn each_message_is_within_the_limits_of_its_receivers() {
    // JSON doubles the first letter, and Slack's escape has five characters for the second.
    let swollen = |letter: &str| finding(&letter.repeat(255), Problem::Waits { reason: letter.repeat(600) });
    let findings =
        [Vec::from_iter((0..40).map(|vm| unhealthy(&vm.to_string()))), ["\"", "&"].map(swollen).into()].concat();
    for format in [Format::Ntfy, Format::Slack, Format::Json] {
        let mut ledger = with_queue(&findings);
        let batches = Vec::from_iter(std::iter::from_fn(|| take(&mut ledger, format)));
        for body in batches.iter().map(|batch| message(batch).post(format).body) {
            let text = || serde_json::from_str::<serde_json::Value>(&body).unwrap()["text"].as_str().unwrap().len();
            assert!(body.len() < 4096 && (format != Format::Slack || text() <= 2000), "{format}: {body}");
        }
        assert!(batches.len() < 10 && batches.concat().iter().map(Item::id).eq(findings.iter().map(Item::id)));
        assert_eq!(batches.concat()[..40], findings[..40]);
    }
}

#[test]
fn nothing_that_a_guest_has_written_is_sent() {
    let output = vec!["secret) secret".to_owned()];
    let end = ExitReport { crashed: true, output: output.clone(), ..ExitReport::default() }.summary();
    let crash = events::Event { what: What::Crashed, reason: Some(end.clone()), output, ..Default::default() };
    let largest_files = vec![FileSize { path: "/secret".into(), bytes: 1 << 30 }];
    let memory = GuestMemory { files_bytes: 1 << 30, largest_files, ..GuestMemory::default() };
    let problems = [
        Problem::NotRunning { advice: Some(end.clone()) },
        Problem::Advice { advice: end },
        Problem::SnapshotsFail { error: "diverged at entry 7, execution point 1: the log has secret".into() },
        Problem::NotRunning { advice: Some("the replay of its log diverges (/secret)".into()) },
        Problem::ScheduledBackupFailed { owner: "db".into(), host: "a".into(), error: "cannot read /secret".into() },
        Problem::NearlyFull(Shortage::Memory(memory)),
        Problem::SafeMode { cause: "/secret".into(), remedy: String::new() },
    ];
    assert!(problems.iter().all(|problem| problem.to_string().contains("secret")));
    let items = Vec::from_iter(problems.map(|it| finding("db", it)).into_iter().chain(Item::of_event("db", &crash)));
    let sent = message(&items).json().to_string();
    assert!(
        !sent.contains("secret") && sent.contains("lockstep events db") && sent.contains("lockstep logs db"),
        "{sent}"
    );
}

#[test]
fn names_stay_text() {
    let items = [unhealthy("<!channel> & \"ä\" $(exit 1)\r\nx")];
    let message = message(&items);
    let slack: serde_json::Value = serde_json::from_str(&message.post(Format::Slack).body).unwrap();
    assert!(slack["mrkdwn"] == false && slack["text"].as_str().unwrap().contains("VM &lt;!channel&gt; &amp; \"ä\""));
    let ntfy = message.post(Format::Ntfy);
    assert!(ntfy.headers.iter().all(|(_, value)| value.is_ascii()) && ntfy.body.lines().count() == 1);

    let (file, runtime) = (tempfile::NamedTempFile::new().unwrap(), lockstep_hypervisor::process::runtime().unwrap());
    let run = |command: &str, limit_s| runtime.block_on(delivery::run(command, &message, Duration::from_secs(limit_s)));
    run(&format!("(echo $LOCKSTEP_SEVERITY $LOCKSTEP_TITLE; cat) >{}", file.path().display()), 100).unwrap();
    assert_eq!(std::fs::read_to_string(&file).unwrap(), format!("outage lockstep: 1 new problem\n{}\n", ntfy.body));
    assert!(run("exit 3", 100).unwrap_err().to_string().contains("status: 3"));
    assert!(run("sleep 1000", 0).unwrap_err().to_string().contains("has not ended"));
}

const HOSTS: usize = 3;

/// The arbiters, the cluster and the receiver.
#[derive(Default)]
struct World {
    random: u64,
    /// In how many of 100 cases a notifier dies at a step, or an answer is lost.
    fault_percent: u64,
    cluster: Check,
    queue: Vec<usize>,
    /// The version and the JSON.
    ledger: (u64, String),
    lacks_majority: [bool; HOSTS],
    lacks_receiver: [bool; HOSTS],
    /// Which messages the receiver refuses.
    refuses: Option<fn(&[Item]) -> bool>,
    lacks_switch: bool,
    received: Vec<Item>,
    pings: usize,
}

impl World {
    fn below(&mut self, limit: u64) -> u64 {
        self.random = xxh3_64(&self.random.to_le_bytes());
        self.random % limit
    }

    fn has_fault(&mut self) -> bool {
        self.below(100) < self.fault_percent
    }
}

struct Host<'a>(usize, &'a RefCell<World>);

impl Host<'_> {
    /// Others may act before each step, and this one may die.
    async fn step<T>(&self, step: impl FnOnce(&mut World) -> T) -> T {
        let mut polls = [Poll::Pending, Poll::Ready(())].into_iter();
        std::future::poll_fn(|_| polls.next().unwrap()).await;
        step(&mut self.1.borrow_mut())
    }

    async fn ask<T>(&self, request: impl FnOnce(&mut World) -> T) -> Result<T, Unavailable> {
        let answer =
            self.step(|world| (!world.lacks_majority[self.0]).then(|| request(world)).filter(|_| !world.has_fault()));
        answer.await.ok_or(Unavailable)
    }
}

impl Environment for Host<'_> {
    fn now_ms(&self) -> u64 {
        self.1.borrow().cluster.at_ms
    }

    async fn is_sender(&self) -> Result<bool, Unavailable> {
        self.ask(|world| {
            if !world.queue.contains(&self.0) {
                world.queue.push(self.0);
            }
            world.queue[0] == self.0
        })
        .await
    }

    async fn resign(&self) {
        let _ = self.ask(|world| world.queue.retain(|host| *host != self.0)).await;
    }

    async fn load(&self) -> Result<(u64, Ledger), Unavailable> {
        self.ask(|world| (world.ledger.0, serde_json::from_str(&world.ledger.1).unwrap())).await
    }

    async fn replace(&self, version: u64, ledger: &Ledger) -> Result<bool, Unavailable> {
        let new = (version + 1, serde_json::to_string(ledger).unwrap());
        self.ask(|world| (world.ledger.0 == version).then(|| world.ledger = new).is_some()).await
    }

    async fn check(&self) -> Result<Check, Box<Item>> {
        let check = self.ask(|world| world.cluster.clone()).await;
        check.map_err(|_| Box::new(Item::notice(Event::Finding, self.now_ms(), format!("{} is alone", self.0))))
    }

    fn fits(&self, items: &[Item]) -> bool {
        items.len() <= 8
    }

    async fn deliver(&self, items: &[Item]) -> Result<(), Undelivered> {
        let answer = self.step(|world| {
            let is_refused = world.refuses.is_some_and(|refuses| refuses(items));
            (!world.lacks_receiver[self.0] && !is_refused)
                .then(|| world.received.extend_from_slice(items))
                .filter(|()| !world.has_fault())
                .ok_or(Undelivered { is_refused, error: "no".into() })
        });
        answer.await
    }

    async fn ping(&self) -> Result<(), String> {
        self.step(|world| (!world.lacks_switch).then(|| world.pings += 1).ok_or_else(|| "unknown".into())).await
    }
}

struct Simulation {
    world: RefCell<World>,
    notifiers: [Notifier; HOSTS],
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let world = World { random: seed, ledger: (0, "{}".into()), ..World::default() };
        let mut simulation = Simulation { world: world.into(), notifiers: Default::default() };
        simulation.run(1);
        simulation
    }

    /// In each round, the steps of the notifiers are interleaved at random.
    fn run(&mut self, rounds: u32) -> &mut World {
        for _ in 0..rounds {
            let (hosts, mut dead) = (Vec::from_iter((0..HOSTS).map(|host| Host(host, &self.world))), Vec::new());
            let all = self.notifiers.iter_mut().zip(&hosts);
            let mut running = Vec::from_iter(all.map(|(notifier, host)| (host.0, Box::pin(notifier.round(host)))));
            while !running.is_empty() {
                let mut world = self.world.borrow_mut();
                let at = world.below(running.len() as u64) as usize;
                let (host, dies) = (running[at].0, world.has_fault());
                // A session may also expire unnoticed.
                if dies || world.lacks_majority[host] || world.has_fault() {
                    world.queue.retain(|other| *other != host);
                }
                drop(world);
                dead.extend(dies.then_some(host));
                if dies || running[at].1.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready() {
                    drop(running.remove(at));
                }
            }
            drop(running);
            dead.into_iter().for_each(|host| self.notifiers[host] = Notifier::with(self.notifiers[host].own.clone()));
            self.world.get_mut().cluster.at_ms += 1;
        }
        self.world.get_mut()
    }
}

/// VMs fail over and become unhealthy while the receiver comes and goes, and later recover. Returns the repetitions.
fn simulate(seed: u64, fault_percent: u64) -> usize {
    let (mut simulation, mut expected) = (Simulation::new(seed), BTreeSet::new());
    for is_recovery in [false, true] {
        for round in 0..40 {
            let world = simulation.run(1);
            world.fault_percent = fault_percent;
            let (host, vm) = (world.below(HOSTS as u64) as usize, format!("{is_recovery}{round}"));
            match world.below(8) {
                0 => {
                    expected.insert((failover(&vm, round).key, Event::Failover));
                    world.cluster.histories.insert(vm.clone(), vec![failover(&vm, round)]);
                }
                1 if is_recovery => expected.extend(world.cluster.findings.pop().map(|it| (it.key, Event::Resolved))),
                1 => {
                    expected.insert((unhealthy(&vm).key, Event::Finding));
                    world.cluster.findings.push(unhealthy(&vm));
                }
                2 | 3 => world.lacks_receiver[host] ^= true,
                4 => world.lacks_majority[host] ^= fault_percent > 0,
                _ => {}
            }
        }
        // One machine with a way out is enough.
        let world = simulation.run(0);
        (world.fault_percent, world.lacks_majority) = (0, [false; HOSTS]);
        world.lacks_receiver[seed as usize % HOSTS] = false;
        simulation.run((HOSTS as u32 + 1) * (MAX_BACKOFF + 1));
    }
    let version = simulation.run(QUIET_CHECKS).ledger.0;
    let world = simulation.run(3);
    assert_eq!(world.ledger.0, version, "seed {seed}: an idle cluster writes nothing");
    let items =
        Vec::from_iter(world.received.iter().filter(|it| it.subject == "vm").map(|it| (it.key.clone(), it.event)));
    assert_eq!(BTreeSet::from_iter(items.clone()), expected, "seed {seed}");
    items.len() - expected.len()
}

#[test]
fn each_item_arrives_once_while_only_the_receiver_fails() {
    for seed in seeds!(20) {
        assert_eq!(simulate(seed, 0), 0, "seed {seed}");
    }
}

#[test]
fn each_item_arrives_although_senders_die_and_lose_the_majority() {
    let (seeds, mut has_repeated) = (seeds!(20), false);
    for seed in seeds {
        has_repeated |= simulate(seed, 5) > 0 && seeds.is_fixed(seed);
    }
    assert!(has_repeated || !seeds.has_statistics(), "no fault has hit a delivery");
}

#[test]
fn without_a_majority_each_machine_reports_and_none_pings() {
    let mut simulation = Simulation::new(0);
    simulation.run(0).cluster.findings.push(unhealthy("db"));
    let world = simulation.run(2);
    (world.lacks_majority, world.pings) = ([true; HOSTS], 0);
    let world = simulation.run(20);
    assert_eq!((world.received.len(), world.pings), (1 + HOSTS, 0));
    world.lacks_majority = [false; HOSTS];
    let world = simulation.run(20);
    let ends = Vec::from_iter(world.received[1 + HOSTS..].iter().map(|it| (it.event, it.subject.as_str())));
    assert_eq!((ends, world.pings), (vec![(Event::Resolved, "cluster"); HOSTS], 20));
}

/// A simulation whose next round reports so many findings, which it returns.
fn about_to_report(count: usize, refuses: fn(&[Item]) -> bool) -> (Simulation, Vec<Item>) {
    let (mut simulation, findings) =
        (Simulation::new(0), Vec::from_iter((0..count).map(|vm| unhealthy(&vm.to_string()))));
    simulation.run(0).cluster.findings = findings.clone();
    let world = simulation.run(1);
    (world.refuses, world.pings) = (Some(refuses), 0);
    (simulation, findings)
}

#[test]
fn a_receiver_with_a_lower_limit_gets_all_items_in_smaller_messages() {
    let (mut simulation, findings) = about_to_report(4 * MAX_MESSAGES, |items| items.len() > 2);
    assert_eq!(simulation.run(1).received, findings[..2 * MAX_MESSAGES]);
    let world = simulation.run(1);
    assert_eq!((&world.received, world.pings), (&findings, 2));
}

#[test]
fn an_item_that_is_always_refused_is_replaced_and_blocks_no_other() {
    let (mut simulation, findings) = about_to_report(8, |items| items.contains(&unhealthy("2")));
    let mut received = simulation.run(MAX_REFUSALS).received.clone();
    let substitute = std::mem::replace(&mut received[2], unhealthy("2"));
    assert_eq!((substitute.event, substitute.severity, received), (Event::Dropped, Severity::Outage, findings));
}

#[test]
fn a_receiver_that_refuses_everything_stops_the_pings_and_loses_nothing() {
    let (mut simulation, findings) = about_to_report(20, |_| true);
    let world = simulation.run(QUIET_CHECKS);
    let state: DeliveryState = serde_json::from_str(&world.ledger.1).unwrap();
    assert_eq!((state.queue.len(), state.retry.unwrap().error.as_str(), world.pings), (20, "no", 0));
    world.refuses = None;
    let world = simulation.run(MAX_BACKOFF + 1);
    assert!(world.received == findings && world.pings > 0);
}

#[test]
fn a_failed_ping_is_recorded_until_one_arrives() {
    let mut simulation = Simulation::new(0);
    for lacks_switch in [true, false] {
        simulation.run(0).lacks_switch = lacks_switch;
        let state: DeliveryState = serde_json::from_str(&simulation.run(2).ledger.1).unwrap();
        assert_eq!(state.ping_error.is_some(), lacks_switch);
    }
}
