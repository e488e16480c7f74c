//! The ring 0 code: the small part of the runtime at ring 0, in assembly. It handles interrupts, and the calls of
//! [`crate::gate`]. This module has the variables that it shares with ring 3.

use core::sync::atomic::{AtomicU64, Ordering::Relaxed};
use lockstep_abi::{irq, virtio};

/// The masked lines of the two PICs, with the slave's in the upper byte: all except the cascade and those whose
/// interrupts the ring 0 code counts.
const MASK: u16 = !((1 << irq::TIMER) | (1 << irq::CASCADE) | (1 << irq::COM1) | (0xff << virtio::FIRST_IRQ));
const _: () = assert!(virtio::SLOTS == 8 && virtio::FIRST_IRQ as u64 + virtio::SLOTS <= 16);

/// Where the processor pushes the flags of ring 3, in the page of ring 0's stack.
const SAVED_FLAGS: usize = 4096 - 16 - 24;

core::arch::global_asm!(
    include_str!("ring0.s"),
    gates = const crate::gate::COUNT, wait_port = const lockstep_abi::port::WAIT,
    mask = const MASK,
    flags_mark = const lockstep_abi::flags::mark(SAVED_FLAGS, SAVED_FLAGS),
    virtio_first = const virtio::FIRST_IRQ,
    virtio_slots = const virtio::SLOTS,
);

/// Interrupts so far: timer, COM1, virtio (all slots together). Only the ring 0 code writes it.
#[unsafe(no_mangle)]
static LOCKSTEP_INTERRUPTS: [AtomicU64; 3] = [const { AtomicU64::new(0) }; 3];

/// See [`interrupt_hash`]. Only the ring 0 code writes it.
#[unsafe(no_mangle)]
static LOCKSTEP_INTERRUPT_HASH: AtomicU64 = AtomicU64::new(0);

/// Number of timer interrupts so far.
pub fn timer_interrupts() -> u64 {
    LOCKSTEP_INTERRUPTS[0].load(Relaxed)
}

/// Number of COM1 interrupts so far.
pub fn com1_interrupts() -> u64 {
    LOCKSTEP_INTERRUPTS[1].load(Relaxed)
}

/// Number of interrupts from all virtio devices so far.
pub fn virtio_interrupts() -> u64 {
    LOCKSTEP_INTERRUPTS[2].load(Relaxed)
}

/// Number of all interrupts so far, for [`crate::gate::idle`].
pub fn interrupts() -> u64 {
    timer_interrupts() + com1_interrupts() + virtio_interrupts()
}

/// A running hash of the instruction address and the safepoint count at each interrupt. Recording and replay must have
/// the same value.
pub fn interrupt_hash() -> u64 {
    LOCKSTEP_INTERRUPT_HASH.load(Relaxed)
}
