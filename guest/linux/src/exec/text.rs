//! Rewrites programs' code when it is first mapped: system calls become jumps into the kernel, and loops get
//! safepoints. All processes share the rewritten pages. The root image may already have them.

use alloc::borrow::Cow;
use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::Cell;

use lockstep_abi::{pv, safepoint as safepoint_page};
use lockstep_heap::TryGrow;
use lockstep_rewriter::stored::{Kernel, Record};
use lockstep_rewriter::{Error, Origins, Rewritten, Targets, scratch};
use lockstep_runtime::safepoint;

use crate::arch::{cpu, entry};
use crate::errno::{Answer, ENOEXEC, ENOMEM};
use crate::exec::elf::Segment;
use crate::fs::image::Image;
use crate::memory::fault::Intent;
use crate::memory::frames::{self, DIRECT_MAP, Frame, PAGE};
use crate::memory::pages::{Pages, Source};
use crate::memory::{self, Area, Backing, Code, Memory, Protection, Traits, heap};
use crate::sched;

/// The rewritten code of a file.
#[derive(Debug)]
pub struct Text {
    /// The file's pages with the patches applied.
    pub pages: Rc<Pages>,
    /// Their [`Origins`] are derived from them.
    stubs: Rc<Pages>,
    /// Address of the stubs, relative to the file's segments.
    stubs_at: u64,
    stubs_bytes: u64,
}

/// Rewrites a file as long as there is memory for it: the rewriter cannot survive a failed allocation.
fn rewrite(bytes: &[u8], code_pages: u64) -> Answer<Result<Option<Rewritten>, Error>> {
    let (before, is_starved) = (heap::pages(), Cell::new(false));
    let pages = code_pages.max(bytes.len() as u64 / PAGE);
    let progress = || {
        safepoint();
        crate::vitals::touch_watchdog();
        // Up to the next call, it may add four bits for each byte, and double its lists. Six bits for each byte of
        // code are in no list.
        let needed = 2 * heap::pages().saturating_sub(before + code_pages * 6 / 8) + pages / 2;
        let fits = || frames::usage().0 > needed && !frames::is_exhausted();
        if !fits() {
            frames::reclaim();
            is_starved.set(!fits());
        }
        !is_starved.get()
    };
    let rewritten = progress().then(|| kernel().rewrite(bytes, &progress));
    rewritten.filter(|_| !is_starved.get()).ok_or(ENOMEM)
}

/// What the root image has for one of its files.
fn stored(file: &[u8]) -> Option<Record<'static>> {
    let (image, offset) = memory::images::containing(file)?;
    Record::find(Image::new(image).appendix(), offset..offset + file.len() as u64)
}

impl Text {
    /// Rewrites the code of an ELF file of `size` bytes. `Ok(None)`: the file does not say what is code.
    pub fn new(file: &Rc<Pages>, size: u64, segments: &[Segment]) -> Answer<Result<Option<Self>, Error>> {
        let bytes = match file.as_slice(size) {
            Some(bytes) if let Some(record) = stored(bytes) => return Ok(Ok(Some(Self::load(file, &record)?))),
            Some(bytes) => Cow::Borrowed(bytes),
            None => {
                // Rewriting takes a few times the size of the file.
                crate::fs::hidden::make_room(size.saturating_mul(4));
                let mut bytes = Vec::new();
                bytes.try_grow_exact(size as usize).map_err(|_| ENOMEM)?;
                bytes.resize(size as usize, 0);
                file.fetch(0, &mut bytes)?;
                Cow::Owned(bytes)
            }
        };
        let code = || segments.iter().filter_map(Segment::code);
        let start = code().map(|code| code.start).min().unwrap_or(0);
        let end = code().map(|code| code.end).max().unwrap_or(0);
        // The rewriter refuses more at once.
        let code_bytes = Some(end - start).filter(|bytes| *bytes < 1 << 31).unwrap_or(0);
        let rewritten = match rewrite(&bytes, code_bytes / PAGE)? {
            Ok(Some(rewritten)) => rewritten,
            other => return Ok(other.map(|_| None)),
        };
        let pages = Pages::new(Source::Pages(Rc::downgrade(file), None));
        for patch in &rewritten.patches {
            let offset = segments.iter().find_map(|s| s.offset_of(patch.address)).ok_or(ENOEXEC)?;
            let (start, end) = (offset - offset % PAGE, (offset + patch.bytes().len() as u64).next_multiple_of(PAGE));
            pages.fill(start / PAGE, &bytes[start as usize..end.min(size) as usize])?;
            pages.write(offset, patch.bytes())?;
        }
        let (stubs, stubs_at) = (Pages::new(Source::Zero), rewritten.stubs_at);
        let stubs_bytes = rewritten.stubs.len() as u64;
        stubs.fill(0, &rewritten.stubs)?;
        stubs.derived(|| Ok(Origins::of(rewritten)))?;
        Ok(Ok(Some(Text { pages: Rc::new(pages), stubs: Rc::new(stubs), stubs_at, stubs_bytes })))
    }

    fn load(file: &Rc<Pages>, record: &Record) -> Answer<Self> {
        let (stubs, stubs_bytes, kernel) = (Pages::new(Source::Zero), record.stubs_bytes() as u64, kernel());
        let mut buffer = alloc::vec![0; 16 * PAGE as usize];
        for at in (0..stubs_bytes).step_by(buffer.len()) {
            safepoint();
            buffer.truncate((stubs_bytes - at) as usize);
            record.read_stubs(at as usize, &mut buffer, &kernel);
            stubs.fill(at / PAGE, &buffer)?;
        }
        stubs.derived(|| record.origins().ok_or(ENOMEM))?;
        let (first, frame) = (record.pages_at / PAGE, Frame(record.pages.as_ptr() as u64 - DIRECT_MAP));
        let patched = Some((first..first + record.pages.len() as u64 / PAGE, frame));
        let pages = Pages::new(Source::Pages(Rc::downgrade(file), patched));
        Ok(Text { pages: Rc::new(pages), stubs: Rc::new(stubs), stubs_at: record.stubs_at, stubs_bytes })
    }

    /// The first address after the stubs, relative to the file's segments.
    pub fn end(&self) -> u64 {
        (self.stubs_at + self.stubs_bytes).next_multiple_of(PAGE)
    }

    /// What the areas of the file are, if it is loaded `moved` bytes above its segments' addresses.
    pub fn code(&self, moved: u64) -> Code {
        Code::Rewritten(self.stubs_at.wrapping_add(moved))
    }

    fn is_mapped(&self, memory: &Memory, at: u64) -> bool {
        let is_ours = |area: &Area| matches!(&area.backing, Backing::Pages(pages, 0) if Rc::ptr_eq(pages, &self.stubs));
        memory.area_at(at).is_some_and(|(start, area)| start == at && is_ours(area))
    }

    /// Whether the stubs are in their place or can be put there, if a part of the file is about to be mapped up to
    /// `end`. `is_loader`: the caller is `ld.so`, which unmaps the rest of a range that it has reserved for the file.
    pub fn fits(&self, memory: &Memory, moved: u64, end: u64, is_loader: bool) -> bool {
        let at = self.stubs_at.wrapping_add(moved);
        let is_rest = |(start, area): (u64, &Area)| {
            is_loader && start < end && area.is_anonymous() && area.protection == Protection::NONE
        };
        let has_room = || {
            memory::page_map::is_program(at, self.stubs_bytes)
                && memory.areas_in(&(at..at + self.stubs_bytes)).all(is_rest)
        };
        end <= at && (self.is_mapped(memory, at) || has_room())
    }

    /// Maps the stubs, if they [fit](Self::fits). Maps all pages now: not every host takes the slow path of a safepoint,
    /// so it must never fault. After an error, the caller must unmap the file.
    pub fn map_stubs(&self, memory: &mut Memory, moved: u64) -> Answer<()> {
        let at = self.stubs_at.wrapping_add(moved);
        if !self.is_mapped(memory, at) {
            let area = Area {
                backing: Backing::Pages(self.stubs.clone(), 0),
                code: Code::Stubs,
                traits: Traits::default(),
                name: Rc::from(*b"[safepoints]"),
                ..memory.anonymous(Protection { read: true, write: false, execute: true })
            };
            memory.map(Some((at, true)), self.stubs_bytes, area)?;
        }
        for page in (at..at + self.stubs_bytes).step_by(PAGE as usize) {
            if !memory.is_present(page, false) {
                memory.fault(page, Intent::Execute)?;
            }
        }
        Ok(())
    }
}

fn kernel() -> Kernel<'static> {
    let page = safepoint::page_address();
    let address = |place: u64| u32::try_from(place).expect("the kernel lies below 2 GiB");
    let targets = Targets {
        count: address(page + safepoint_page::COUNT),
        limit: address(page + safepoint_page::LIMIT),
        doorbell: address(pv::BASE + pv::DOORBELL),
        ticks: address(entry::ticks_address()),
        seen_ticks: address(sched::seen_ticks_address()),
        syscall: address(entry::system_call_entry as *const () as u64),
        preempt: address(entry::preempt_entry as *const () as u64),
        scratch: address(entry::safepoint_words_address()),
    };
    let cpuid = address(entry::cpuid_entry as *const () as u64);
    let emulation = address(entry::emulation_entry as *const () as u64);
    Kernel {
        targets,
        cpuid,
        emulation,
        components: cpu::get().program_state().0 as u8,
        counter: &super::counter::ROUTINE,
    }
}

const _: () = assert!(scratch::RESUME == 24, "entry.s says so");
