//! What happens to the requests when this host starts or stops running the machine, or gets or loses its backup.

use std::sync::Arc;

use lockstep_machine::machine::blocks::{Operation, Outcome, Request};

use super::{Logged, Queue, State};
use crate::disk::spec::Mode;

impl Queue {
    /// This host runs the machine now. Requests in flight continue in order.
    pub fn go_live(&mut self) {
        if std::mem::replace(&mut self.live, true) {
            return;
        }
        self.inherit_early();
        let numbers: Vec<u64> = self.items.keys().copied().collect();
        for number in numbers {
            let item = self.items.get_mut(&number).expect("nobody removes any");
            if item.logged != Logged::Nothing {
                continue;
            }
            match &item.state {
                State::Executed(Outcome::Failed) if item.is_read() => {
                    item.state = State::Waiting;
                    if item.blockers == 0 {
                        self.ready.insert(number);
                    }
                }
                State::Executed(_) => self.done.push_back(number),
                State::Waiting | State::Running => {}
            }
        }
    }

    /// This host no longer runs the machine. Requests whose completions the guest does not have are in flight again.
    pub fn not_live(&mut self) {
        if !std::mem::take(&mut self.live) {
            return;
        }
        self.done.clear();
        self.forget_unconfirmed_reads();
        self.keeping_early(Self::push_again);
    }

    /// From now on the completions of all requests come from the log. If this host goes live again, it executes them
    /// again on a shared image, because another host may have changed it. That includes requests that are running now,
    /// after they have ended.
    fn push_again(&mut self) {
        self.orphans = self.running;
        self.numbers.clear();
        self.ready.clear();
        (self.unexecuted, self.unexecuted_bytes) = (0, 0);
        for item in std::mem::take(&mut self.items).into_values() {
            // Reads are made again too, because a change that overlaps them may have been made since.
            let keep = self.mode == Mode::Separate && matches!(item.state, State::Executed(_));
            let (entry, id, changes, state) = (item.entry, item.id, item.operation.changes(), item.state);
            let bytes = if let Operation::Write { data, .. } = &*item.operation { data.len() } else { 0 };
            self.push(entry, Request { id, operation: Arc::unwrap_or_clone(item.operation) }, true);
            if keep {
                let number = self.next - 1;
                self.ready.remove(&number);
                let item = self.items.get_mut(&number).expect("just pushed");
                item.state = state;
                if changes {
                    self.unexecuted -= 1;
                    self.unexecuted_bytes -= bytes;
                }
                self.unblock(number);
            }
        }
    }

    fn forget_unconfirmed_reads(&mut self) {
        for (_, number) in std::mem::take(&mut self.unconfirmed_reads) {
            self.remove(number);
        }
        for number in std::mem::take(&mut self.taken).into_values() {
            self.remove(number);
        }
    }
}
