//! The kernel stack of a thread.

use alloc::boxed::Box;
use core::mem::offset_of;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use lockstep_abi::safepoint::{PROGRAMS, THREADS};
use lockstep_abi::thread::{NUMBER, PROGRAM, STARTS_PROGRAM};
use lockstep_runtime::safepoint::{safepoint, show_event};

use crate::arch::entry::Registers;

/// Bytes of a kernel stack.
const STACK: usize = 32 << 10;
/// The index of the word with the thread's numbers. The last word has the mark of its flags.
const NUMBERS: usize = STACK / 16 - 2;
/// The offset of the registers in the last page.
const SAVED: usize = 16 * NUMBERS % 4096 - size_of::<Registers>();
const MARK: u64 = lockstep_abi::flags::mark(SAVED + offset_of!(Registers, flags), SAVED + offset_of!(Registers, r11));

static STACKS: AtomicU64 = AtomicU64::new(0);

/// The bytes of all kernel stacks.
pub fn stack_bytes() -> u64 {
    STACKS.load(Relaxed) * STACK as u64
}

/// The stack on which a thread's system calls run. Above it are the numbers of the thread, its process and its
/// program, for a host that looks at the [registers](lockstep_abi::thread) below.
pub struct KernelStack(Box<[u128]>);

impl KernelStack {
    /// An empty stack.
    pub fn new(thread: u32, process: u32) -> Self {
        let mut words = alloc::vec![0; STACK / 16].into_boxed_slice();
        words[NUMBERS] = u128::from(process) << 32 | u128::from(thread);
        words[NUMBERS + 1] = u128::from(MARK) << 64;
        STACKS.fetch_add(1, Relaxed);
        KernelStack(words)
    }

    /// The first address above it.
    pub fn top(&self) -> u64 {
        &raw const self.0[NUMBERS] as u64
    }

    /// The registers with which its thread has entered the kernel.
    pub fn registers(&self) -> Registers {
        // SAFETY: they lie within the stack, and any bytes are valid for them.
        unsafe { (*(self.top() as *mut Registers).sub(1)).copy_with_logged_flags() }
    }

    /// The place for the x87's condition codes while its thread does not run.
    pub fn x87_codes(&self) -> *mut u8 {
        (self.top() as usize - 16 * NUMBERS % 4096 + lockstep_abi::flags::X87_CODES_AT) as *mut u8
    }

    /// Whether its thread has never used its lowest bytes. No guard page protects what lies below them.
    pub fn is_intact(&self) -> bool {
        self.0[..16].iter().all(|&word| word == 0)
    }

    /// Sets the number of its thread's program, and the physical address of that program's top page table.
    pub fn set_program(&self, number: u32, page_map: u64) {
        let place = self.top() as usize + PROGRAM - NUMBER;
        // SAFETY: the upper half of the word with the numbers, to which there is no reference.
        unsafe { (place as *mut [u32; 2]).write_volatile([number, (page_map >> 12) as u32]) };
    }

    /// Shows the host what happens to this thread.
    #[inline]
    pub fn show(&self, event: u64) {
        let address = self.top() - size_of::<Registers>() as u64;
        if event < STARTS_PROGRAM {
            return show_event(THREADS, address, event, None);
        }
        show_event(PROGRAMS, address, event, None);
        safepoint();
    }
}

impl Drop for KernelStack {
    /// The next user of the page may overwrite the mark, and leave the flags.
    fn drop(&mut self) {
        STACKS.fetch_sub(1, Relaxed);
        for word in &mut self.0[NUMBERS - size_of::<Registers>() / 16..] {
            // SAFETY: it is a valid reference.
            unsafe { core::ptr::write_volatile(word, 0) };
        }
    }
}
