//! Forms one node's opinion of the others from its trials: a state machine without I/O.
//!
//! A trial is an echo. Its answer also says how long the other node's disk took for its last flush. Trials are rare and
//! short until something is late. A node is slow only beside another one that is much faster, so an overload of all
//! convicts nobody, and neither does a store of two nodes.
//!
//! ```text
//!           lasting trouble, which another node does not have
//!  Trusted ───────────────────────────────────────────────────► Slow
//!          ◄───────────────────────────────────────────────────
//!           good trials throughout a probation, which doubles with each relapse
//! ```

use std::collections::BTreeMap;

use super::outages::Outages;
use super::track::{Sample, Track};
use super::{Opinion, Opinions, Symptom};
use crate::chain::config::NodeId;

const SECOND: u64 = 1_000_000_000;

/// The time limit of a trial, ns.
pub const TRIAL_NS: u64 = SECOND;
/// The pause between two trials of a node, while all is well and while the judge is alert, ns.
const PAUSE_NS: [u64; 2] = [4 * SECOND, SECOND / 4];
/// It is alert for this long after something was late.
const ALERT_NS: u64 = 20 * SECOND;
/// While it is, each trial in so many is long. More would burden a slow link.
const LONG_EVERY: u64 = 4;
/// Long packets are lost if so many long trials in a row fail.
const LOST_IN_A_ROW: u32 = 3;
/// A node lives if it has been heard within this time.
const HEARD_NS: u64 = 2 * SECOND;
/// The first probation, and the longest.
const PROBATION_NS: [u64; 2] = [10 * SECOND, 80 * SECOND];
/// A node that has been trusted for this long starts afresh.
const FORGIVEN_NS: u64 = 600 * SECOND;

/// What to ask of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Trial {
    /// Whether the question and the answer fill several packets.
    pub is_long: bool,
    /// Whether the other node shall become alert too, and probe its disk often.
    pub is_urgent: bool,
}

/// A flush that a node has made to test its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Probe {
    /// Tells it from the one before.
    pub number: u64,
    /// How long it took, ns.
    pub took_ns: u64,
    /// Whether the disk wrote much else meanwhile.
    pub was_busy: bool,
}

/// How a trial has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// With an answer after so many ns, and the node's last probe.
    Answered(u64, Probe),
    /// Without one, on a connection that has worked.
    Unanswered,
    /// No connection was made in time.
    Unconnected,
    /// The node has refused it: it does not run, its disk hangs, or its release knows no trials.
    Refused,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Standing {
    #[default]
    Trusted,
    /// It was slow until this time.
    Acquitted(u64),
    Slow {
        symptom: Symptom,
        /// The start of its probation.
        good_since: u64,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Peer {
    standing: Standing,
    probation_ns: u64,
    heard_at: Option<u64>,
    trials: u64,
    /// The shortest round trip. It is the distance, and no fault.
    shortest_ns: Option<u64>,
    last_probe: Option<u64>,
    /// The long trials that have failed since one was answered, and when that was.
    lost: u32,
    long_answer_at: Option<u64>,
    answers: Track,
    disk: Track,
    outages: Outages,
}

impl Peer {
    fn tracks(&self) -> [&Track; 2] {
        [&self.answers, &self.disk]
    }

    /// Notes an outcome. Returns for each track whether it has got evidence.
    fn note(&mut self, at: u64, trial: Trial, outcome: Outcome) -> [bool; 2] {
        self.outages.on_outcome(at, outcome);
        let failed = Sample { at, took_ns: TRIAL_NS, is_excused: false };
        let (answer, flush) = match outcome {
            Outcome::Answered(took_ns, probe) => {
                let shortest_ns = *self.shortest_ns.insert(self.shortest_ns.map_or(took_ns, |ns| ns.min(took_ns)));
                if trial.is_long {
                    (self.lost, self.long_answer_at) = (0, Some(at));
                }
                let is_new = self.last_probe.replace(probe.number) != Some(probe.number);
                let flush = Sample { at, took_ns: probe.took_ns, is_excused: probe.was_busy };
                (Some(Sample { took_ns: took_ns - shortest_ns, ..failed }), is_new.then_some(flush))
            }
            Outcome::Unanswered => {
                self.lost += u32::from(trial.is_long);
                (Some(failed), None)
            }
            // Absence is no verdict: the chain has other rules for a dead node and a cut link.
            Outcome::Unconnected => (self.heard_at.is_some_and(|heard| at < heard + HEARD_NS).then_some(failed), None),
            Outcome::Refused => (None, None),
        };
        answer.into_iter().for_each(|sample| self.answers.push(sample));
        flush.into_iter().for_each(|sample| self.disk.push(sample));
        [answer, flush].map(|sample| sample.is_some_and(|sample| sample.is_evidence()))
    }

    /// What is wrong with it, beside this other node.
    fn symptom(&self, now: u64, other: &Peer) -> Option<Symptom> {
        if self.lost >= LOST_IN_A_ROW && other.long_answer_at.is_some_and(|at| now < at + PAUSE_NS[0]) {
            return Some(Symptom::LongPacketsLost);
        }
        let is_other_sound = other.outages.are_absent(now) && other.answers.has_enough(now);
        if let Some(ms) = self.outages.recurring_ms(now).filter(|_| is_other_sound) {
            return Some(Symptom::Outages { ms });
        }
        let delay_ms = |own: &Track, other| own.lasting_delay_ms(now).filter(|_| own.is_much_worse(now, other));
        let late = delay_ms(&self.answers, &other.answers).map(|ms| Symptom::LateAnswers { ms });
        late.or_else(|| delay_ms(&self.disk, &other.disk).map(|ms| Symptom::SlowDisk { ms }))
    }

    fn is_slow(&self) -> bool {
        matches!(self.standing, Standing::Slow { .. })
    }
}

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judge {
    peers: BTreeMap<NodeId, Peer>,
    /// Until when it is alert for a cause of its own, and because another node is, ns.
    alarmed_until: u64,
    asked_until: u64,
}

impl Judge {
    /// These are the other nodes of the store.
    pub fn set_peers(&mut self, nodes: &[NodeId]) {
        self.peers.retain(|node, _| nodes.contains(node));
        nodes.iter().for_each(|node| _ = self.peers.entry(*node).or_default());
    }

    /// A client has had to wait for a volume.
    pub fn on_wait(&mut self, now: u64) {
        self.alarmed_until = now + ALERT_NS;
    }

    /// Another node has given this one an urgent trial. This judge's own are not urgent for that, or it would never end.
    pub fn on_urgent_trial(&mut self, now: u64) {
        self.asked_until = now + PAUSE_NS[0];
    }

    /// A message has come from a node.
    pub fn on_heard(&mut self, now: u64, node: NodeId) {
        self.peers.entry(node).and_modify(|peer| peer.heard_at = Some(now));
    }

    fn is_urgent(&self, now: u64) -> bool {
        let is_on_probation = |peer: &Peer| peer.is_slow() && peer.answers.has_enough(now);
        now < self.alarmed_until || self.peers.values().any(is_on_probation)
    }

    /// Whether trials follow each other closely.
    pub(crate) fn is_alert(&self, now: u64) -> bool {
        now < self.asked_until || self.is_urgent(now)
    }

    /// The pause between two trials of a node, ns.
    pub fn pause_ns(&self, now: u64) -> u64 {
        PAUSE_NS[usize::from(self.is_alert(now))]
    }

    /// The next trial of a node.
    pub fn trial(&self, now: u64, node: NodeId) -> Trial {
        let is_due = |peer: &Peer| peer.lost > 0 || (self.is_alert(now) && peer.trials.is_multiple_of(LONG_EVERY));
        Trial { is_long: self.peers.get(&node).is_some_and(is_due), is_urgent: self.is_urgent(now) }
    }

    /// A trial has ended.
    pub fn on_outcome(&mut self, now: u64, node: NodeId, trial: Trial, outcome: Outcome) {
        let is_alert = self.is_alert(now);
        let Some(mut peer) = self.peers.remove(&node) else { return };
        // The first trial of an alert is long.
        peer.trials = if is_alert { peer.trials + 1 } else { 0 };
        let has_evidence = peer.note(now, trial, outcome);
        if has_evidence.contains(&true) || peer.outages.may_have_begun() {
            self.on_wait(now);
        }
        match peer.standing {
            Standing::Trusted | Standing::Acquitted(_) => {
                if let Some(symptom) = self.peers.values().find_map(|other| peer.symptom(now, other)) {
                    let is_relapse = matches!(peer.standing, Standing::Acquitted(at) if now < at + FORGIVEN_NS);
                    let doubled_ns = if is_relapse { 2 * peer.probation_ns } else { 0 };
                    peer.probation_ns = doubled_ns.clamp(PROBATION_NS[0], PROBATION_NS[1]);
                    peer.standing = Standing::Slow { symptom, good_since: now };
                }
            }
            Standing::Slow { symptom, good_since } => {
                // One late sample may be chance, and so may all while the others are no better.
                let counts = |index: usize| {
                    let own = peer.tracks()[index];
                    let others = self.peers.values().map(|other| other.tracks()[index]);
                    let mut others = others.filter(|other| other.has_enough(now)).peekable();
                    let is_worse = others.peek().is_none() || others.any(|other| own.is_much_worse(now, other));
                    has_evidence[index] && own.evidence(now).count() > 1 && is_worse
                };
                if !matches!(outcome, Outcome::Answered(..)) || counts(0) || counts(1) {
                    peer.standing = Standing::Slow { symptom, good_since: now };
                } else if now >= good_since + peer.probation_ns {
                    (peer.standing, peer.answers, peer.disk) =
                        (Standing::Acquitted(now), Track::default(), Track::default());
                    peer.outages.forget_oldest();
                }
            }
        }
        self.peers.insert(node, peer);
    }

    /// What the catalogue should have as the opinion of this judge's node `me`, if it has these opinions now.
    pub fn opinion(&self, now: u64, me: NodeId, published: &Opinions) -> Opinion {
        let slow = self.peers.iter().filter_map(|(node, peer)| match peer.standing {
            Standing::Slow { symptom, .. } => Some((*node, symptom)),
            Standing::Trusted | Standing::Acquitted(_) => None,
        });
        // It keeps its word while the quarrel lasts. Otherwise each late sample would change the catalogue.
        let vouched = published.of(me).sound;
        let is_sound = |node: &NodeId| {
            let is_prompt = |peer: &Peer| peer.answers.has_enough(now) && peer.answers.evidence(now).count() <= 1;
            self.peers.get(node).is_some_and(|peer| !peer.is_slow() && (vouched.contains(node) || is_prompt(peer)))
        };
        let ends = published.quarrels().map(|(ends, _)| ends).filter(|ends| ends.iter().all(is_sound));
        Opinion { slow: slow.collect(), sound: ends.flatten().collect() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: u64 = 1_000_000;

    /// A judge of the nodes 2 and 3.
    struct Court {
        judge: Judge,
        now: u64,
    }

    impl Court {
        fn new() -> Self {
            let mut court = Court { judge: Judge::default(), now: 0 };
            court.judge.set_peers(&[2, 3]);
            court.run(10, |_, _| Some(1));
            court
        }

        /// For so many seconds, trials take the ms that `answer` gives for a node and the time in ms. Returns the
        /// seconds in which somebody was slow.
        fn run(&mut self, seconds: u64, answer: impl Fn(NodeId, u64) -> Option<u64>) -> u64 {
            let (mut free_at, mut slow_ms) = ([self.now; 2], 0);
            for _ in 0..10 * seconds {
                self.now += 100 * MS;
                for (node, free_at) in (2..).zip(&mut free_at).filter(|(_, at)| **at <= self.now) {
                    let (trial, took_ms) = (self.judge.trial(self.now, node), answer(node, self.now / MS));
                    let outcome =
                        took_ms.map_or(Outcome::Unconnected, |ms| Outcome::Answered(ms * MS, Probe::default()));
                    self.judge.on_outcome(self.now, node, trial, outcome);
                    *free_at = self.now + took_ms.unwrap_or(1000) * MS + self.judge.pause_ns(self.now);
                }
                slow_ms += 100 * u64::from(!self.judge.opinion(self.now, 1, &Opinions::default()).slow.is_empty());
            }
            slow_ms / 1000
        }
    }

    fn starved(node: NodeId, _: u64) -> Option<u64> {
        Some(if node == 3 { 400 } else { 1 })
    }

    #[test]
    fn a_hiccup_a_death_and_a_common_overload_convict_nobody() {
        let mut court = Court::new();
        assert_eq!(court.run(5, starved) + court.run(60, |_, _| Some(1)), 0);
        assert_eq!(court.run(60, |node, _| (node == 2).then_some(1)), 0);
        assert_eq!(court.run(60, |node, _| Some(if node == 3 { 170 } else { 130 })), 0);
        for late_in in [3, 10, 30] {
            let noise = |node, ms: u64| xxhash_rust::xxh3::xxh3_64_with_seed(&ms.to_le_bytes(), node) % late_in;
            assert_eq!(Court::new().run(600, |node, ms| Some(if noise(node, ms) == 0 { 300 } else { 20 })), 0);
        }
        court.run(30, |_, _| Some(1));
        assert!(!court.judge.is_alert(court.now));
    }

    #[test]
    fn a_link_that_comes_and_goes_stays_convicted_unless_both_links_do_that() {
        let is_up = |ms: u64| ms % 11_000 >= 3_000;
        let mut court = Court::new();
        court.run(50, |node, ms| (node == 2 || is_up(ms)).then_some(1));
        assert_eq!(court.run(100, |node, ms| (node == 2 || is_up(ms)).then_some(1)), 100);
        assert!(court.run(100, |_, _| Some(1)) <= 11);
        assert_eq!(Court::new().run(200, |_, ms| is_up(ms).then_some(1)), 0);
    }

    #[test]
    fn the_probation_doubles_with_each_relapse_and_absence_does_not_count_for_it() {
        let mut court = Court::new();
        let probations = [(); 5].map(|()| {
            assert!(court.run(20, starved) > 5);
            (court.run(100, |_, _| Some(1)) + 5) / 10 * 10
        });
        assert_eq!(probations, [10, 20, 40, 80, 80]);
        court.run(20, starved);
        assert_eq!(court.run(200, |node, _| (node == 2).then_some(1)), 200);
    }
}
