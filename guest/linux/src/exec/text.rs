//! Rewrites programs' code when it is first mapped: system calls become jumps into the kernel, and loops get
//! safepoints. All processes share the rewritten pages.

use alloc::borrow::Cow;
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;

use lockstep_abi::{pv, safepoint as safepoint_page};
use lockstep_rewriter::{Machine, Rewritten, Targets, rewrite_with, scratch};
use lockstep_runtime::safepoint;

use crate::arch::{cpu, entry};
use crate::errno::Answer;
use crate::exec::load::Segment;
use crate::memory::frames::PAGE;
use crate::memory::pages::{Pages, Source};
use crate::memory::{Area, Backing, Code, Memory, Protection};
use crate::sched;

/// The rewritten code of a file.
#[derive(Debug)]
pub struct Text {
    /// The file's pages with the patches applied.
    pub pages: Rc<Pages>,
    stubs: Rc<Pages>,
    /// Address of the stubs, relative to the file's segments.
    stubs_at: u64,
    stubs_bytes: u64,
}

impl Text {
    /// Rewrites the code of an ELF file of `size` bytes. Returns `None` if the code in the file cannot be found, or
    /// memory is short. Such a file runs unchanged, and its system calls trap.
    pub fn new(file: &Rc<Pages>, size: u64, segments: &[Segment]) -> Option<Self> {
        // A large file needs much memory for a moment, and a failed allocation would end the kernel.
        Vec::<u8>::new().try_reserve_exact(size as usize * 3 / 2).ok()?;
        let bytes = match file.as_slice(size) {
            Some(bytes) => Cow::Borrowed(bytes),
            None => {
                let mut bytes = vec![0; size as usize];
                file.read(0, &mut bytes).ok()?;
                Cow::Owned(bytes)
            }
        };
        let machine = Machine { components: cpu::get().components as u8, progress: &lockstep_runtime::safepoint };
        let rewritten = rewrite_with(&bytes, &targets(), &machine).ok()??;
        let pages = Pages::new(Source::Pages(file.clone()));
        for patch in &rewritten.patches {
            let segment = segments.iter().find(|s| s.holds(patch.address))?;
            pages.write(patch.address - segment.address + segment.offset, patch.bytes()).ok()?;
        }
        let Rewritten { stubs, stubs_at, .. } = rewritten;
        let stub_pages = Pages::new(Source::Zero);
        stub_pages.write(0, &stubs).ok()?;
        Some(Text { pages: Rc::new(pages), stubs: Rc::new(stub_pages), stubs_at, stubs_bytes: stubs.len() as u64 })
    }

    /// The first address after the stubs, relative to the file's segments.
    pub fn end(&self) -> u64 {
        (self.stubs_at + self.stubs_bytes).next_multiple_of(PAGE)
    }

    /// Whether the stubs are in their place or can be put there, if the image is loaded `moved` bytes above its
    /// segments' addresses, and a part of it is about to be mapped up to `end`.
    pub fn fits(&self, memory: &Memory, moved: u64, end: u64) -> bool {
        let at = self.stubs_at.wrapping_add(moved);
        let is_ours = |area: &Area| matches!(&area.backing, Backing::Pages(pages, 0) if Rc::ptr_eq(pages, &self.stubs));
        let is_there = memory.area_at(at).is_some_and(|(start, area)| start == at && is_ours(area));
        self.stubs_bytes == 0 || end <= at && (is_there || memory.is_free(at, self.stubs_bytes))
    }

    /// Maps the stubs of an image that [fits](Self::fits), or for whose stubs the range was `reserved`. Maps all pages
    /// now, or none: not every host takes the slow path of a safepoint, so it must never fault.
    pub fn map_stubs(&self, memory: &mut Memory, moved: u64, reserved: bool) -> Answer<()> {
        let at = self.stubs_at.wrapping_add(moved);
        if self.stubs_bytes == 0 || !reserved && !memory.is_free(at, self.stubs_bytes) {
            return Ok(());
        }
        let protection = Protection { read: true, write: false, execute: true };
        let area = Area {
            backing: Backing::Pages(self.stubs.clone(), 0),
            code: Code::Stubs,
            name: Rc::from(*b"[safepoints]"),
            ..memory.anonymous(protection)
        };
        memory.map(Some((at, reserved)), self.stubs_bytes, area)?;
        let whole = memory.populate(at, self.stubs_bytes);
        if whole.is_err() {
            memory.unmap(at, self.stubs_bytes)?;
        }
        whole
    }
}

fn targets() -> Targets {
    let page = safepoint::page_address();
    let address = |place: u64| u32::try_from(place).expect("the kernel lies below 2 GiB");
    Targets {
        count: address(page + safepoint_page::COUNT),
        limit: address(page + safepoint_page::LIMIT),
        doorbell: address(pv::BASE + pv::DOORBELL),
        ticks: address(entry::ticks_address()),
        seen_ticks: address(sched::seen_ticks_address()),
        syscall: address(entry::system_call_entry as *const () as u64),
        preempt: address(entry::preempt_entry as *const () as u64),
        scratch: address(entry::safepoint_words_address()),
    }
}

const _: () = assert!(scratch::RESUME == 24 && scratch::SIZE == 32, "entry.s says so");
