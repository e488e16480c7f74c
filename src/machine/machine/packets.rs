//! Network packets in batches of limited size: each is an Ethernet frame after its virtio-net header.

/// Bytes of the header before each frame (`struct virtio_net_hdr_v1`, virtio 1.2, 5.1.6). All zero if no offload was
/// negotiated.
pub const HEADER: usize = 12;

/// The offloads that the guest accepts on received packets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Offloads {
    /// It accepts packets whose checksum is not filled in.
    pub guest_csum: bool,
    /// It accepts TCP over IPv4 segments that are longer than the MTU.
    pub guest_tso4: bool,
}

/// Packets in order, in one buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Packets {
    bytes: Vec<u8>,
    /// Where each packet ends in `bytes`; ascending.
    ends: Vec<u32>,
}

impl Packets {
    /// The most packets of one batch: as many as a queue of the card has entries.
    pub const MAX_COUNT: usize = 256;
    /// The most bytes of one batch, headers included.
    pub const MAX_BYTES: usize = 256 << 10;
    /// The longest packet in bytes, header included: 64 KiB to be segmented, and the Ethernet header.
    pub const MAX_PACKET: usize = HEADER + 14 + (64 << 10);
    /// The shortest: header and Ethernet header.
    pub const MIN_PACKET: usize = HEADER + 14;

    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch with memory for `count` packets of `bytes` in all.
    pub fn with_capacity(count: usize, bytes: usize) -> Self {
        Packets { bytes: Vec::with_capacity(bytes), ends: Vec::with_capacity(count) }
    }

    /// Whether `length`, header included, is valid for a packet, and the packet still fits.
    pub fn has_room(&self, length: usize) -> bool {
        (Self::MIN_PACKET..=Self::MAX_PACKET).contains(&length)
            && self.ends.len() < Self::MAX_COUNT
            && self.bytes.len() + length <= Self::MAX_BYTES
    }

    /// Adds a packet, header included. Returns false, and adds nothing, if it [does not fit](Self::has_room).
    pub fn push(&mut self, packet: &[u8]) -> bool {
        let fits = self.has_room(packet.len());
        if fits {
            self.bytes.extend_from_slice(packet);
            self.ends.push(self.bytes.len() as u32);
        }
        fits
    }

    /// Adds a packet, given as header and frame. Returns false, and adds nothing, if it [does not fit](Self::has_room).
    pub fn push_frame(&mut self, header: &[u8; HEADER], frame: &[u8]) -> bool {
        let fits = self.has_room(HEADER + frame.len());
        if fits {
            self.bytes.extend_from_slice(header);
            self.bytes.extend_from_slice(frame);
            self.ends.push(self.bytes.len() as u32);
        }
        fits
    }

    /// Adds the packet, header included, that `write` appends to the buffer. Returns false, and adds nothing, if
    /// `write` fails or the packet [does not fit](Self::has_room).
    pub fn push_with(&mut self, write: impl FnOnce(&mut Vec<u8>) -> bool) -> bool {
        let start = self.bytes.len();
        let written = write(&mut self.bytes);
        let end = self.bytes.len();
        let fits = written
            && (Self::MIN_PACKET..=Self::MAX_PACKET).contains(&(end - start))
            && self.ends.len() < Self::MAX_COUNT
            && end <= Self::MAX_BYTES;
        if fits {
            self.ends.push(end as u32);
        } else {
            self.bytes.truncate(start);
        }
        fits
    }

    /// The number of packets.
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// Whether there are no packets.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// All packets one after the other, headers included.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Each packet, header included.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        let mut start = 0;
        self.ends.iter().map(move |&end| {
            let packet = &self.bytes[start..end as usize];
            start = end as usize;
            packet
        })
    }

    /// The packet at `index`, header included.
    pub fn get(&self, index: usize) -> Option<&[u8]> {
        let end = *self.ends.get(index)? as usize;
        let start = if index == 0 { 0 } else { self.ends[index - 1] as usize };
        Some(&self.bytes[start..end])
    }

    /// Removes all packets, and keeps the allocation.
    pub fn clear(&mut self) {
        self.bytes.clear();
        self.ends.clear();
    }
}
