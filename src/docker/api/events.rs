//! The present containers, and the newest of the events that have led to them.

use std::collections::VecDeque;
use std::sync::Arc;

use super::container::{Container, State};

/// As in Docker.
const KEPT_EVENTS: usize = 256;

pub struct Event {
    /// When it was observed, in nanoseconds since 1970. It is later than the one before.
    pub at_ns: u64,
    pub action: String,
    pub container: Container,
}

#[derive(Default)]
pub struct History {
    /// `None`: they are not known yet.
    pub containers: Option<Arc<[Container]>>,
    pub events: VecDeque<Event>,
}

impl History {
    /// The earliest time that the next event can have.
    pub(crate) fn end_ns(&self) -> u64 {
        self.events.back().map_or(0, |last| last.at_ns + 1)
    }

    fn push(&mut self, container: &Container, action: String, at_ns: u64) {
        self.events.push_back(Event { at_ns: at_ns.max(self.end_ns()), action, container: container.clone() });
    }

    /// Takes the next list. Returns whether it differs.
    pub fn update(&mut self, new: Vec<Container>, now_ns: u64) -> bool {
        match self.containers.clone() {
            Some(old) if *old == *new => return false,
            Some(old) => {
                // Not afterwards, so that clients get all events of a large change.
                self.events.drain(..self.events.len().saturating_sub(KEPT_EVENTS));
                changes(&old, &new).into_iter().for_each(|(container, action)| self.push(container, action, now_ns));
            }
            // Of the time before the first list, only these starts are known.
            None => {
                let running = new.iter().filter(|it| it.state.is_running());
                let mut starts = Vec::from_iter(running.filter_map(|it| Some((it.run.started_ns?.min(now_ns), it))));
                starts.sort_by_key(|(at_ns, _)| *at_ns);
                starts.into_iter().for_each(|(at_ns, container)| self.push(container, "start".into(), at_ns));
            }
        }
        self.containers = Some(new.into());
        true
    }
}

/// The actions that lead from one list to the next.
fn changes<'a>(old: &'a [Container], new: &'a [Container]) -> Vec<(&'a Container, String)> {
    let state_in = |all: &[Container], one: &Container| all.iter().find(|it| it.id == one.id).map(|it| it.state);
    let mut actions = Vec::new();
    for one in old.iter().filter(|one| state_in(new, one).is_none()).chain(new) {
        let [before, after] = [old, new].map(|all| state_in(all, one));
        let [ran, runs] = [before, after].map(|state| state.is_some_and(State::is_running));
        // A proxy reads an address again only after an event.
        let has_moved = old.iter().any(|it| it.id == one.id && it.address != one.address);
        let steps = [
            (before.is_none(), "create"),
            (runs && (!ran || has_moved), "start"),
            (ran && !runs, "die"),
            (after.is_none(), "destroy"),
        ];
        actions.extend(steps.into_iter().filter(|(happens, _)| *happens).map(|(_, action)| (one, action.to_owned())));
        let health = after.and_then(State::health).filter(|_| before != after);
        actions.extend(health.map(|health| (one, format!("health_status: {health}"))));
    }
    actions
}

/// Parses `SECONDS[.FRACTION]` since 1970 into nanoseconds. A float would round an event's own time.
pub(crate) fn parse_time(text: &str) -> Option<u64> {
    let (seconds, fraction) = text.split_once('.').unwrap_or((text, ""));
    fraction.bytes().all(|byte| byte.is_ascii_digit()).then_some(())?;
    let (seconds, ns) = (seconds.parse::<i64>().ok()?, format!("{fraction:0<9.9}").parse::<u64>().ok()?);
    Some(seconds.max(0).unsigned_abs().saturating_mul(1_000_000_000).saturating_add(ns))
}
