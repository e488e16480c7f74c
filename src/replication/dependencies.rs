//! What follows from *early packets*, which leave a VM for a neighbour before their entries are durable
//! (`docs/internals/early-packets.md`).
//!
//! The recipient then depends on a position in the sender's machine log. [`Dependencies`] holds its outputs until that
//! position is *kept*. If a restore of the sender ends the log before it, the position is *lost*, and the recipient is an
//! *orphan*. [`LogEnds`] decides between the two. `tests/protocol/early_packets.rs` simulates these rules.

use std::collections::{BTreeMap, VecDeque};

use lockstep_machine::log::entry::{LogPosition, WriterId};
use serde::{Deserialize, Serialize};

/// The positions on which a VM depends, and which are not known to be kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependencies(BTreeMap<WriterId, VecDeque<Dependency>>);

/// Both numbers ascend within one writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Dependency {
    /// The first of the VM's own entries that may depend on it.
    since: u64,
    /// The neighbour's entry.
    entry: u64,
}

impl Dependencies {
    /// The VM's entries from number `since` on depend on `position`.
    pub fn add(&mut self, since: u64, LogPosition { writer, entry }: LogPosition) {
        let open = self.0.entry(writer).or_default();
        if open.back().is_none_or(|newest| newest.entry < entry) {
            open.push_back(Dependency { since, entry });
        }
    }

    /// The entries of `writer` below this number are kept.
    pub fn keep(&mut self, writer: WriterId, below: u64) {
        self.resolve(|of, dependency| of == writer && dependency.entry < below);
    }

    /// The VM's own entries below this number are known to depend on nothing that could be lost.
    pub fn resolve_below(&mut self, below: u64) {
        self.resolve(|_, dependency| dependency.since < below);
    }

    fn resolve(&mut self, is_kept: impl Fn(WriterId, &Dependency) -> bool) {
        self.0.retain(|writer, open| {
            while open.pop_front_if(|oldest| is_kept(*writer, oldest)).is_some() {}
            !open.is_empty()
        });
    }

    /// The VM's entries below this number depend on nothing that could be lost. Those that are durable too are *safe*.
    pub fn resolved_below(&self) -> u64 {
        self.0.values().filter_map(|open| Some(open.front()?.since)).min().unwrap_or(u64::MAX)
    }

    /// Whether the VM may send an early packet to `recipient`: it depends on no other writer. So no packet passes a
    /// dependency on, and a position is kept as soon as it is durable.
    pub fn allows_early_packet(&self, recipient: WriterId) -> bool {
        self.0.keys().all(|writer| *writer == recipient)
    }

    /// The newest position of each writer.
    pub fn newest(&self) -> impl Iterator<Item = LogPosition> {
        self.0.iter().filter_map(|(&writer, open)| Some(LogPosition { writer, entry: open.back()?.entry }))
    }

    /// Whether the VM depends on this position, or an earlier one of its writer.
    pub fn awaits(&self, position: LogPosition) -> bool {
        self.0.get(&position.writer).and_then(VecDeque::front).is_some_and(|oldest| oldest.entry <= position.entry)
    }
}

/// What is known about the entries of one writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fate {
    /// Those below this number are kept.
    pub kept_below: u64,
    /// All others are lost.
    pub is_final: bool,
}

impl Fate {
    /// Whether this entry is kept. `None`: that is still open.
    pub fn keeps(self, entry: u64) -> Option<bool> {
        let is_kept = entry < self.kept_below;
        (is_kept || self.is_final).then_some(is_kept)
    }
}

/// Where restores have ended machine logs, and where they must not. The arbiter holds this as one value, so that a
/// restore and a recipient never decide against each other. It outlives the logs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogEnds(VecDeque<LogEnd>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct LogEnd {
    kind: EndKind,
    log: u64,
    generation: u64,
    /// The number after that of the last entry.
    end: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum EndKind {
    /// The host of `generation` has recovered the log up to `end`, without a machine that had more.
    Restored,
    /// A recipient counts the entries of `generation` below `end` as kept, and could not find them durable.
    Pinned,
}

impl LogEnds {
    /// The name of the value.
    pub const NAME: &str = "ends";
    /// So many are remembered. An orphan that is not restored during as many other restores goes unnoticed.
    const MAX: usize = 4000;

    fn of(&self, log: u64, kind: EndKind) -> impl Iterator<Item = &LogEnd> {
        self.0.iter().filter(move |known| (known.log, known.kind) == (log, kind))
    }

    fn add(&mut self, kind: EndKind, WriterId { log, generation }: WriterId, end: u64) {
        let new = LogEnd { kind, log, generation, end };
        if !self.0.contains(&new) {
            self.0.push_back(new);
            self.0.drain(..self.0.len().saturating_sub(Self::MAX));
        }
    }

    /// What these ends say about the entries of `writer`. A backup that takes over has all that have left early, so only
    /// the first restore after the writer counts.
    pub fn fate(&self, writer: WriterId) -> Fate {
        let later = self.of(writer.log, EndKind::Restored).filter(|restore| restore.generation > writer.generation);
        if let Some(restore) = later.min_by_key(|restore| restore.generation) {
            return Fate { kept_below: restore.end, is_final: true };
        }
        let pins = self.of(writer.log, EndKind::Pinned).filter(|pin| pin.generation == writer.generation);
        Fate { kept_below: pins.map(|pin| pin.end).max().unwrap_or(0), is_final: false }
    }

    /// Notes that `restorer` has recovered its log up to `end`, which is durable. It must do so before it appends.
    /// `false`: a recipient has relied on a later entry, so the machine must boot anew.
    pub fn restore(&mut self, restorer: WriterId, end: u64) -> bool {
        let may_continue = self.of(restorer.log, EndKind::Pinned).all(|pin| pin.end <= end);
        if may_continue {
            self.add(EndKind::Restored, restorer, end);
        }
        may_continue
    }

    /// Keeps the entries of `writer` below `end` by decree, unless a restore has decided before.
    pub fn pin(&mut self, writer: WriterId, end: u64) -> Fate {
        if self.fate(writer).keeps(end - 1).is_none() {
            self.add(EndKind::Pinned, writer, end);
        }
        self.fate(writer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WEB: WriterId = WriterId { log: 1, generation: 1 };
    const CACHE: WriterId = WriterId { log: 2, generation: 1 };

    #[test]
    fn entries_are_resolved_up_to_the_oldest_open_dependency() {
        let mut dependencies = Dependencies::default();
        for (since, writer, entry) in [(10, WEB, 5), (11, WEB, 4), (12, CACHE, 7), (14, WEB, 8)] {
            dependencies.add(since, LogPosition { writer, entry });
        }
        dependencies.keep(WEB, 5);
        assert_eq!(dependencies.resolved_below(), 10);
        dependencies.keep(WEB, 6);
        assert_eq!((dependencies.resolved_below(), dependencies.allows_early_packet(WEB)), (12, false));
        dependencies.resolve_below(14);
        assert_eq!((dependencies.resolved_below(), dependencies.allows_early_packet(WEB)), (14, true));
        assert!(!dependencies.allows_early_packet(WriterId { generation: 2, ..WEB }));
        dependencies.keep(WEB, 9);
        assert_eq!(dependencies, Dependencies::default());
    }

    #[test]
    fn the_stored_form_of_ends_is_read_and_written() {
        let stored = concat!(
            r#"[{"kind":"pinned","log":2,"generation":1,"end":9},"#,
            r#"{"kind":"restored","log":1,"generation":4,"end":70}]"#
        );
        let mut ends = LogEnds::default();
        ends.pin(CACHE, 9);
        assert!(ends.restore(WriterId { generation: 4, ..WEB }, 70));
        assert_eq!(serde_json::to_string(&ends).unwrap(), stored);
        assert_eq!(serde_json::from_str::<LogEnds>(stored).unwrap(), ends);
    }

    #[test]
    fn only_the_newest_ends_are_remembered_and_they_fit_into_a_value() {
        let mut ends = LogEnds::default();
        let writer = |number: usize, generation| WriterId { log: u64::MAX - number as u64, generation };
        (0..=LogEnds::MAX).for_each(|number| assert!(ends.restore(writer(number, 100_000), 1 << 40)));
        assert_eq!([0, 1].map(|number| ends.fate(writer(number, 1)).is_final), [false, true]);
        assert!(serde_json::to_vec(&ends).unwrap().len() < 400_000);
    }
}
