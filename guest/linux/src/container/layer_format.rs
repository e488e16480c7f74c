//! The [records](Record) of a layer as they are saved. `docs/reference/formats.md` describes them.

use alloc::rc::Rc;
use alloc::vec::Vec;

use crate::errno::{Answer, EIO};
use crate::fs::Attributes;
use crate::fs::files::MOST_BYTES;
use crate::fs::hidden::{Reader, SavedPages, Writer};
use crate::fs::memory::difference::{Base, Contents, File, Record, State, Target};
use crate::memory::frames::PAGE;
use crate::memory::pages::spill::{Extent, Owner};
use crate::memory::pages::{Pages, Source};

const LEAVE: u64 = 0;
const REMOVED: u64 = 1;
const LINK: u64 = 2;
const NEW: u64 = 3;
const COVERED: u64 = 4;
const MOVED: u64 = 5;

/// All pages of the record's file must have blocks.
pub(super) fn write(to: &mut Writer, record: Record) -> Answer<()> {
    let Record::Name(name, covered, target) = record else { return to.number(LEAVE) };
    to.number(match &target {
        Target::Nothing => REMOVED,
        Target::Link(_) => LINK,
        Target::File(File { base: Base::Nothing, .. }) => NEW,
        Target::File(File { base: Base::Covered, .. }) => COVERED,
        Target::File(File { base: Base::Moved(..), .. }) => MOVED,
    })?;
    to.string(&name)?;
    to.number(covered)?;
    match target {
        Target::Nothing => Ok(()),
        Target::Link(link) => to.number(link),
        Target::File(File { base, is_directory, link, state }) => {
            if let Base::Moved(path, fingerprint) = base {
                to.string(&path)?;
                to.number(fingerprint)?;
            }
            to.numbers([is_directory.into(), link, state.is_some().into()])?;
            state.map_or(Ok(()), |state| write_state(to, state))
        }
    }
}

fn write_state(to: &mut Writer, State { attributes, extended, target, contents }: State) -> Answer<()> {
    let Attributes { mode, links, user, group, device, size, times_ns, .. } = attributes;
    to.numbers([mode, links, user, group].map(u64::from).into_iter().chain([device, size]).chain(times_ns))?;
    to.string(&target)?;
    to.number(extended.len() as u64)?;
    extended.iter().flat_map(|(name, value)| [name, value]).try_for_each(|string| to.string(string))?;
    to.number(contents.is_some().into())?;
    let Some(Contents { pages, base_bytes }) = contents else { return Ok(()) };
    to.number(base_bytes)?;
    for extent in core::iter::successors(pages.extent_from(0), |last| pages.extent_from(last.pages.end)) {
        to.numbers([extent.count(), extent.pages.start, extent.block])?;
        to.blocks.add(extent.blocks());
    }
    to.number(0)
}

pub(super) fn read(from: &mut Reader, saved: &SavedPages, owner: &Rc<Owner>) -> Answer<Record> {
    let kind = from.number()?;
    if kind == LEAVE {
        return Ok(Record::Leave);
    }
    let (name, covered) = (from.string()?, from.number()?);
    let base = match kind {
        REMOVED => return Ok(Record::Name(name, covered, Target::Nothing)),
        LINK => return Ok(Record::Name(name, covered, Target::Link(from.number()?))),
        NEW => Base::Nothing,
        COVERED => Base::Covered,
        MOVED => Base::Moved(from.string()?, from.number()?),
        _ => return Err(EIO),
    };
    let [is_directory, link, has_state] = from.numbers()?;
    let state = (has_state != 0).then(|| read_state(from, saved, owner)).transpose()?;
    Ok(Record::Name(name, covered, Target::File(File { base, is_directory: is_directory != 0, link, state })))
}

fn read_state(from: &mut Reader, saved: &SavedPages, owner: &Rc<Owner>) -> Answer<State> {
    let [mode, links, user, group] = from.numbers()?.map(|number| number as u32);
    let ([device, size], times_ns, target) = (from.numbers()?, from.numbers()?, from.string()?);
    let attributes = Attributes { mode, links, user, group, device, size, times_ns, ..Attributes::default() };
    let extended = (0..from.number()?).map(|_| Ok::<(Vec<u8>, _), _>((from.string()?, from.string()?)));
    let extended = extended.collect::<Answer<_>>()?;
    let contents = (from.number()? != 0).then(|| read_contents(from, saved, owner)).transpose()?;
    Ok(State { attributes, extended, target, contents })
}

fn read_contents(from: &mut Reader, saved: &SavedPages, owner: &Rc<Owner>) -> Answer<Contents> {
    let (base_bytes, pages, mut end) = (from.number()?, Pages::of_layer(Source::Zero, owner), 0);
    while let count @ 1.. = from.number()? {
        let [first, block] = from.numbers()?;
        if first < end || [count, first, block].iter().any(|number| *number > MOST_BYTES / PAGE) {
            return Err(EIO);
        }
        end = first + count;
        saved.give(&pages, Extent { pages: first..end, block })?;
    }
    Ok(Contents { pages, base_bytes })
}
