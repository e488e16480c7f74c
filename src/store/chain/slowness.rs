//! Finds the host, disk or link that half works. Pings cannot: they are short, overtake the data, and need no disk.
//!
//! Each node gives the others *trials*, and forms an [`Opinion`], which the catalogue keeps. No node decides alone: a
//! sick one finds fault with the sound ones. A [`Culprit`] follows from the opinions of two nodes.
//!
//! | module | what it does |
//! | --- | --- |
//! | `judge` | forms one node's opinion from its trials: a state machine without I/O |
//! | `outages` | the recent times in which one node did not answer at all |
//! | `track` | the recent durations of one kind of work on one node |

mod judge;
mod outages;
mod track;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::config::NodeId;
pub use judge::{Judge, Outcome, Probe, TRIAL_NS, Trial};

/// What was observed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "symptom", rename_all = "kebab-case")]
pub enum Symptom {
    /// Short messages arrive, and long ones do not.
    LongPacketsLost,
    /// Answers are late again and again.
    LateAnswers {
        /// The median of the late ones.
        ms: u64,
    },
    /// No answers come for seconds, again and again.
    Outages {
        /// The median of their lengths.
        ms: u64,
    },
    /// Flushes are slow again and again.
    SlowDisk {
        /// The median of the slow ones.
        ms: u64,
    },
}

impl Symptom {
    /// Whether it also delays what needs no disk.
    pub fn delays_messages(self) -> bool {
        match self {
            Symptom::LongPacketsLost | Symptom::LateAnswers { .. } | Symptom::Outages { .. } => true,
            Symptom::SlowDisk { .. } => false,
        }
    }
}

/// What one node thinks of the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredOpinion", into = "StoredOpinion")]
pub struct Opinion {
    /// The nodes that are much slower than another one.
    pub slow: BTreeMap<NodeId, Symptom>,
    /// Of the nodes that blame each other, those that serve this one well.
    pub sound: BTreeSet<NodeId>,
}

/// An [`Opinion`] in the catalogue. Release 0.8 ignores a field that it does not know, but fails on such a symptom.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct StoredOpinion {
    slow: BTreeMap<NodeId, Symptom>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    interrupted: BTreeMap<NodeId, Symptom>,
    sound: BTreeSet<NodeId>,
}

impl From<Opinion> for StoredOpinion {
    fn from(Opinion { slow, sound }: Opinion) -> Self {
        let (interrupted, slow) = slow.into_iter().partition(|(_, symptom)| matches!(symptom, Symptom::Outages { .. }));
        StoredOpinion { slow, interrupted, sound }
    }
}

impl From<StoredOpinion> for Opinion {
    fn from(StoredOpinion { slow, interrupted, sound }: StoredOpinion) -> Self {
        Opinion { slow: slow.into_iter().chain(interrupted).collect(), sound }
    }
}

/// What is sick.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Culprit {
    /// Two others blame this node.
    Node(NodeId, Symptom),
    /// These blame each other, and a third node finds both sound.
    Link([NodeId; 2], Symptom),
}

/// The opinions that are not empty, by node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Opinions(BTreeMap<NodeId, Opinion>);

impl Opinions {
    /// Whether all nodes are content.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// That of a node.
    pub fn of(&self, node: NodeId) -> Opinion {
        self.0.get(&node).cloned().unwrap_or_default()
    }

    /// Replaces it.
    pub fn set(&mut self, node: NodeId, opinion: Opinion) {
        self.0.insert(node, opinion);
        self.0.retain(|_, opinion| *opinion != Opinion::default());
    }

    fn blame(&self, node: NodeId, other: NodeId) -> Option<Symptom> {
        self.0.get(&node)?.slow.get(&other).copied()
    }

    /// The pairs of nodes that blame each other for their messages.
    fn quarrels(&self) -> impl Iterator<Item = ([NodeId; 2], Symptom)> {
        let pairs = self.0.iter().flat_map(|(node, opinion)| opinion.slow.keys().map(|other| [*node, *other]));
        pairs.filter(|[node, other]| node < other).filter_map(|[node, other]| {
            let [there, back] = [self.blame(node, other)?, self.blame(other, node)?];
            (there.delays_messages() && back.delays_messages()).then_some(([node, other], there))
        })
    }

    /// What they agree on.
    pub fn culprits(&self) -> Vec<Culprit> {
        let blamed: BTreeSet<NodeId> = self.0.values().flat_map(|opinion| opinion.slow.keys().copied()).collect();
        let of_node = |node: NodeId| {
            let mut symptoms = self.0.keys().filter_map(|other| self.blame(*other, node));
            let (first, second) = (symptoms.next()?, symptoms.next()?);
            // A starved host is slow at everything, and only one node may have found its disk first.
            Some(Culprit::Node(node, if first.delays_messages() { first } else { second }))
        };
        let is_vouched = |ends: &[NodeId; 2]| self.0.values().any(|it| ends.iter().all(|end| it.sound.contains(end)));
        let links = self.quarrels().filter(|(ends, _)| is_vouched(ends));
        blamed
            .into_iter()
            .filter_map(of_node)
            .chain(links.map(|(ends, symptom)| Culprit::Link(ends, symptom)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATE: Symptom = Symptom::LateAnswers { ms: 200 };

    /// For nodes 1 to 3: whom each blames, and for whom it vouches.
    fn culprits(all: [(&[NodeId], &[NodeId]); 3]) -> Vec<Culprit> {
        let mut opinions = Opinions::default();
        for (node, (slow, sound)) in (1..).zip(all) {
            let (slow, sound) = (slow.iter().map(|it| (*it, LATE)).collect(), sound.iter().copied().collect());
            opinions.set(node, Opinion { slow, sound });
        }
        assert_eq!(serde_json::from_str::<Opinions>(&serde_json::to_string(&opinions).unwrap()).unwrap(), opinions);
        opinions.culprits()
    }

    #[test]
    fn outages_are_stored_where_the_previous_release_does_not_look() {
        let opinion = Opinion { slow: [(2, Symptom::Outages { ms: 3000 }), (3, LATE)].into(), ..Opinion::default() };
        let stored = serde_json::to_value(&opinion).unwrap();
        assert_eq!(stored["slow"], serde_json::json!({"3": {"symptom": "late-answers", "ms": 200}}));
        assert_eq!(serde_json::from_value::<Opinion>(stored).unwrap(), opinion);
    }

    #[test]
    fn no_node_convicts_alone_and_two_busy_hosts_are_no_sick_link() {
        assert_eq!(culprits([(&[3], &[]), (&[], &[]), (&[], &[])]), []);
        assert_eq!(culprits([(&[3], &[]), (&[3], &[]), (&[1], &[])]), [Culprit::Node(3, LATE)]);
        assert_eq!(culprits([(&[2], &[]), (&[1], &[]), (&[], &[])]), []);
        assert_eq!(culprits([(&[2], &[]), (&[1], &[]), (&[], &[1, 2])]), [Culprit::Link([1, 2], LATE)]);
    }
}
