//! The threads of Linux programs, as the guest's kernel shows them to the host ([`lockstep_abi::thread`]).

use std::collections::BTreeMap;

use lockstep_abi::thread::{ENDS, NUMBER, PROCESS, REGISTERS, RFLAGS, RIP, SIZE};

/// A thread, and what happens to it.
pub struct Shown {
    /// What happens: one of the numbers in [`lockstep_abi::thread`].
    pub event: u64,
    /// The address of its registers.
    pub address: u64,
    /// Its number.
    pub number: u32,
    /// The number of its process.
    pub process: u32,
    bytes: [u8; SIZE],
}

impl Shown {
    /// The thread at `address`, with an event added to the address. `read` reads guest memory, and returns how many
    /// bytes could be read.
    pub fn read(address: u64, read: impl Fn(u64, &mut [u8]) -> usize) -> Option<Self> {
        let (address, event) = (address & !15, address & 15);
        let mut bytes = [0; SIZE];
        let whole = read(address, &mut bytes) == SIZE;
        let half = |at: usize| u32::from_le_bytes(*bytes[at..].first_chunk().expect("it lies in the structure"));
        let (number, process) = (half(NUMBER), half(PROCESS));
        whole.then_some(Shown { event, address, number, process, bytes })
    }

    /// The word at an offset of the structure.
    pub fn word(&self, at: usize) -> u64 {
        u64::from_le_bytes(self.bytes(at))
    }

    /// The bytes at an offset of the structure.
    pub(super) fn bytes<const N: usize>(&self, at: usize) -> [u8; N] {
        *self.bytes[at..].first_chunk().expect("all offsets lie in the structure")
    }

    /// The general registers in the program, in the order of
    /// [`REGISTER_NAMES`](crate::machine::digest::REGISTER_NAMES).
    pub fn registers(&self) -> [u64; 18] {
        let [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15] =
            REGISTERS.map(|at| self.word(at));
        let (rip, rflags) = (self.word(RIP), self.word(RFLAGS));
        [rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags]
    }
}

/// All threads that exist.
#[derive(Clone, Default)]
pub(crate) struct Threads {
    /// The address of the registers of each thread, by its number.
    known: BTreeMap<u32, u64>,
    running: u32,
}

impl Threads {
    /// Follows an event.
    pub fn follow(&mut self, shown: &Shown) {
        if shown.event == ENDS {
            self.known.remove(&shown.number);
            return;
        }
        self.known.insert(shown.number, shown.address);
        // Not only at a switch: a replay that skips to a preemption may not see that.
        self.running = shown.number;
    }

    /// The address of its registers, unless it has ended.
    pub(super) fn running_address(&self) -> Option<u64> {
        self.known.get(&self.running).copied()
    }

    /// The addresses of the registers of all threads, in the order of their numbers.
    pub fn addresses(&self) -> impl Iterator<Item = u64> + '_ {
        self.known.values().copied()
    }
}
