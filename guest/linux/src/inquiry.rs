//! Answers a debugger on the host: see [`lockstep_abi::inquiry`].
//!
//! The kernel may stand at any of its safepoints, and must be the same afterwards. So nothing here allocates, passes a
//! safepoint, or panics at a borrow.

use alloc::rc::Rc;

use lockstep_abi::inquiry::{
    ANSWER_BYTES, AREA, AUXILIARY, Anchor, COPIES, FILE_PAGE, MARK, NO_ANSWER, ORIGIN, PAGE, THREAD_WORDS, THREADS,
    area,
};
use lockstep_rewriter::Origins;

use crate::arch::entry::{self, Registers};
use crate::exec::stubs::{self, distance};
use crate::memory::frames::{self, Frame};
use crate::memory::pages::Pages;
use crate::memory::{Area, Backing, Code, Memory};
use crate::process::ids;

#[used]
static ANCHOR: Anchor = Anchor {
    mark: MARK,
    entry: inquire,
    running: &raw const entry::kernel_stack,
    page_map: &raw const entry::physical_page_map,
};

/// An answer in the host's memory.
struct Reply<'a> {
    bytes: &'a mut [u8],
    length: usize,
}

impl Reply<'_> {
    fn put(&mut self, bytes: &[u8]) -> Option<()> {
        self.bytes.get_mut(self.length..self.length + bytes.len())?.copy_from_slice(bytes);
        self.length += bytes.len();
        Some(())
    }

    fn words(&mut self, words: impl IntoIterator<Item = u64>) -> Option<()> {
        words.into_iter().try_for_each(|word| self.put(&word.to_le_bytes()))
    }
}

/// # Safety
/// `answer` must point to [`ANSWER_BYTES`] bytes.
unsafe extern "C" fn inquire(question: u64, process: u64, first: u64, second: u64, answer: *mut u8) -> u64 {
    // SAFETY: the caller guarantees it.
    let mut reply = Reply { bytes: unsafe { core::slice::from_raw_parts_mut(answer, ANSWER_BYTES) }, length: 0 };
    let done = match question {
        THREADS => threads(first as u32, &mut reply),
        _ => about_process(question, process as u32, first, second, &mut reply),
    };
    done.map_or(NO_ANSWER, |()| reply.length as u64)
}

fn threads(first: u32, reply: &mut Reply) -> Option<()> {
    let threads = ids::THREADS.try_borrow_mut()?;
    for (_, thread) in threads.range(first..).take(ANSWER_BYTES / (8 * THREAD_WORDS)) {
        let (registers, bases) = (thread.stack.top() - size_of::<Registers>() as u64, thread.bases.get());
        reply.words([registers, thread.float.address()?, bases.fs, bases.gs])?;
        let (own, program) = (thread.name.try_borrow().ok()?, thread.process.program.try_borrow().ok()?);
        let mut name = [0; 16];
        name.iter_mut().zip(own.as_ref().unwrap_or(&program.name)).for_each(|(to, from)| *to = *from);
        reply.put(&name)?;
    }
    Some(())
}

fn about_process(question: u64, id: u32, address: u64, index: u64, reply: &mut Reply) -> Option<()> {
    let process = ids::PROCESSES.try_borrow_mut()?.get(&id)?.clone();
    if question == AUXILIARY {
        return reply.put(&process.program.try_borrow().ok()?.auxiliary);
    }
    let memory = process.memory.try_borrow().ok()?.clone()?;
    let memory = &*memory.try_borrow().ok()?;
    let page = |frame: Option<Frame>| [frame.map_or(0, |frame| frame.0)];
    match question {
        AREA => {
            let (start, area) = memory.areas_in(&(address..u64::MAX)).next()?;
            let size = area.file.as_ref().map_or(0, |file| file.size());
            reply.words([start, area.end, flags(area, size), area.file_offset(), size])?;
            reply.put(&area.name)
        }
        PAGE => reply.words(page(page_at(memory, address)?)),
        FILE_PAGE => reply.words(page(file_of(memory.area_at(address)?.1)?.peek(index)?)),
        ORIGIN => {
            let (known, is_own) = origin(memory, address)?;
            reply.words([known, is_own.into()])
        }
        COPIES => {
            let Some((stubs, origins)) = origins(memory, address) else { return reply.words([address]) };
            let distance = distance(stubs, address)?;
            reply.words((!origins.is_overwritten(distance)).then_some(address))?;
            reply.words(origins.stand_ins(distance).map(|offset| stubs + u64::from(offset)))
        }
        _ => None,
    }
}

fn flags(area: &Area, size: u64) -> u64 {
    let is_new = area.file.is_some() && file_of(area).is_some_and(|file| !file.is_as_in_image(size));
    let flags = [
        (area::READ, area.protection.read),
        (area::WRITE, area.protection.write),
        (area::EXECUTE, area.protection.execute),
        (area::SHARED, area.shared),
        (area::NEW_FILE, is_new),
        (area::STUBS, area.code == Code::Stubs),
    ];
    flags.into_iter().filter_map(|(flag, is_set)| is_set.then_some(flag)).sum()
}

/// The pages behind an area, without the rewriter's patches.
fn file_of(area: &Area) -> Option<Rc<Pages>> {
    let Backing::Pages(pages, _) = &area.backing else { return None };
    Some(pages.original().unwrap_or_else(|| pages.clone()))
}

/// The frame that a program should see at an address. `Some(None)`: zeros.
fn page_at(memory: &Memory, address: u64) -> Option<Option<Frame>> {
    let (start, area) = memory.area_at(address)?;
    let mapped = memory.frame_at(address);
    let Backing::Pages(pages, first) = &area.backing else { return Some(mapped) };
    let index = first + (address - start) / frames::PAGE;
    let is_private_copy = mapped.is_some() && pages.peek(index) != Some(mapped);
    if is_private_copy { Some(mapped) } else { file_of(area)?.peek(index) }
}

/// The start of the stubs that belong to the code at an address, and their origins.
fn origins(memory: &Memory, address: u64) -> Option<(u64, Rc<Origins>)> {
    let Code::Rewritten(stubs) = memory.code_at(address) else { return stubs::at(memory, address) };
    stubs::at(memory, stubs)
}

/// See [`ORIGIN`].
fn origin(memory: &Memory, address: u64) -> Option<(u64, bool)> {
    Some(match (memory.code_at(address), origins(memory, address)) {
        (Code::Vdso, _) => (address, false),
        (Code::Stubs, Some((stubs, origins))) => match origins.stands_for((address - stubs) as u32) {
            Some(distance) => (stubs.wrapping_add_signed(distance.into()), true),
            None => (address, false),
        },
        (_, Some((stubs, origins))) => (address, !origins.is_overwritten(distance(stubs, address)?)),
        (_, None) => (address, true),
    })
}
