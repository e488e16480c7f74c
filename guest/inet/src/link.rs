//! The network card, as far as the stack knows it.

use core::num::NonZero;

/// The properties of an Ethernet card.
#[derive(Clone, Copy, Debug)]
pub struct Card {
    /// Its address.
    pub hardware: [u8; 6],
    /// The longest IP packet on its link, in bytes.
    pub mtu: usize,
    /// Whether it can do [`Offload::Checksum`].
    pub checksums: bool,
    /// Whether it can do [`Offload::Segments`].
    pub segments: bool,
}

/// What is left for the card to do with a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Offload {
    /// Nothing.
    None,
    /// Compute the TCP checksum.
    Checksum,
    /// Split a TCP packet over IPv4 into segments with this many data bytes, and compute their checksums.
    Segments(NonZero<u16>),
}

/// Takes the frames that the stack sends.
pub trait Link {
    /// Whether it can take a frame of any size.
    fn has_room(&mut self) -> bool;

    /// Takes a frame of `length` bytes, all of which `write` fills in. Called only if there is room.
    fn send(&mut self, length: usize, offload: Offload, write: impl FnOnce(&mut [u8]));
}
