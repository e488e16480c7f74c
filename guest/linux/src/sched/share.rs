//! Unequal shares of the processor: a thread that computes sits out turns in proportion to its weight.

use alloc::collections::VecDeque;
use alloc::rc::Rc;
use core::cell::{Cell, LazyCell};

use super::Task;

/// What a thread has earned towards its next turn.
#[derive(Debug, Default)]
pub struct Share {
    /// Whether it has used up its last turn. One that has waited instead is never passed over.
    pub(super) has_computed: Cell<bool>,
    /// Whether it has lost the processor without waiting, since it last [gave way](super::give_way).
    pub(super) was_preempted: Cell<bool>,
    credit: Cell<u32>,
    /// How many turns in a row it has ended before a tick.
    brief_turns: Cell<u8>,
}

impl Share {
    pub(super) fn end_turn(&self, saw_tick: bool) {
        self.brief_turns.update(|turns| if saw_tick { 0 } else { turns.saturating_add(1) });
    }

    /// Whether its next turn will probably be short.
    pub(super) fn is_brief(&self) -> bool {
        self.brief_turns.get() >= 2
    }
}

/// Takes the next thread from the run queue. Each round earns a thread its weight, and a turn costs the highest one.
pub(super) fn take_next(ready: &mut VecDeque<Rc<dyn Task>>) -> Option<Rc<dyn Task>> {
    let price = LazyCell::new(|| ready.iter().map(|thread| thread.weight()).max().unwrap_or(0));
    let may_run = |thread: &Rc<dyn Task>| {
        let share = thread.share();
        !share.has_computed.get() || {
            let credit = share.credit.get() + thread.weight();
            share.credit.set(credit % *price);
            share.has_computed.set(credit < *price);
            credit >= *price
        }
    };
    let passed_over = ready.iter().position(may_run)?;
    ready.rotate_left(passed_over);
    ready.pop_front()
}
