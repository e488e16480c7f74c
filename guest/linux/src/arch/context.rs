//! The processor's state for a thread, apart from its registers.

use alloc::boxed::Box;
use core::arch::asm;
use core::cell::UnsafeCell;

use lockstep_abi::safepoint::THREADS as SHOW_THREADS;
use lockstep_runtime::safepoint::show_thread;

use crate::arch::entry::Registers;

/// Bytes of a kernel stack.
const STACK: usize = 32 << 10;

/// The stack on which a thread's system calls run. Above it are the numbers of the thread and its process, for a host
/// that looks at the [registers](lockstep_abi::thread) below.
pub struct KernelStack(Box<[u128]>);

impl KernelStack {
    /// An empty stack.
    pub fn new(thread: u32, process: u32) -> Self {
        let mut words = alloc::vec![0; STACK / 16].into_boxed_slice();
        words[STACK / 16 - 1] = u128::from(process) << 32 | u128::from(thread);
        KernelStack(words)
    }

    /// The first address above it.
    pub fn top(&self) -> u64 {
        &raw const self.0[STACK / 16 - 1] as u64
    }

    /// Shows the host what happens to this thread.
    pub fn show(&self, event: u64) {
        show_thread(SHOW_THREADS, self.top() - size_of::<Registers>() as u64 + event);
    }
}

/// x87 and SSE state that is not in [`Registers`]: control words, and the x87 stack.
#[repr(C, align(16))]
pub struct FloatState(UnsafeCell<[u8; 512]>);

impl FloatState {
    /// The state in which a program starts.
    pub fn new() -> Self {
        let mut state = [0; 512];
        state[..2].copy_from_slice(&0x37f_u16.to_le_bytes());
        state[24..28].copy_from_slice(&0x1f80_u32.to_le_bytes());
        FloatState(UnsafeCell::new(state))
    }

    /// Saves the processor's state here.
    pub fn save(&self) {
        let state = self.0.get();
        // SAFETY: 512 bytes, aligned, that nothing else uses now. The fields about the last x87 instruction differ
        // between hosts, so they are cleared.
        unsafe {
            asm!("fxsave64 [{}]", in(reg) state, options(nostack));
            state.cast::<u8>().add(6).write_bytes(0, 18);
        }
    }

    /// Loads this state into the processor.
    pub fn load(&self) {
        // SAFETY: the state comes from `save` or `new`.
        unsafe { asm!("fxrstor64 [{}]", in(reg) self.0.get(), options(nostack)) };
    }

    /// The state in the layout of `fxsave64`.
    pub fn bytes(&self) -> [u8; 512] {
        // SAFETY: copied at once, and there is only one processor.
        unsafe { *self.0.get() }
    }

    /// Sets the state. Clears MXCSR bits that the processor would refuse.
    pub fn set_bytes(&self, mut bytes: [u8; 512]) {
        bytes[26] = 0;
        bytes[27] = 0;
        // SAFETY: as above.
        unsafe { *self.0.get() = bytes };
    }
}
