//! Checks the fence of a shared image with every order of the calls of several hosts that take it over. Any host may be
//! stopped between two calls, for some time or forever.
//!
//! After a newer generation has changed the image, no older host finds that it may change it. The host with the newest
//! generation gets the image if it is not stopped.
//!
//! This is a stateright model of the real code, with the simulated directory in `versioned_file.rs`. The time
//! between the check and the change is not part of the model: see `docs/reference/disks.md`.
#![allow(clippy::disallowed_methods, reason = "tests use the host's clock")]

#[path = "../../arbiter/tests/interleavings/versioned_file.rs"]
mod versioned_file;

use crate::versioned_file::{Calls, Files, How, InjectedBug, Result_};
use lockstep_hypervisor::disk::fence::{Fences, Raised};
use lockstep_hypervisor::disk::metadata::{ImageMetadata, ImageRole};
use lockstep_hypervisor::disk::spec::Mode;
use stateright::{Checker, Model, Property};

fn stamp(generation: u64) -> ImageMetadata {
    let number = "0".repeat(32);
    ImageMetadata {
        format: lockstep_hypervisor::disk::metadata::FORMAT,
        disk: number.clone(),
        contents: number,
        vm: "vm".into(),
        mode: Mode::Shared,
        generation,
        role: ImageRole::Live,
        clean: false,
    }
}

/// The result of a host's step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Found {
    /// Whether it may change the image now.
    May(bool),
    /// It has changed it.
    Changed,
    /// A newer generation has taken over the image.
    Passed,
}

/// The generation that has the image at the beginning.
const FIRST: u64 = 1;

/// A host of `generation` takes over the image, if it does not have it, and changes it `changes` times.
fn behave(calls: &Calls, generation: u64, changes: u32, found: &mut Vec<Found>) -> Result<(), String> {
    let (fences, own) = (Fences::within(calls.clone(), "s"), stamp(generation));
    let raised = match generation {
        FIRST => Raised::Newest(1),
        _ => fences.raise(&own, 0).map_err(|error| format!("{error:?}"))?,
    };
    let Raised::Newest(number) = raised else {
        found.push(Found::Passed);
        return Ok(());
    };
    let stopped = |_| "stopped".to_string();
    for _ in 0..changes {
        let name = format!("s.{number}");
        let may = calls.also(|files| files.get(&name) == Some(&own.sealed())).map_err(stopped)?;
        found.push(Found::May(may));
        if !may {
            return Ok(());
        }
        calls.also(|_| true).map_err(stopped)?;
        found.push(Found::Changed);
    }
    Ok(())
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Host {
    results: Vec<Result_>,
    found: Vec<Found>,
    done: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct State {
    files: Files,
    hosts: Vec<Host>,
    /// The newest generation that has changed the image.
    changed: u64,
    broken: Option<String>,
}

impl State {
    fn step(&mut self, (bug, changes): (InjectedBug, u32), host: usize, generation: u64) {
        let (before, mut found) = (self.hosts[host].found.len(), Vec::new());
        // With three hosts, new files are created without interleaving, to reduce the states.
        let how = How { bug, coarse: changes == 1, lose: false };
        let gone = versioned_file::step(how, &self.files, host, &self.hosts[host].results, |calls| {
            behave(calls, generation, changes, &mut found)
        });
        for found in &found[before..] {
            match found {
                Found::May(true) if generation < self.changed => {
                    self.broken = Some(format!("{generation} may change it after {}", self.changed));
                }
                Found::Changed => self.changed = self.changed.max(generation),
                Found::May(_) | Found::Passed => {}
            }
        }
        if let (false, Err(error)) = (gone.more, gone.end) {
            self.broken = Some(format!("{generation} fails: {error}"));
        }
        self.files = gone.files;
        self.hosts[host] = Host { results: gone.results, found, done: !gone.more };
    }

    /// Whether a host with the newest generation gets the image if it is not stopped.
    fn the_next_one_gets_it(&self, how: (InjectedBug, u32)) -> bool {
        let mut state = self.clone();
        state.hosts.push(Host { results: Vec::new(), found: Vec::new(), done: false });
        let newest = state.hosts.len() - 1;
        for _ in 0..60 {
            state.step(how, newest, 99);
            if state.hosts[newest].done {
                return state.changed == 99 && state.broken.is_none();
            }
        }
        false
    }
}

struct Hosts {
    bug: InjectedBug,
    /// The generation of each host.
    generations: Vec<u64>,
    /// How often each host changes the image.
    changes: u32,
}

impl Model for Hosts {
    type State = State;
    type Action = usize;

    fn init_states(&self) -> Vec<State> {
        let host = Host { results: Vec::new(), found: Vec::new(), done: false };
        let files = Files::from([("s.1".to_string(), stamp(FIRST).sealed())]);
        vec![State { files, hosts: vec![host; self.generations.len()], changed: 0, broken: None }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<usize>) {
        actions.extend((0..state.hosts.len()).filter(|host| !state.hosts[*host].done));
    }

    fn next_state(&self, last: &State, host: usize) -> Option<State> {
        let mut state = last.clone();
        state.step((self.bug, self.changes), host, self.generations[host]);
        Some(state)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always("nobody changes it after a later generation has", |_, state: &State| {
                state.broken.is_none()
            }),
            Property::always("the newest gets it", |model: &Hosts, state: &State| {
                state.broken.is_some() || state.the_next_one_gets_it((model.bug, model.changes))
            }),
            Property::sometimes("an older one comes too late", |_, state: &State| {
                state.hosts.iter().any(|host| host.found == [Found::Passed])
            }),
            Property::sometimes("an older one is fenced between two changes", |_, state: &State| {
                state.hosts.iter().any(|host| host.found == [Found::May(true), Found::Changed, Found::May(false)])
            }),
            Property::sometimes("all of them change it, one after the other", |_, state: &State| {
                state.hosts.iter().all(|host| host.found.last() == Some(&Found::Changed))
            }),
        ]
    }
}

fn check(generations: &[u64], changes: u32) -> impl Checker<Hosts> {
    let hosts = Hosts { bug: InjectedBug::Nothing, generations: generations.to_vec(), changes };
    let checker = hosts.checker().threads(2).spawn_dfs().join();
    println!("{generations:?}: {} different states", checker.unique_state_count());
    checker.assert_no_discovery("nobody changes it after a later generation has");
    checker.assert_no_discovery("the newest gets it");
    assert!(checker.is_done());
    checker
}

#[test]
fn every_order_of_two_hosts() {
    check(&[2, 3], 2).assert_properties();
}

#[test]
fn every_order_of_three_hosts() {
    // One host has the image, and two others take it over.
    let checker = check(&[FIRST, 2, 3], 1);
    for fact in ["an older one comes too late", "all of them change it, one after the other"] {
        checker.assert_any_discovery(fact);
    }
}

fn finds(bug: InjectedBug) {
    let property = "nobody changes it after a later generation has";
    let model = Hosts { bug, generations: vec![2, 3], changes: 2 };
    let path = versioned_file::found(model, property);
    println!("{bug:?}: {:?}", path.last_state().broken);
}

#[test]
fn an_older_stamp_that_stays_is_found() {
    finds(InjectedBug::ClearNothing);
}

#[test]
fn a_stamp_that_replaces_is_found() {
    finds(InjectedBug::LinkReplaces);
}
