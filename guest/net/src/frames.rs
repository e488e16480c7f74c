//! The network card for a guest that has its own TCP/IP stack.

use crate::nic::Nic;
use core::num::NonZero;

/// Receives and sends Ethernet frames.
pub struct Frames(Nic);

impl Frames {
    /// Starts the first network card, or returns `None` if there is none.
    pub fn find() -> Option<Self> {
        Nic::find().map(Frames)
    }

    /// The card's hardware address.
    pub fn hardware(&self) -> [u8; 6] {
        self.0.mac
    }

    /// The longest IP packet on the link, in bytes.
    pub fn mtu(&self) -> usize {
        self.0.mtu
    }

    /// Whether the card computes the checksums of TCP and UDP.
    pub fn computes_checksums(&self) -> bool {
        self.0.offloads.checksum_out
    }

    /// Whether the card splits TCP packets over IPv4 into segments.
    pub fn splits_packets(&self) -> bool {
        self.0.offloads.large_out
    }

    /// Whether a frame has arrived.
    pub fn has_frame(&self) -> bool {
        self.0.receiver.has_frame()
    }

    /// Passes the next frame to `use_frame`, with a flag whether its TCP or UDP checksum is known to be right. Call it
    /// only if [`has_frame`](Self::has_frame) returns true.
    pub fn receive(&mut self, use_frame: impl FnOnce(&[u8], bool)) {
        self.0.receiver.next(use_frame);
    }

    /// Whether a frame of any size can be sent.
    pub fn has_room(&mut self) -> bool {
        self.0.transmitter.ready()
    }

    /// Sends a frame of `length` bytes, which `write` fills in. Unless it is `complete`, the card computes its
    /// checksum, and splits it into segments with `segment` data bytes. Call it only if [`has_room`](Self::has_room)
    /// returns true.
    pub fn send(
        &mut self,
        length: usize,
        complete: bool,
        segment: Option<NonZero<u16>>,
        write: impl FnOnce(&mut [u8]),
    ) {
        self.0.transmitter.send(length, (complete, segment), write);
    }

    /// Notifies the card of the frames that were sent, and of the buffers that are free again.
    pub fn sync(&mut self) {
        self.0.sync();
    }

    /// The same, and sleeps until an event. Returns at once if there was one since the number of interrupts was `seen`.
    pub fn sleep(&mut self, seen: u64) {
        if self.has_frame() { self.0.sync() } else { self.0.idle(seen) }
    }
}
