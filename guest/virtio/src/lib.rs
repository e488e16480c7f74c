//! The driver's side of a virtio queue (virtio 1.2, section 2.7, "split virtqueues"): single buffers or chains, event
//! index, no I/O. The module [`block`] has the requests of a disk, and [`net_header`] the header of a network card's
//! frames.
//!
//! Nothing here accesses a device register. A driver offers any number of buffers, and then asks once whether it [must
//! notify](Queue::must_notify) the device. If the device checks its queues anyway, the driver need not ask at all.
//! Interrupts are requested only before a sleep. (The `VirtQueue` of the `virtio-drivers` crate requests an interrupt
//! for every buffer that it takes, and its check whether to notify is wrong when the 16-bit index wraps.)
#![cfg_attr(not(test), no_std)]

extern crate alloc;

use alloc::boxed::Box;
use core::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use core::sync::atomic::{AtomicU16, AtomicU32, AtomicU64, fence};

pub mod block;
pub mod net_header;
#[cfg(test)]
mod tests;

/// The chain continues.
const NEXT: u16 = 1;
/// The device writes into the buffer.
const WRITE: u16 = 2;
/// In a ring's flags, if there is no event index: no notifications are needed.
const NO_NOTIFICATION: u16 = 1;

/// A descriptor in shared memory.
#[repr(C, align(16))]
#[derive(Default)]
struct Descriptor {
    address: AtomicU64,
    length: AtomicU32,
    flags: AtomicU16,
    next: AtomicU16,
}

/// The available ring: buffers that the driver offers.
#[repr(C, align(2))]
struct Available<const N: usize> {
    flags: AtomicU16,
    index: AtomicU16,
    ring: [AtomicU16; N],
    /// The device must interrupt when it returns the buffer with this index.
    used_event: AtomicU16,
}

/// A buffer that the device returns.
#[repr(C)]
#[derive(Default)]
struct Element {
    descriptor: AtomicU32,
    length: AtomicU32,
}

/// The used ring: buffers that the device returns.
#[repr(C, align(4))]
struct Used<const N: usize> {
    flags: AtomicU16,
    index: AtomicU16,
    ring: [Element; N],
    /// The driver must notify the device when it offers the buffer with this index.
    available_event: AtomicU16,
}

/// See [`set_address_mask`].
static ADDRESS_MASK: AtomicU64 = AtomicU64::new(u64::MAX);

/// Sets the bits of a buffer's virtual address that are its guest-physical address. Otherwise both are the same.
pub fn set_address_mask(mask: u64) {
    ADDRESS_MASK.store(mask, Relaxed);
}

fn physical(address: u64) -> u64 {
    address & ADDRESS_MASK.load(Relaxed)
}

/// The three parts that driver and device share. All fields are atomic, because both may write at any time.
#[repr(C, align(4096))]
struct Shared<const N: usize> {
    descriptors: [Descriptor; N],
    available: Available<N>,
    used: Used<N>,
}

/// A buffer that the device has returned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Taken {
    /// The buffer's number, below the queue's size.
    pub buffer: u16,
    /// Number of bytes that the device has written, as it reports.
    pub length: u32,
}

/// The driver's side of a queue of `N` buffers, where `N` is a power of two. Buffer *n* always uses descriptor *n*.
pub struct Queue<const N: usize> {
    shared: &'static Shared<N>,
    event_index: bool,
    /// Index of the next buffer to offer.
    offered: u16,
    /// Value of `offered` at the last call of [`must_notify`](Self::must_notify).
    announced: u16,
    /// Index of the next buffer to take back.
    taken: u16,
}

/// One buffer of a chain.
#[derive(Clone, Copy, Debug)]
pub struct Part {
    /// Its address.
    pub address: u64,
    /// Its length.
    pub length: u32,
    /// Whether the device writes it; otherwise it reads it. The parts that it reads come first (section 2.7.4.2).
    pub device_writes: bool,
}

/// Guest-physical addresses of a queue's three parts.
#[derive(Clone, Copy, Debug)]
pub struct Addresses {
    /// Descriptor table.
    pub descriptors: u64,
    /// Available ring ("driver area").
    pub available: u64,
    /// Used ring ("device area").
    pub used: u64,
}

impl<const N: usize> Queue<N> {
    /// An empty queue. `event_index`: whether `VIRTIO_F_EVENT_IDX` was negotiated. Its memory is never freed, because
    /// the device may always access it.
    pub fn new(event_index: bool) -> Self {
        const { assert!(N.is_power_of_two() && N <= 1 << 15) };
        let shared = Box::leak(Box::new(Shared {
            descriptors: core::array::from_fn(|_| Descriptor::default()),
            available: Available {
                flags: AtomicU16::new(0),
                index: AtomicU16::new(0),
                ring: [const { AtomicU16::new(0) }; N],
                used_event: AtomicU16::new(0),
            },
            used: Used {
                flags: AtomicU16::new(0),
                index: AtomicU16::new(0),
                ring: core::array::from_fn(|_| Element::default()),
                available_event: AtomicU16::new(0),
            },
        }));
        Queue { shared, event_index, offered: 0, announced: 0, taken: 0 }
    }

    /// The guest-physical addresses of its parts.
    pub fn addresses(&self) -> Addresses {
        Addresses {
            descriptors: physical(&raw const self.shared.descriptors as u64),
            available: physical(&raw const self.shared.available as u64),
            used: physical(&raw const self.shared.used as u64),
        }
    }

    /// Number of buffers (or chains) that the device has not returned.
    pub fn outstanding(&self) -> u16 {
        self.offered.wrapping_sub(self.taken)
    }

    /// Offers buffer number `buffer` to the device, with `length` bytes at this address. The device writes them if
    /// `device_writes`, and otherwise reads them.
    ///
    /// # Safety
    /// The driver owns this buffer (it was never offered, or taken back since). Nothing else uses the memory until
    /// [`take`](Self::take) returns the buffer.
    pub unsafe fn offer(&mut self, buffer: u16, address: u64, length: u32, device_writes: bool) {
        // SAFETY: guaranteed by the caller.
        unsafe { self.offer_chain(buffer, &[Part { address, length, device_writes }]) }
    }

    /// Offers a chain of at least one buffer, in the descriptors from number `first` on. The device returns it as
    /// `first`.
    ///
    /// # Safety
    /// The driver owns these descriptors. Nothing else uses the memory until [`take`](Self::take) returns `first`.
    pub unsafe fn offer_chain(&mut self, first: u16, parts: &[Part]) {
        assert!(!parts.is_empty());
        let descriptors = &self.shared.descriptors[usize::from(first)..][..parts.len()];
        for (number, (descriptor, part)) in descriptors.iter().zip(parts).enumerate() {
            let is_last = number + 1 == parts.len();
            let write = if part.device_writes { WRITE } else { 0 };
            descriptor.address.store(physical(part.address), Relaxed);
            descriptor.length.store(part.length, Relaxed);
            descriptor.flags.store(if is_last { write } else { write | NEXT }, Relaxed);
            descriptor.next.store(if is_last { 0 } else { first + number as u16 + 1 }, Relaxed);
        }
        self.shared.available.ring[usize::from(self.offered) % N].store(first, Relaxed);
        self.offered = self.offered.wrapping_add(1);
        self.shared.available.index.store(self.offered, Release);
    }

    /// Whether the device must be notified of the buffers that were offered since the last call.
    pub fn must_notify(&mut self) -> bool {
        let since = core::mem::replace(&mut self.announced, self.offered);
        if since == self.offered {
            return false;
        }
        // The device sets its event index and then reads our index. We have set our index, and now read its event
        // index.
        fence(SeqCst);
        if self.event_index {
            passes(self.shared.used.available_event.load(Acquire), since, self.offered)
        } else {
            self.shared.used.flags.load(Acquire) & NO_NOTIFICATION == 0
        }
    }

    /// Whether the device has returned a buffer that was not taken yet.
    pub fn has_used(&self) -> bool {
        self.shared.used.index.load(Acquire) != self.taken
    }

    /// Takes the next buffer that the device has returned. Returns `None` if there is none, or if its number is
    /// invalid.
    pub fn take(&mut self) -> Option<Taken> {
        if !self.has_used() {
            return None;
        }
        let element = &self.shared.used.ring[usize::from(self.taken) % N];
        self.taken = self.taken.wrapping_add(1);
        let buffer = u16::try_from(element.descriptor.load(Relaxed)).ok().filter(|&buffer| usize::from(buffer) < N)?;
        Some(Taken { buffer, length: element.length.load(Relaxed) })
    }

    /// Requests an interrupt when the device has returned `after` more buffers than were taken. Returns true if it
    /// already has, and therefore may not interrupt.
    #[must_use]
    pub fn ask_for_interrupt(&mut self, after: u16) -> bool {
        self.shared.available.flags.store(0, Relaxed);
        self.shared.available.used_event.store(self.taken.wrapping_add(after - 1), Release);
        // We set our event index and then read the device's index. The device sets its index and then reads our event
        // index.
        fence(SeqCst);
        self.shared.used.index.load(Acquire).wrapping_sub(self.taken) >= after
    }

    /// Disables interrupts. With an event index, this must be repeated before the device has returned 2¹⁵ more buffers.
    pub fn ask_for_no_interrupt(&mut self) {
        if self.event_index {
            self.shared.available.used_event.store(self.taken.wrapping_add(1 << 15), Relaxed);
        } else {
            self.shared.available.flags.store(NO_NOTIFICATION, Relaxed);
        }
    }
}

/// Whether an index that goes from `old` to `new` passes `event` (`vring_need_event` in section 2.7.10).
fn passes(event: u16, old: u16, new: u16) -> bool {
    new.wrapping_sub(event).wrapping_sub(1) < new.wrapping_sub(old)
}
