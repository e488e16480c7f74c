//! Runs real code with a simulated directory, one call at a time, for model checking.
//!
//! The files are part of the model's state. A process is represented by the results of its calls so far. For each step,
//! its code runs again from the beginning with those results, makes one more call, and is interrupted there. Calls that
//! other processes cannot notice are included in the same step.
#![allow(dead_code, reason = "each test uses its part")]

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use lockstep_arbiter::versioned_file::Directory;
use stateright::{Checker, HasDiscoveries, Model, Path};

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Result_ {
    Names(Vec<String>),
    Bytes(Option<Vec<u8>>),
    /// The result of a link, a rename, or an additional action. `None`: the file does not exist.
    Linked(Option<bool>),
    Done,
}

pub type Files = BTreeMap<String, Vec<u8>>;

/// Bugs that can be injected to test the checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    Nothing,
    /// A new version replaces an existing one with the same number.
    LinkReplaces,
    /// A process lists the directory only once and uses that list.
    OldListing,
    /// Versions are removed even if there is no newer one.
    ClearTooMuch,
    /// Older versions are not removed.
    ClearNothing,
}

/// One step of a process: the results of earlier calls, then one new call, then an interruption.
struct Step {
    bug: InjectedBug,
    coarse: bool,
    files: Files,
    process: usize,
    before: Vec<Result_>,
    next: usize,
    made: u32,
    now: Vec<Result_>,
    /// The answer to a link request is lost, and the file system's client repeats the request.
    lose: bool,
    lost: bool,
    /// The code wanted to make more calls.
    more: bool,
}

/// The calls of one process.
#[derive(Clone)]
pub struct Calls(Arc<Mutex<Step>>);

impl Calls {
    /// An additional action or check of a process, besides the calls of its directory.
    pub fn also(&self, act: impl FnOnce(&Files) -> bool) -> io::Result<bool> {
        let result = self.call(|step| Result_::Linked(Some(act(&step.files))))?;
        Ok(result == Result_::Linked(Some(true)))
    }

    fn call(&self, make: impl FnOnce(&mut Step) -> Result_) -> io::Result<Result_> {
        let mut step = self.0.lock().unwrap();
        if let Some(result) = step.before.get(step.next).cloned() {
            step.next += 1;
            return Ok(result);
        }
        if !step.now.is_empty() {
            step.more = true;
            return Err(io::ErrorKind::Interrupted.into());
        }
        let result = make(&mut step);
        step.now.push(result.clone());
        Ok(result)
    }

    /// Makes a call that other processes cannot notice.
    fn unnoticed(&self, act: impl FnOnce(&mut Step)) -> io::Result<()> {
        let mut step = self.0.lock().unwrap();
        if step.more {
            return Err(io::ErrorKind::Interrupted.into());
        }
        if step.next < step.before.len() {
            step.next += 1;
            return Ok(());
        }
        act(&mut step);
        step.now.push(Result_::Done);
        Ok(())
    }
}

impl Directory for Calls {
    fn list(&self) -> io::Result<Vec<String>> {
        let result = self.call(|step| {
            let old = step.before.iter().find(|result| matches!(result, Result_::Names(_))).cloned();
            let fresh = Result_::Names(step.files.keys().cloned().collect());
            if step.bug == InjectedBug::OldListing { old.unwrap_or(fresh) } else { fresh }
        });
        result.map(|result| if let Result_::Names(names) = result { names } else { unreachable!() })
    }

    fn read(&self, name: &str, _: u64) -> io::Result<Option<Vec<u8>>> {
        let result = self.call(|step| Result_::Bytes(step.files.get(name).cloned()));
        result.map(|result| if let Result_::Bytes(bytes) = result { bytes } else { unreachable!() })
    }

    fn make(&self, begin: &str, end: &str, bytes: &[u8]) -> io::Result<String> {
        let number = {
            let mut step = self.0.lock().unwrap();
            step.made += 1;
            step.made
        };
        let (process, coarse) = {
            let step = self.0.lock().unwrap();
            (step.process, step.coarse)
        };
        let name = format!("{begin}{process}-{number}{end}");
        let act = |step: &mut Step| drop(step.files.insert(name.clone(), bytes.to_vec()));
        if coarse {
            self.unnoticed(act)?;
        } else {
            self.call(|step| {
                act(step);
                Result_::Done
            })?;
        }
        Ok(name)
    }

    fn link(&self, name: &str, to: &str) -> io::Result<bool> {
        let result = self.call(|step| {
            let Some(bytes) = step.files.get(name).cloned() else { return Result_::Linked(None) };
            let free = !step.files.contains_key(to) || step.bug == InjectedBug::LinkReplaces;
            if free {
                step.files.insert(to.into(), bytes);
            }
            step.lost = free && step.lose;
            Result_::Linked(Some(free && !step.lose))
        });
        let Result_::Linked(linked) = result? else { unreachable!() };
        linked.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn rename(&self, name: &str, to: &str) -> io::Result<()> {
        let result = self.call(|step| {
            let bytes = step.files.remove(name);
            let found = bytes.map(|bytes| step.files.insert(to.into(), bytes)).is_some();
            Result_::Linked(found.then_some(true))
        });
        let Result_::Linked(found) = result? else { unreachable!() };
        found.map(drop).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let own = format!(".{}-", self.0.lock().unwrap().process);
        if name.ends_with(".new") && name.contains(&own) {
            return self.unnoticed(|step| drop(step.files.remove(name)));
        }
        let result = self.call(|step| {
            if step.bug != InjectedBug::ClearNothing || name.ends_with(".new") {
                step.files.remove(name);
            }
            if step.bug == InjectedBug::ClearTooMuch && !name.ends_with(".new") {
                step.files.retain(|name, _| name.ends_with(".new") || name.ends_with(".register"));
            }
            Result_::Done
        });
        result.map(drop)
    }

    fn sync(&self) -> io::Result<()> {
        self.unnoticed(|_| {})
    }

    fn path(&self) -> PathBuf {
        PathBuf::new()
    }
}

/// The result of a step.
pub struct Gone {
    /// The results of all calls so far.
    pub results: Vec<Result_>,
    pub files: Files,
    /// An answer was lost.
    pub lost: bool,
    /// The process has not finished.
    pub more: bool,
    /// The result of its code, if it has finished.
    pub end: Result<(), String>,
}

/// The settings of a step.
#[derive(Clone, Copy, Debug)]
pub struct How {
    pub bug: InjectedBug,
    /// The creation of new files counts as a call that others cannot notice.
    pub coarse: bool,
    /// The answer to a link request is lost.
    pub lose: bool,
}

/// Runs the `code` of a process for one call more than there are `results`.
pub fn step(
    how: How,
    files: &Files,
    process: usize,
    results: &[Result_],
    code: impl FnOnce(&Calls) -> Result<(), String>,
) -> Gone {
    let How { bug, coarse, lose } = how;
    let step = Step {
        bug,
        coarse,
        files: files.clone(),
        process,
        before: results.to_vec(),
        next: 0,
        made: 0,
        now: Vec::new(),
        lose,
        lost: false,
        more: false,
    };
    let calls = Calls(Arc::new(Mutex::new(step)));
    let end = code(&calls);
    let step = calls.0.lock().unwrap();
    let results = [results, &step.now].concat();
    Gone { results, files: step.files.clone(), lost: step.lost, more: step.more, end }
}

/// The shortest execution of `model`, which has an injected bug, that violates `property`.
///
/// The search is breadth-first: a bug can make a process repeat its attempts forever, and a depth-first search would
/// not end.
#[track_caller]
pub fn found<M>(model: M, property: &'static str) -> Path<M::State, M::Action>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + std::fmt::Debug + std::hash::Hash + PartialEq + Send + Sync + 'static,
    M::Action: Clone + std::fmt::Debug + PartialEq,
{
    let checker = model.checker().threads(2).finish_when(HasDiscoveries::AllOf([property].into())).spawn_bfs().join();
    println!("{} states", checker.unique_state_count());
    checker.discovery(property).unwrap_or_else(|| panic!("nothing breaks `{property}`"))
}
