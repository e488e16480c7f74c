//! Virtio devices behind the virtio-mmio transport (virtio 1.2, section 4.2).
//!
//! A device accesses its rings only at execution points: at a notification, which is an exit, or at an event for it.
//!
//! | file | what is in it |
//! | --- | --- |
//! | [`mmio`] | the transport: registers, negotiation, reset, interrupts |
//! | [`ring`] | one split virtqueue: takes, checks and returns chains |
//! | [`buffers`] | the buffers of a chain, and copying to and from them |
//! | [`reach`] | fast access to guest memory |
//! | [`misuse`] | errors of a driver, and invalid device states |
//! | [`net`] | the network card |
//! | [`blk`] | the disk |

pub mod blk;
pub mod buffers;
pub mod misuse;
pub mod mmio;
pub mod net;
pub mod reach;
pub mod ring;

use crate::machine::memory::Memory;

/// The interface of a device in a slot.
pub trait Device {
    /// The guest reads at `offset` in the device's slot.
    fn read(&mut self, offset: u64, data: &mut [u8]);
    /// The guest writes at `offset` in the device's slot. True: the guest has notified the device, which may have
    /// something to hand out.
    fn write(&mut self, offset: u64, data: &[u8], memory: &Memory) -> bool;
    /// Whether the interrupt line has pulsed since the last call.
    fn take_edge(&mut self) -> bool;
}
