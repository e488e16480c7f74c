//! The guest's side of [the user's edits](lockstep_abi::edit). It runs in a process of the machine, which no service sees.

mod change;
mod place;

use alloc::collections::BTreeMap;
use alloc::rc::{Rc, Weak};
use alloc::vec::Vec;

use lockstep_abi::edit::{File, NAMES_MAX, Outcome, Reply, Request, Rule, Verb};

use self::place::Place;
use super::copy::{read_exactly, write_all};
use super::launch::Failure;
use super::{machine, pod};
use crate::container::Container;
use crate::errno::{Answer, E2BIG, EINVAL, ENOENT, ENOTDIR, EPIPE, Errno};
use crate::fs::files::Open;
use crate::fs::{Context, Dentry};
use crate::process;

fn broken(error: Errno) -> Failure {
    Failure { status: 1, error: Some(error), text: "cannot take the edits".into() }
}

struct Editor<'a> {
    /// The container that is meant.
    name: Option<&'a [u8]>,
    /// The run of it that the client has compared its files with.
    compared: Option<Weak<Container>>,
    from: &'a Open,
    /// By their numbers: a directory of each file system with changes that are not durable yet, and the changed files.
    unflushed: BTreeMap<u64, (Rc<Dentry>, Vec<u64>)>,
}

/// Answers requests until their end. `name`: that of the container.
pub(super) fn serve(name: Option<&[u8]>, from: &Open, to: &Open) -> Result<(), Failure> {
    let mut editor = Editor { name, compared: None, from, unflushed: BTreeMap::new() };
    loop {
        let mut bytes = [0; Request::BYTES];
        match read_exactly(from, &mut bytes) {
            Err(EPIPE) => return Ok(()),
            read => read.map_err(broken)?,
        }
        let request = Request::parse(&bytes).ok_or_else(|| broken(EINVAL))?;
        let [mut top, mut path] = [request.top_bytes, request.path_bytes].map(|bytes| alloc::vec![0; bytes.into()]);
        read_exactly(from, &mut top).and_then(|()| read_exactly(from, &mut path)).map_err(broken)?;
        let container = editor.container(request.rule)?;
        // Symbolic links lead to the container's files, and no others.
        let own = process::current().context.replace(Rc::new(Context::at(&container.root)));
        let answered = editor.answer(&request, Place::find(&container, &request, &top, &path));
        process::current().context.replace(own);
        drop(container);
        answered.and_then(|reply| write_all(to, &reply)).map_err(broken)?;
    }
}

impl Editor<'_> {
    fn container(&mut self, rule: Rule) -> Result<Rc<Container>, Failure> {
        if rule == Rule::Shared {
            return Ok(machine());
        }
        let running = pod::running(self.name)?;
        match self.compared.get_or_insert_with(|| Rc::downgrade(&running)).as_ptr() == Rc::as_ptr(&running) {
            true => Ok(running),
            false => Err(Failure { status: 1, error: None, text: "the service has started again".into() }),
        }
    }

    /// The reply, with what follows it. Fails only if the requests cannot be read.
    fn answer(&mut self, request: &Request, place: Answer<Place>) -> Answer<Vec<u8>> {
        let (mut file, mut names) = (File::default(), Vec::new());
        let outcome = match request.verb {
            Verb::Flush => self.flush().map(|()| Outcome::Done),
            Verb::Inspect => match place.and_then(|place| place.inspect()) {
                Err(ENOENT | ENOTDIR) => Ok(Outcome::Done),
                found => found.map(|found| file = found).map(|()| Outcome::Done),
            },
            Verb::List => place.and_then(|place| list(&place)).map(|all| names = all).map(|()| Outcome::Done),
            Verb::Put => {
                let outcome = change::put(request, &place, self.from)?;
                place.iter().for_each(|place| self.note(place));
                outcome
            }
            Verb::Remove => place.and_then(|place| change::remove(&place).inspect(|_| self.note(&place))),
        };
        let outcome = outcome.unwrap_or_else(|error| Outcome::Failed(error.0));
        Ok([&Reply { outcome, file, names_bytes: names.len() as u32 }.to_bytes()[..], &names].concat())
    }

    fn note(&mut self, place: &Place) {
        let changed = place.file().ok().flatten().unwrap_or_else(|| place.directory.clone());
        let (system, number) = changed.node.attributes().id();
        self.unflushed.entry(system).or_insert_with(|| (changed, Vec::new())).1.push(number);
    }

    fn flush(&mut self) -> Answer<()> {
        core::mem::take(&mut self.unflushed).values().try_for_each(|(file, numbers)| file.node.sync_system(numbers))
    }
}

fn list(place: &Place) -> Answer<Vec<u8>> {
    let (directory, mut names) = (place.file()?.ok_or(ENOENT)?, Vec::new());
    for entry in directory.node.entries()? {
        if directory.child(&entry.name).is_ok_and(|file| file.shares_mount(&directory)) {
            names.extend(entry.name.into_iter().chain([0]));
        }
    }
    if names.len() > NAMES_MAX { Err(E2BIG) } else { Ok(names) }
}
