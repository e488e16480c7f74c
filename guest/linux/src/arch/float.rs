//! The floating-point and vector state of a thread. The kernel uses only the XMM registers, which its entries save. The
//! rest stays in the processor until another thread runs.

use alloc::boxed::Box;
use core::arch::asm;
use core::cell::{RefCell, RefMut};
use core::ops::Range;

use lockstep_abi::cpu::state::{self, AVX512_BYTES};
use lockstep_abi::flags::X87_CODES;
use lockstep_abi::safepoint::{AVX512_SHIFT, MISSING_COMPONENTS};
use lockstep_runtime::safepoint::page_address;

use crate::arch::context::KernelStack;
use crate::arch::cpu;

/// Places in the layout of FXSAVE and XSAVE.
const CONDITION: usize = 3;
const LAST_INSTRUCTION: Range<usize> = 6..24;
const MXCSR: Range<usize> = 24..28;
pub const MXCSR_MASK: Range<usize> = 28..32;
/// Sixteen bytes for each of the x87's registers, which have ten.
const X87: Range<usize> = 32..160;
/// The XMM registers.
pub const XMM: Range<usize> = 160..416;
/// The bytes of FXSAVE.
pub const LEGACY_BYTES: usize = 512;
const HEADER: Range<usize> = 512..576;
const AVX: Range<usize> = 576..832;

#[repr(C, align(64))]
#[derive(Clone, Copy)]
struct Line([u8; 64]);

/// The state in the layout of XSAVE, or of FXSAVE if there is no more.
#[derive(Clone)]
pub struct FloatState(RefCell<Box<[Line]>>);

/// The bytes of a state.
pub fn size() -> usize {
    bytes_for(cpu::get().kept_state())
}

/// The bytes of a state that uses only the registers of the host that booted the guest.
pub fn usual_size() -> usize {
    let cpu = cpu::get();
    bytes_for((cpu.components, cpu.state_bytes))
}

fn bytes_for((components, xsave_bytes): (u32, u32)) -> usize {
    if components == state::LEGACY { LEGACY_BYTES } else { xsave_bytes as usize }
}

impl FloatState {
    /// The state in which a program or a signal handler starts.
    pub fn new() -> Self {
        let state = FloatState(RefCell::new(alloc::vec![Line([0; 64]); size().div_ceil(64)].into()));
        state.reset();
        state
    }

    /// The state's bytes.
    pub fn bytes(&self) -> RefMut<'_, [u8]> {
        // SAFETY: the lines are bytes without padding, and there are enough of them.
        RefMut::map(self.0.borrow_mut(), |lines| unsafe {
            core::slice::from_raw_parts_mut(lines.as_mut_ptr().cast(), size())
        })
    }

    /// The address of its bytes, unless they are being changed.
    pub fn address(&self) -> Option<u64> {
        self.0.try_borrow().ok().map(|lines| lines.as_ptr() as u64)
    }

    /// Makes it the state of [`new`](Self::new).
    pub fn reset(&self) {
        let bytes = &mut *self.bytes();
        bytes.fill(0);
        bytes[..2].copy_from_slice(&0x37f_u16.to_le_bytes());
        bytes[MXCSR].copy_from_slice(&0x1f80_u32.to_le_bytes());
        normalize(bytes);
    }

    /// Saves the processor's state here.
    pub fn save(&self) {
        let (cpu, bytes) = (cpu::get(), &mut *self.bytes());
        // SAFETY: the area is aligned, and has room for these components.
        unsafe {
            match cpu.has_xsave() {
                true => {
                    asm!("xsave64 [{}]", in(reg) bytes.as_mut_ptr(), in("eax") cpu.kept_state().0, in("edx") 0, options(nostack))
                }
                false => asm!("fxsave64 [{}]", in(reg) bytes.as_mut_ptr(), options(nostack)),
            }
        }
        normalize(bytes);
        if let shift @ 1.. = avx512_shift(bytes) {
            bytes.copy_within(AVX512_BYTES.start - shift..AVX512_BYTES.end - shift, AVX512_BYTES.start);
            bytes[AVX.end..AVX512_BYTES.start].fill(0);
            normalize(bytes);
        }
    }

    /// Loads this state into the processor.
    pub fn load(&self) {
        let (cpu, bytes) = (cpu::get(), &mut *self.bytes());
        if let Some(in_use) = bytes.get_mut(HEADER.start) {
            // The processor would refuse them. A program that has used them gets SIGILL when it does so again.
            // SAFETY: reads a byte of the safepoint page, which it leaves in no register.
            unsafe {
                asm!(
                    "or {0}, [{1}]", "xor {0}, [{1}]",
                    inout(reg_byte) *in_use, in(reg) page_address() + MISSING_COMPONENTS, options(nostack),
                );
            }
        }
        let shift = avx512_shift(bytes);
        if shift > 0 {
            bytes[AVX.end..].rotate_left(shift);
        }
        // SAFETY: `normalize` has made the state valid. The compiler is told that it loses the XMM registers.
        unsafe {
            match cpu.has_xsave() {
                true => {
                    asm!("xrstor64 [{}]", in(reg) bytes.as_ptr(), in("eax") cpu.kept_state().0, in("edx") 0, clobber_abi("C"), options(nostack))
                }
                false => asm!("fxrstor64 [{}]", in(reg) bytes.as_ptr(), clobber_abi("C"), options(nostack)),
            }
        }
        if shift > 0 {
            bytes[AVX.end..].rotate_right(shift);
        }
    }

    /// Moves the x87's condition codes to the stack of its thread, where digests skip them.
    pub fn hide_codes(&self, stack: &KernelStack) {
        // SAFETY: both are bytes of this thread. The codes stay in no register.
        unsafe {
            asm!(
                "and {codes}, [{status}]", "mov [{place}], {codes}", "xor [{status}], {codes}", "xor {codes}, {codes}",
                codes = inout(reg_byte) X87_CODES => _, status = in(reg) &raw mut self.bytes()[CONDITION],
                place = in(reg) stack.x87_codes(), options(nostack),
            );
        }
    }

    /// [`load`](Self::load) after [`hide_codes`](Self::hide_codes).
    pub fn load_with_codes(&self, stack: &KernelStack) {
        // SAFETY: as there.
        unsafe {
            asm!(
                "mov {codes}, [{place}]", "or [{status}], {codes}", "xor {codes}, {codes}",
                codes = out(reg_byte) _, status = in(reg) &raw mut self.bytes()[CONDITION],
                place = in(reg) stack.x87_codes(), options(nostack),
            );
        }
        self.load();
        self.hide_codes(stack);
    }

    /// The components that a signal frame needs for this state, and their bytes. Signal stacks are small, so it has only
    /// the [usual](usual_size) ones unless others are in use.
    pub fn needed(&self) -> (u32, usize) {
        let (cpu, in_use) = (cpu::get(), self.bytes().get(HEADER.start).map_or(0, |&byte| u32::from(byte)));
        if in_use & !cpu.components == 0 { (cpu.components, usual_size()) } else { (cpu.kept_state().0, size()) }
    }

    /// The exceptions of the x87, or else of SSE, that have occurred and are not masked: a bit for each.
    pub fn exceptions(&self, is_x87: bool) -> u16 {
        let bytes = self.bytes();
        let [control, status, mxcsr] = [0, 2, MXCSR.start].map(|at| u16::from_le_bytes([bytes[at], bytes[at + 1]]));
        0x3f & if is_x87 { status & !control } else { mxcsr & !(mxcsr >> 7) }
    }

    /// Sets the state from a program's bytes: a whole state, or its beginning.
    pub fn set(&self, from: &[u8]) {
        let bytes = &mut *self.bytes();
        bytes.fill(0);
        bytes[..from.len()].copy_from_slice(from);
        // The processor would refuse the upper bits.
        bytes[MXCSR][2..].fill(0);
        if let Some(&in_use) = from.get(HEADER.start) {
            for (components, place) in extended(bytes.len()) {
                if u32::from(in_use) & components == 0 {
                    bytes[place].fill(0);
                }
            }
        }
        normalize(bytes);
    }
}

/// How far this host's layout differs for a state that uses AVX-512. Any other state leaves no trace of the host.
fn avx512_shift(bytes: &[u8]) -> usize {
    if bytes.get(HEADER.start).is_none_or(|&in_use| u32::from(in_use) & state::AVX512 == 0) {
        return 0;
    }
    // SAFETY: an aligned field of the safepoint page.
    unsafe { ((page_address() + AVX512_SHIFT) as *const u16).read_volatile().into() }
}

/// The components after the header, and their places in a state of this size.
fn extended(size: usize) -> [(u32, Range<usize>); 2] {
    [(state::AVX, AVX), (state::AVX512, AVX.end..size)]
}

/// Removes what differs between hosts that have executed the same. A processor may or may not notice that a component
/// is zero again, so here the header says what the contents do.
fn normalize(bytes: &mut [u8]) {
    bytes[LAST_INSTRUCTION].fill(0);
    bytes[MXCSR_MASK].fill(0);
    bytes[X87].chunks_exact_mut(16).for_each(|register| register[10..].fill(0));
    if bytes.len() > LEGACY_BYTES {
        let is_used = |place: Range<usize>| bytes[place].iter().fold(0, |any, byte| any | byte) != 0;
        let used =
            extended(bytes.len()).into_iter().map(|(components, place)| if is_used(place) { components } else { 0 });
        let in_use = used.fold(state::LEGACY, |all, components| all | components);
        bytes[HEADER].fill(0);
        bytes[HEADER.start] = in_use as u8;
    }
}
