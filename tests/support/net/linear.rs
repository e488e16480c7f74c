//! Checks whether a history is linearizable: one order of the calls must explain every answer, and a call that was
//! answered before another one began must come before it.
//!
//! This is the search of Wing and Gong with Lowe's memory of visited states: a state that the same calls have reached
//! in another order is not visited again. `tests/pairs/net_checker.rs` compares it with `stateright`'s tester, which
//! has no such memory, on small histories.

#![allow(clippy::disallowed_types, reason = "membership alone matters: nothing goes through these sets in order")]

use std::collections::HashSet;
use std::time::Instant;

use stateright::semantics::SequentialSpec;

use super::object::{Ask, Object, Told};

/// One call on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// The client.
    pub client: usize,
    /// The request.
    pub ask: Ask,
    /// The time before the first byte was sent.
    pub called: Instant,
    /// The time when the whole answer was there, and the answer. `None`: no answer, so the call may have taken effect
    /// or not.
    pub answered: Option<(Instant, Told)>,
}

/// The error if no order explains the calls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Unexplained {
    /// The first call that does not fit, in the longest order that was found.
    pub call: Call,
    /// The concurrent calls, sorted by their begin.
    pub beside: Vec<Call>,
    /// The number of calls before it in that order.
    pub explained: usize,
}

impl std::fmt::Display for Unexplained {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        writeln!(f, "after {} calls, no order explains\n  {:?}\nbeside", self.explained, self.call)?;
        self.beside.iter().try_for_each(|call| writeln!(f, "  {call:?}"))
    }
}

/// The set of calls in the current order.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Placed(Vec<u64>);

impl Placed {
    fn flip(&mut self, call: usize) {
        self.0[call / 64] ^= 1 << (call % 64);
    }
}

/// The begins and ends of calls, sorted by time, as a linked list. Calls can be removed and put back.
struct Events {
    /// The call that begins or ends at each event.
    calls: Vec<usize>,
    begins: Vec<bool>,
    next: Vec<usize>,
    previous: Vec<usize>,
    /// The events of each call's begin and end.
    places: Vec<(usize, Option<usize>)>,
}

/// Index 0 stands for the position before the first event, and as a `next` value for the end of the list.
const EDGE: usize = 0;

impl Events {
    fn of(calls: &[Call]) -> Events {
        // At equal times, begins come first, so that such calls count as concurrent.
        let mut order: Vec<(Instant, bool, usize)> = Vec::new();
        for (index, call) in calls.iter().enumerate() {
            order.push((call.called, false, index));
            order.extend(call.answered.map(|(at, _)| (at, true, index)));
        }
        order.sort();
        let length = order.len() + 1;
        let mut events = Events {
            calls: vec![usize::MAX],
            begins: vec![false],
            next: (1..=length).map(|event| event % length).collect(),
            previous: (0..length).map(|event| (event + length - 1) % length).collect(),
            places: vec![(EDGE, None); calls.len()],
        };
        for (event, &(_, ends, call)) in order.iter().enumerate() {
            events.calls.push(call);
            events.begins.push(!ends);
            let place = &mut events.places[call];
            if ends {
                place.1 = Some(event + 1);
            } else {
                place.0 = event + 1;
            }
        }
        events
    }

    fn unlink(&mut self, event: usize) {
        let (previous, next) = (self.previous[event], self.next[event]);
        self.next[previous] = next;
        self.previous[next] = previous;
    }

    fn link(&mut self, event: usize) {
        let (previous, next) = (self.previous[event], self.next[event]);
        self.next[previous] = event;
        self.previous[next] = event;
    }

    fn take(&mut self, call: usize) {
        let (begin, end) = self.places[call];
        self.unlink(begin);
        end.into_iter().for_each(|end| self.unlink(end));
    }

    /// Puts back the call that was removed last.
    fn put_back(&mut self, call: usize) {
        let (begin, end) = self.places[call];
        end.into_iter().for_each(|end| self.link(end));
        self.link(begin);
    }
}

/// Searches for an order of the calls on one key, which begins in the state `start`.
pub fn explain(start: Object, calls: &[Call]) -> Result<(), Box<Unexplained>> {
    let mut events = Events::of(calls);
    let mut left = calls.iter().filter(|call| call.answered.is_some()).count();
    let mut state = start;
    let mut placed = Placed(vec![0; calls.len().div_ceil(64)]);
    let mut tried = HashSet::new();
    let mut order: Vec<(usize, Object)> = Vec::new();
    let mut furthest: Option<(usize, usize)> = None;
    let mut at = events.next[EDGE];
    while left > 0 {
        if at != EDGE && events.begins[at] {
            let call = events.calls[at];
            let mut after = state;
            let told = after.invoke(&calls[call].ask);
            let possible = calls[call].answered.is_none_or(|(_, answer)| answer == told);
            placed.flip(call);
            if possible && tried.insert((placed.clone(), after)) {
                order.push((call, state));
                state = after;
                left -= usize::from(calls[call].answered.is_some());
                events.take(call);
                at = events.next[EDGE];
            } else {
                placed.flip(call);
                at = events.next[at];
            }
            continue;
        }
        // This is the answer of a call that does not fit (or the end of the list, with only unanswered calls left): go
        // back one step.
        if at != EDGE && furthest.is_none_or(|(length, _)| order.len() > length) {
            furthest = Some((order.len(), events.calls[at]));
        }
        let Some((call, before)) = order.pop() else {
            let (explained, call) = furthest.expect("an answered call is left, and its answer was met");
            return Err(Box::new(unexplained(calls, calls[call], explained)));
        };
        state = before;
        placed.flip(call);
        left += usize::from(calls[call].answered.is_some());
        events.put_back(call);
        at = events.next[events.places[call].0];
    }
    Ok(())
}

fn unexplained(calls: &[Call], call: Call, explained: usize) -> Unexplained {
    let ended = |call: &Call| call.answered.map(|(at, _)| at);
    let overlaps = |other: &&Call| {
        **other != call
            && ended(&call).is_none_or(|end| other.called <= end)
            && ended(other).is_none_or(|end| call.called <= end)
    };
    let mut beside: Vec<Call> = calls.iter().filter(overlaps).copied().collect();
    beside.sort_by_key(|call| call.called);
    Unexplained { call, beside, explained }
}
