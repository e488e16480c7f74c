//! The end of a request: its completion goes to the live guest, or the log has it.

use super::{Comparison, Logged, OwnRead, Queue, State};
use crate::disk::spec::Mode;
use lockstep_machine::machine::blocks::{Completion, Completions, MAX_COUNT, MAX_REQUEST, Operation, Outcome};
use lockstep_replication::output_gate::Protection;

impl Queue {
    /// Whether the backup makes the reads of this entry by itself.
    fn is_elsewhere(&self, entry: u64) -> bool {
        self.backup_reads && matches!(self.gate.protection(), Protection::HeldFrom(from) if entry >= from)
    }

    /// The next completions for the guest, in the order in which the requests ended. The batch is limited in size.
    /// Either the backup makes all reads of a batch by itself, or none.
    pub fn take(&mut self) -> Option<Completions> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(number) = self.done.front().copied()
            && batch.len() < MAX_COUNT
        {
            let Some(item) = self.items.get(&number) else {
                self.done.pop_front();
                continue;
            };
            // With a shared image the backup can only make a read by itself if no change was allowed on that range
            // since.
            let elsewhere = self.is_elsewhere(item.entry) && (self.mode == Mode::Separate || item.blocks);
            if let Operation::Read { bytes: more, .. } = &*item.operation {
                if bytes > 0 && (bytes + *more as usize > MAX_REQUEST || elsewhere != self.batch_elsewhere) {
                    break;
                }
                bytes += *more as usize;
                self.batch_elsewhere = elsewhere;
            }
            self.done.pop_front();
            let item = self.items.get_mut(&number).expect("just seen");
            let State::Executed(outcome) = std::mem::replace(&mut item.state, State::Executed(Outcome::Done)) else {
                unreachable!("only what is executed is done")
            };
            batch.push(Completion { id: item.id, outcome });
            if item.is_read() && item.blocks {
                item.logged = Logged::Done;
                self.taken.insert(item.id, number);
            } else {
                self.remove(number);
            }
        }
        if bytes == 0 {
            self.batch_elsewhere = false;
        }
        if batch.is_empty() { self.take_early() } else { Some(batch) }
    }

    /// Whether the backup makes the reads of the last batch by itself.
    pub(crate) fn batch_elsewhere(&self) -> bool {
        self.batch_elsewhere
    }

    /// The guest got these completions with entry `entry`. Returns whether other requests may begin now.
    pub fn completed(&mut self, entry: u64, completions: &Completions) -> bool {
        let before = self.ready.len();
        for completion in completions {
            let Some(number) = self.taken.remove(&completion.id) else { continue };
            if self.gate.holds_outputs() {
                self.unconfirmed_reads.insert((entry, number));
            } else {
                self.remove(number);
            }
        }
        self.note_entry(entry) || self.ready.len() > before
    }

    /// The backup has executed the first `entries` entries. Returns whether other requests may begin now.
    pub fn executed(&mut self, entries: u64) -> bool {
        self.executed = entries;
        self.confirm_reads()
    }

    /// The entries that the backup has executed. Without a backup: all.
    pub(in crate::disk) fn executed_below(&self) -> u64 {
        if self.gate.protection() == Protection::Unprotected { u64::MAX } else { self.executed }
    }

    /// The position of a read whose completion was just taken. No change has overwritten its data yet.
    pub(in crate::disk) fn position_of_taken(&self, id: u64) -> Option<u64> {
        self.items.get(self.taken.get(&id)?)?.operation.extent().map(|(at, _)| at)
    }

    /// Changes may overwrite what was read, if nobody has to read it again. Call it when the gate has changed. Returns
    /// whether other requests may begin now.
    pub(crate) fn confirm_reads(&mut self) -> bool {
        let confirmed = self.executed_below().min(self.gate.durable());
        let before = self.ready.len();
        while let Some((entry, number)) = self.unconfirmed_reads.first().copied()
            && entry < confirmed
        {
            self.unconfirmed_reads.pop_first();
            self.remove(number);
        }
        self.ready.len() > before
    }

    /// The log has the completion of a request.
    pub fn logged(&mut self, id: u64, failed: bool) -> Comparison {
        let Some(number) = self.numbers.get(&id).copied() else {
            return if id < self.unknown_below { Comparison::Same } else { Comparison::UnknownRequest };
        };
        let item = self.items.get_mut(&number).expect("every number has its item");
        item.logged = if failed { Logged::Failed } else { Logged::Done };
        match (&item.state, self.mode, item.operation.changes()) {
            (State::Running, _, _) => Comparison::Same,
            (State::Executed(own), Mode::Separate, true) => {
                let broken = !failed && *own == Outcome::Failed;
                self.remove(number);
                if broken { Comparison::Differs } else { Comparison::Same }
            }
            // This host still has to execute it.
            (State::Waiting, Mode::Separate, true) => Comparison::Same,
            (State::Executed(_) | State::Waiting, _, _) => {
                self.remove(number);
                Comparison::Same
            }
        }
    }

    /// The state of the read `id` that this host makes by itself. `None`: there is no such read.
    pub(crate) fn own_read(&self, id: u64) -> Option<OwnRead> {
        let item = self.items.get(self.numbers.get(&id)?).filter(|item| item.is_read())?;
        Some(match &item.state {
            State::Executed(outcome) => OwnRead::Done(outcome.clone()),
            State::Waiting if self.mode == Mode::Shared && item.blockers > 0 => OwnRead::Stuck,
            State::Waiting | State::Running => OwnRead::Pending,
        })
    }

    /// Whether a request with this id may have been made before this host had the machine's state.
    pub(crate) fn may_be_unknown(&self, id: u64) -> bool {
        id < self.unknown_below
    }
}
