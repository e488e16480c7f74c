//! Tests for all kinds of arbiters. Each kind has a test file that calls them.
//!
//! At most one claimant wins a generation, whatever fails in between, and another claimant can continue. A repeated
//! claim has won as long as the register holds it. A damaged register causes an error that names the damage, and is not
//! changed.

pub mod etcd;
pub mod quorum;
pub mod zookeeper;

use std::process::{Child, Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};

use lockstep_arbiter::register::Flaw;
use lockstep_arbiter::{Arbiter, ArbiterError, Claim, Verdict};
use lockstep_cluster::records::history;
use lockstep_cluster::records::history::RecentEvents;
use lockstep_hypervisor::host::events::Event;
use lockstep_store::catalogue::Known;
use lockstep_store::chain::storage::Version;
use support::eventually;

/// The VM name in these tests. It has characters that must be escaped in some paths.
pub const VM: &str = "a vm, 100 %";

/// A location of registers.
pub trait Place: Sync {
    /// The URI that a user gives.
    fn uri(&self) -> String;
    /// Reads the bytes of a register without an arbiter client.
    fn raw(&self, vm: &str) -> Option<Vec<u8>>;
    /// Writes the bytes of a register without an arbiter client.
    fn put_raw(&self, vm: &str, bytes: &[u8]);

    /// Opens an arbiter client for this location, as a host does.
    fn open(&self) -> Arc<dyn Arbiter> {
        open(&self.uri())
    }
}

/// Opens an arbiter client.
pub fn open(uri: &str) -> Arc<dyn Arbiter> {
    lockstep_arbiter::open(&uri.parse().expect("a URI")).expect("an arbiter").0
}

/// A claim of `host` for `generation`.
pub fn claim(generation: u64, host: u64) -> Claim {
    Claim { generation, host, host_name: format!("host {host}"), shared_with: None, control: None }
}

/// Whether the request got no answer. The result is then unknown, and the caller has to ask again.
pub fn is_no_answer(error: &ArbiterError) -> bool {
    matches!(error, ArbiterError::NoAnswer { .. })
}

/// Repeats a claim until there is an answer, as the protocol does. Counts the attempts without one.
pub fn claimed(arbiter: &dyn Arbiter, expected: Option<u64>, claim: &Claim, in_vain: &mut u64) -> Verdict {
    eventually("the arbiter answers a claim", || match arbiter.compare_and_set(VM, expected, claim) {
        Ok(verdict) => Some(verdict),
        Err(error) if is_no_answer(&error) => {
            *in_vain += 1;
            None
        }
        Err(error) => panic!("{error}"),
    })
}

/// The result of a contender.
#[derive(Debug, Default)]
pub struct Contended {
    /// The generations that it won.
    pub won: Vec<u64>,
    /// How many requests got no answer.
    pub in_vain: u64,
    /// The longest time of a request.
    pub longest: Duration,
}

/// Claims one generation after the other from `first` on, also after another host has won, until `enough` returns true.
pub fn contend(arbiter: &dyn Arbiter, host: u64, first: u64, enough: impl Fn(u64) -> bool) -> Contended {
    let mut contended = Contended::default();
    let mut generation = first;
    while !enough(generation) {
        let asked = Instant::now();
        let expected = (generation > 1).then(|| generation - 1);
        match claimed(arbiter, expected, &claim(generation, host), &mut contended.in_vain) {
            Verdict::Won => contended.won.push(generation),
            Verdict::Lost(holder) => {
                let other = (holder.generation, holder.host) != (generation, host);
                assert!(holder.generation >= generation && other, "generation {generation} lost to {holder:?}");
            }
        }
        contended.longest = contended.longest.max(asked.elapsed());
        generation += 1;
    }
    contended
}

/// Checks that no generation was won twice and that the newest one was won. A winner may be told that it lost if the
/// next claim came before its answer, because the register no longer holds its claim.
#[track_caller]
pub fn won_once(mut won: Vec<u64>, newest: u64) {
    won.sort_unstable();
    println!("{} of {newest} generations were won before the next one was", won.len());
    assert!(won.is_sorted_by(|one, next| one < next), "a generation was won twice: {won:?}");
    assert_eq!(won.last(), Some(&newest), "nobody has won the newest generation");
}

/// Eight hosts as threads, which share one client or have one each.
pub fn one_thread_wins_each_generation(place: &dyn Place) {
    let (hosts, last) = (8, 30);
    let barrier = Barrier::new(hosts);
    let shared = place.open();
    let won = std::thread::scope(|scope| {
        let contenders: Vec<_> = (0..hosts as u64)
            .map(|host| {
                let arbiter = if host % 2 == 0 { shared.clone() } else { place.open() };
                let barrier = &barrier;
                scope.spawn(move || {
                    barrier.wait();
                    contend(arbiter.as_ref(), host, 1, |generation| generation > last)
                })
            })
            .collect();
        let contended: Vec<Contended> = contenders.into_iter().map(|contender| contender.join().unwrap()).collect();
        contended.into_iter().flat_map(|contended| contended.won).collect::<Vec<_>>()
    });
    won_once(won, last);
    assert_eq!(shared.read(VM).unwrap().unwrap().generation, last);
}

/// The process of a [`contender`].
pub fn contend_at(uri: &str) {
    let read = |name| std::env::var(name).ok();
    let number = |name| read(name).expect("a number").parse::<u64>().expect("a number");
    let (host, last) = (number("CONTENDER_HOST"), number("CONTENDER_LAST"));
    let contended = contend(open(uri).as_ref(), host, 1, |generation| generation > last);
    println!("won {:?}", contended.won);
}

/// Starts a process that claims the generations up to `last` as `host`.
pub fn contender(place: &dyn Place, host: u64, last: u64) -> Child {
    Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "arbiter_files::a_claimant_killed_at_any_moment_leaves_a_register_that_works",
            "--nocapture",
            "--quiet",
        ])
        .env("CONTENDER_URI", place.uri())
        .env("CONTENDER_HOST", host.to_string())
        .env("CONTENDER_LAST", last.to_string())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Six hosts as processes.
pub fn one_process_wins_each_generation(place: &dyn Place) {
    let last = 40;
    let contenders: Vec<Child> = (0..6).map(|host| contender(place, host, last)).collect();
    let mut won = Vec::new();
    for contender in contenders {
        let output = contender.wait_with_output().unwrap();
        assert!(output.status.success());
        let text = String::from_utf8(output.stdout).unwrap();
        let list = text.split_once("won [").unwrap().1.split_once(']').unwrap().0;
        won.extend(list.split(", ").filter(|number| !number.is_empty()).map(|number| number.parse::<u64>().unwrap()));
    }
    won_once(won, last);
    assert_eq!(place.open().read(VM).unwrap().unwrap().generation, last);
}

/// A process that claims one generation after the other is killed at random points.
pub fn a_claimant_killed_at_any_moment_leaves_a_register_that_works(place: &dyn Place, rounds: u64) {
    let arbiter = place.open();
    let mut before = 0;
    for round in 0..rounds {
        let mut claimant = contender(place, round, u64::MAX - 1);
        let reached = eventually("the claimant wins some generations", || {
            let generation = arbiter.read(VM).unwrap().map_or(0, |claim| claim.generation);
            (generation >= before + 3 + round % 5 || claimant.try_wait().unwrap().is_some()).then_some(generation)
        });
        claimant.kill().unwrap();
        claimant.wait().unwrap();
        // Its last request may still be on the way. That is at most one generation.
        let mut next = arbiter.read(VM).unwrap().expect("a register was there before").generation;
        assert!(next >= reached, "{next} after {reached}");
        while let Verdict::Lost(holder) =
            arbiter.compare_and_set(VM, Some(next), &claim(next + 1, 1000 + round)).unwrap()
        {
            assert_eq!((holder.generation, holder.host), (next + 1, round), "of a process that is gone");
            next += 1;
        }
        before = next + 1;
    }
    assert!(before >= 3 * rounds, "the claimants claimed nothing");
}

/// Brings the register of [`VM`] to this generation.
pub fn at(arbiter: &dyn Arbiter, generation: u64) {
    for next in 1..=generation {
        let expected = (next > 1).then(|| next - 1);
        assert_eq!(arbiter.compare_and_set(VM, expected, &claim(next, 99)).unwrap(), Verdict::Won);
    }
}

/// A repeated claim has won, and a different claim for the same generation has lost.
pub fn the_same_claim_again_has_won_and_another_has_lost(place: &dyn Place) {
    let register = place.open();
    assert_eq!(register.read(VM).unwrap(), None);
    at(register.as_ref(), 4);
    let mine = claim(5, 1);
    for _ in 0..3 {
        assert_eq!(register.compare_and_set(VM, Some(4), &mine).unwrap(), Verdict::Won);
        assert_eq!(place.open().compare_and_set(VM, Some(4), &mine).unwrap(), Verdict::Won, "asked by another way");
    }
    let lost = Verdict::Lost(mine.clone());
    assert_eq!(register.compare_and_set(VM, Some(4), &claim(5, 2)).unwrap(), lost, "same generation, other host");
    assert_eq!(register.compare_and_set(VM, Some(3), &claim(4, 1)).unwrap(), lost, "same host, other generation");
    assert_eq!(register.compare_and_set(VM, None, &claim(1, 1)).unwrap(), lost, "the first one");
    // A register with an older generation than expected is an error, not a lost claim: its storage was lost or
    // replaced.
    for (vm, expected, holds) in [("other", 4, None), (VM, 6, Some(5))] {
        let error = register.compare_and_set(vm, Some(expected), &claim(expected + 1, 1)).expect_err("a verdict");
        assert!(
            matches!(error, ArbiterError::Gone { expected: e, held, .. } if (e, held) == (expected, holds)),
            "{error}"
        );
    }
    for (expected, claimed) in [(Some(5), 5), (Some(5), 7), (Some(5), 1), (None, 0), (Some(u64::MAX), 0)] {
        assert!(matches!(
            register.compare_and_set(VM, expected, &claim(claimed, 1)),
            Err(ArbiterError::Order { expected: e, claimed: c }) if (e, c) == (expected.unwrap_or(0), claimed)
        ));
    }
    assert_eq!(register.compare_and_set(VM, Some(5), &claim(6, 2)).unwrap(), Verdict::Won);
    // The register no longer holds the claim that was won earlier.
    let held = claim(6, 2);
    assert_eq!(register.compare_and_set(VM, Some(4), &mine).unwrap(), Verdict::Lost(held.clone()));
    assert_eq!(place.open().read(VM).unwrap(), Some(held));
}

/// A generation that belongs to both hosts, after a switch.
pub fn a_generation_won_for_two_is_told_from_one_won_alone(place: &dyn Place) {
    let register = place.open();
    at(register.as_ref(), 2);
    let shared = Claim { shared_with: Some(7), ..claim(3, 0xabc) };
    assert_eq!(register.compare_and_set(VM, Some(2), &shared).unwrap(), Verdict::Won);
    assert_eq!(register.read(VM).unwrap(), Some(shared.clone()));
    assert_eq!(register.compare_and_set(VM, Some(2), &shared).unwrap(), Verdict::Won, "asked again");
    let alone = register.compare_and_set(VM, Some(2), &claim(3, 0xabc)).unwrap();
    assert_eq!(alone, Verdict::Lost(shared));
}

/// The error for a register with these bytes. The bytes must not be changed.
#[track_caller]
pub fn flaw(place: &dyn Place, register: &dyn Arbiter, bytes: &[u8]) -> Flaw {
    place.put_raw(VM, bytes);
    let Err(ArbiterError::Corrupt { flaw, .. }) = register.compare_and_set(VM, None, &claim(1, 1)) else {
        panic!("a damaged register was taken for a register: {:?}", String::from_utf8_lossy(bytes))
    };
    assert!(matches!(register.compare_and_set(VM, Some(3), &claim(4, 1)), Err(ArbiterError::Corrupt { .. })));
    assert!(matches!(register.read(VM), Err(ArbiterError::Corrupt { .. })));
    assert_eq!(place.raw(VM).as_deref(), Some(bytes), "a damaged register was written over");
    flaw
}

/// Damages a register in many ways: flips every `step`th bit, and cuts it to every `step`th length.
pub fn a_damaged_register_is_a_named_error_and_stays_as_it_is(place: &dyn Place, step: usize) {
    let register = place.open();
    at(register.as_ref(), 2);
    assert_eq!(register.compare_and_set(VM, Some(2), &claim(3, 0xabc)).unwrap(), Verdict::Won);
    let good = place.raw(VM).expect("a register");
    let text = String::from_utf8(good.clone()).unwrap();
    let expected =
        format!("lockstep register 1\nvm {VM}\ngeneration 3\nhost 0000000000000abc\nhost-name host 2748\ncheck ");
    assert!(text.starts_with(&expected), "{text}");

    for cut in (0..good.len()).step_by(step) {
        assert_eq!(flaw(place, register.as_ref(), &good[..cut]), Flaw::Checksum, "cut to {cut} bytes");
    }
    for bit in (0..good.len() * 8).step_by(step) {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        flaw(place, register.as_ref(), &bad);
    }
    assert_eq!(flaw(place, register.as_ref(), &[0xff; 20]), Flaw::Text);
    assert_eq!(flaw(place, register.as_ref(), &[b'x'; 5000]), Flaw::Long);
    let with_check = |body: &str| format!("{body}check {:08x}\n", crc32fast::hash(body.as_bytes())).into_bytes();
    assert_eq!(flaw(place, register.as_ref(), &with_check("lockstep register 2\n")), Flaw::Version);
    assert_eq!(flaw(place, register.as_ref(), &with_check("lockstep register 1\nvm other\n")), Flaw::OtherVm);
    let line = with_check(&format!("lockstep register 1\nvm {VM}\ngeneration x\n"));
    assert_eq!(flaw(place, register.as_ref(), &line), Flaw::Line("generation"));

    place.put_raw(VM, &good);
    assert_eq!(register.read(VM).unwrap(), Some(claim(3, 0xabc)));
}

/// The events of a VM survive the client that wrote them. If two hosts write at the same time, both are kept.
pub fn events_of_all_hosts_are_kept(place: &dyn Place) {
    let told = |host: u64| Event { at_ms: host, host: format!("host {host}"), ..Event::default() };
    std::thread::scope(|scope| {
        for host in 0..4 {
            scope.spawn(move || {
                let (sender, events) = std::sync::mpsc::channel();
                sender.send(told(host)).expect("a receiver");
                drop(sender);
                history::keep(&*place.open().events(VM).expect("a place for events"), &events);
            });
        }
    });
    let read = |vm| RecentEvents::read(&*place.open().events(vm).expect("a place for events")).expect("a history").1;
    let mut events = read(VM).events;
    events.sort_by_key(|event| event.at_ms);
    assert_eq!(events, [0, 1, 2, 3].map(told));
    assert_eq!(read("another"), RecentEvents::default());
}

/// The marks of volumes only rise, and leave the catalogue as it is.
pub fn marks_rise_beside_the_catalogue(place: &dyn Place) {
    let catalogue = lockstep_arbiter::catalogue::open(&place.uri().parse().unwrap()).unwrap();
    let known = Known::unread(catalogue.clone());
    let version = |number| Version { epoch: 1, number };
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        assert_eq!(known.mark(7).await.unwrap(), Version::ZERO);
        known.raise_marks([(7, version(5)), (8, version(1))].into()).await.unwrap();
        known.raise_marks([(7, version(4)), (8, version(2))].into()).await.unwrap();
        assert_eq!([known.mark(7).await.unwrap(), known.mark(8).await.unwrap()], [5, 2].map(version));
    });
    assert_eq!(catalogue.read().unwrap(), None);
}

/// Valid names each have their own register. Invalid names are errors.
pub fn names_are_kept_apart_and_those_that_are_none_are_errors(place: &dyn Place) {
    let register = place.open();
    let mut names =
        vec!["vm", "VM", ".", "..", "a b", "a%20b", "a%2520b", "ä\u{1f600}", "zookeeper", "vms", "generation"];
    let long = "x".repeat(lockstep_arbiter::MAX_NAME);
    names.push(&long);
    for (index, name) in names.iter().enumerate() {
        let mine = claim(1, index as u64);
        assert_eq!(register.compare_and_set(name, None, &mine).unwrap(), Verdict::Won, "{name:?}");
    }
    for (index, name) in names.iter().enumerate() {
        assert_eq!(register.read(name).unwrap(), Some(claim(1, index as u64)), "{name:?}");
    }
    for name in ["", "a/b", "a\nb", &"x".repeat(300)] {
        assert!(matches!(register.read(name), Err(ArbiterError::Name { .. })), "{name:?}");
        let set = register.compare_and_set(name, None, &claim(1, 1));
        assert!(matches!(set, Err(ArbiterError::Name { .. })), "{name:?}");
    }
    let liar = Claim { host_name: "a\ngeneration 9".into(), ..claim(1, 1) };
    assert!(matches!(register.compare_and_set(VM, None, &liar), Err(ArbiterError::Name { .. })));
}

/// Four hosts claim the generations from `first` on while `disturb` affects the servers.
pub fn contend_while<T>(place: &dyn Place, first: u64, disturb: impl FnOnce() -> T) -> (Contended, T) {
    let over = AtomicBool::new(false);
    let arbiters: Vec<_> = (0..4).map(|_| place.open()).collect();
    // A host that has run for a while already has its connections.
    arbiters.iter().for_each(|arbiter| _ = generation(arbiter.as_ref()));
    std::thread::scope(|scope| {
        let contenders: Vec<_> = arbiters
            .into_iter()
            .enumerate()
            .map(|(host, arbiter)| {
                let over = &over;
                scope.spawn(move || contend(arbiter.as_ref(), host as u64, first, |_| over.load(SeqCst)))
            })
            .collect();
        let done = disturb();
        over.store(true, SeqCst);
        let mut all = Contended::default();
        for contender in contenders {
            let contended = contender.join().unwrap();
            all.won.extend(contended.won);
            all.in_vain += contended.in_vain;
            all.longest = all.longest.max(contended.longest);
        }
        let newest = all.won.iter().copied().max().unwrap_or(0);
        assert!(newest >= first, "nobody has won anything");
        won_once(all.won.clone(), newest);
        (all, done)
    })
}

/// A location of which only the URI is known.
pub struct Uri(pub String);

impl Place for Uri {
    fn uri(&self) -> String {
        self.0.clone()
    }

    fn raw(&self, _vm: &str) -> Option<Vec<u8>> {
        unreachable!("nobody asks for it")
    }

    fn put_raw(&self, _vm: &str, _bytes: &[u8]) {
        unreachable!("nobody asks for it")
    }
}

/// The generation in the register. Repeats the request until there is an answer.
pub fn generation(arbiter: &dyn Arbiter) -> u64 {
    let read = || Some(arbiter.read(VM)).filter(|answer| !answer.as_ref().is_err_and(is_no_answer));
    eventually("the arbiter answers a read", read).expect("a register").map_or(0, |claim| claim.generation)
}

/// Waits until others have claimed the generation `reached`.
pub fn goes_on(arbiter: &dyn Arbiter, reached: u64) {
    let begun = Instant::now();
    while generation(arbiter) < reached {
        assert!(begun.elapsed() < Duration::from_secs(60), "nobody claims anything");
        std::thread::sleep(Duration::from_millis(10));
    }
}
