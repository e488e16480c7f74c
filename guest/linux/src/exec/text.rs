//! Rewrites programs' code when it is first mapped: system calls become jumps into the kernel, and loops get
//! safepoints. All processes share the rewritten pages.

use alloc::borrow::Cow;
use alloc::rc::Rc;
use alloc::vec;
use alloc::vec::Vec;

use lockstep_abi::{pv, safepoint as safepoint_page};
use lockstep_rewriter::{Rewritten, Targets, Trapped, rewrite, scratch};
use lockstep_runtime::{entropy, safepoint};

use crate::arch::entry::{self, Registers};
use crate::errno::Answer;
use crate::exec::load::Segment;
use crate::memory::frames::PAGE;
use crate::memory::pages::{Pages, Source};
use crate::memory::{Area, Backing, Memory, Protection, user};
use crate::{clock, sched};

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
        let rewritten = rewrite(&bytes, &targets()).ok()??;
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

    /// Maps the stubs of an image that is loaded `moved` bytes above its segments' addresses. If `reserved`, the range
    /// was reserved for the stubs. If not, and the range is in use, the stubs are already mapped. Maps all pages now,
    /// or none: not every host takes the slow path of a safepoint, so it must never fault.
    pub fn map_stubs(&self, memory: &mut Memory, moved: u64, reserved: bool) -> Answer<()> {
        let at = self.stubs_at.wrapping_add(moved);
        if self.stubs_bytes == 0 || !reserved && !memory.is_free(at, self.stubs_bytes) {
            return Ok(());
        }
        let protection = Protection { read: true, write: false, execute: true };
        let area = Area {
            backing: Backing::Pages(self.stubs.clone(), 0),
            name: Rc::from(*b"[safepoints]"),
            ..memory.anonymous(protection)
        };
        memory.map(Some((at, reserved)), self.stubs_bytes, 0, area)?;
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

/// Emulates an instruction that the rewriter has replaced. Returns false if the program's own code is invalid here.
pub fn emulate(registers: &mut Registers) -> bool {
    let Ok(code) = user::input(registers.rip, 3).or_else(|_| user::input(registers.rip, 2)) else { return false };
    let Some((trapped, length)) = Trapped::decode(code) else { return false };
    let mut split = |value: u64| (registers.rax, registers.rdx) = (value & 0xffff_ffff, value >> 32);
    match trapped {
        // 1 GHz, from the same clock as all other time.
        Trapped::Rdtsc => split(clock::now_ns()),
        Trapped::Rdtscp => {
            split(clock::now_ns());
            registers.rcx = 0;
        }
        Trapped::Cpuid => {
            let [rax, rbx, rcx, rdx] = cpuid(registers.rax as u32, registers.rcx as u32);
            (registers.rax, registers.rbx, registers.rcx, registers.rdx) = (rax, rbx, rcx, rdx);
        }
        // x87 and SSE state.
        Trapped::Xgetbv => split(3),
        Trapped::Rdpmc => return false,
        Trapped::Rdpid { register } => *registers.general(register) = 0,
        Trapped::Random { register, width } => {
            let random = entropy::random();
            let place = registers.general(register);
            *place = match width {
                2 => *place & !0xffff | random & 0xffff,
                4 => random & 0xffff_ffff,
                _ => random,
            };
            /// The carry flag reports success; the other status flags are zero.
            const STATUS: u64 = 0x8d5;
            registers.flags = registers.flags & !STATUS | 1;
        }
    }
    registers.rip += length as u64;
    true
}

/// The processor that programs see: plain x86-64, so that a program chooses the same code on every host.
fn cpuid(leaf: u32, _subleaf: u32) -> [u64; 4] {
    let name = |text: &[u8; 12]| {
        let word = |at: usize| u64::from(u32::from_le_bytes([text[at], text[at + 1], text[at + 2], text[at + 3]]));
        [word(0), word(8), word(4)]
    };
    match leaf {
        0 => {
            let [b, c, d] = name(b"AuthenticAMD");
            [1, b, c, d]
        }
        // Family 15; SSE3 and CMPXCHG16B; FPU to SSE2.
        1 => [0x0f00, 0x0000_0800, 1 | 1 << 13, 0x078b_fbff],
        0x8000_0000 => [0x8000_0001, 0, 0, 0],
        // LAHF in long mode; SYSCALL, NX, long mode.
        0x8000_0001 => [0x0f00, 0, 1, 0x2010_0800],
        _ => [0; 4],
    }
}
