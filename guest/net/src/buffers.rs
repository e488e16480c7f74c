//! The buffers of the network card's queues, for received and sent frames. They are allocated once. Each frame follows
//! its virtio header.

use crate::nic::Offloads;
use alloc::vec::Vec;
use core::net::IpAddr;
use core::num::NonZero;
use core::ptr::NonNull;
use lockstep_virtio::net_header;

/// Descriptors of each queue.
pub(crate) const QUEUE_SIZE: u16 = 256;
/// Bytes of an Ethernet header.
pub(crate) const ETHERNET: usize = 14;
/// The longest IP packet on most links, in bytes (MTU).
pub(crate) const USUAL_MTU: usize = 1500;
/// The longest frame if another device segments it: an IPv4 packet and the Ethernet header.
pub(crate) const LARGE_FRAME_MAX: usize = ETHERNET + 65_535;
/// Size of a buffer for a frame that needs no segmentation.
const BUFFER_BYTES: usize = 2048;
/// Size of a buffer for a large frame: whole cache lines.
const LARGE_BUFFER_BYTES: usize = 65_600;
const _: () = assert!(net_header::BYTES + ETHERNET + USUAL_MTU <= BUFFER_BYTES);
const _: () = assert!(net_header::BYTES + LARGE_FRAME_MAX <= LARGE_BUFFER_BYTES);
/// Number of buffers to receive frames if these may be large: 8 MiB.
const LARGE_RECEIVED: u16 = 128;
/// Number of large buffers to send frames: 2 MiB.
const LARGE_SENT: u16 = 32;

/// One of the card's queues.
pub(crate) type Queue = lockstep_virtio::Queue<{ QUEUE_SIZE as usize }>;

/// Buffers of one size, contiguous in memory. The device uses them, so they are never freed.
struct Buffers {
    memory: NonNull<u8>,
    /// Number of the first one in its queue.
    first: u16,
    count: u16,
    /// Size of each.
    bytes: usize,
}

impl Buffers {
    fn new(first: u16, count: u16, bytes: usize) -> Self {
        let memory: &'static mut [u8] = alloc::vec![0; usize::from(count) * bytes].leak();
        Buffers { memory: NonNull::from(memory).cast(), first, count, bytes }
    }

    fn numbers(&self) -> core::ops::Range<u16> {
        self.first..self.first + self.count
    }

    fn address(&self, buffer: u16) -> u64 {
        self.memory.as_ptr() as u64 + u64::from(buffer - self.first) * self.bytes as u64
    }

    /// # Safety
    /// The driver owns this buffer, and there is no other reference to it.
    #[expect(clippy::mut_from_ref, reason = "each buffer is borrowed by itself; see the safety section")]
    unsafe fn get(&self, buffer: u16) -> &mut [u8] {
        assert!(self.numbers().contains(&buffer));
        let offset = usize::from(buffer - self.first) * self.bytes;
        // SAFETY: within the allocation. The caller guarantees the rest.
        unsafe { core::slice::from_raw_parts_mut(self.memory.as_ptr().add(offset), self.bytes) }
    }
}

/// The receive queue with its buffers.
pub(crate) struct Receiver {
    pub(crate) queue: Queue,
    buffers: Buffers,
    /// Set when a frame with a TCP connection request arrives. The reader resets it.
    pub(crate) connecting: bool,
    /// Whether such frames are dropped.
    pub(crate) drops_connections: bool,
    /// Address and port of the senders of the frames since the last reset, in order.
    pub(crate) senders: Vec<(IpAddr, u16)>,
}

impl Receiver {
    /// Offers all buffers to the card.
    pub(crate) fn new(queue: Queue, offloads: Offloads) -> Self {
        let (count, bytes) =
            if offloads.large_in { (LARGE_RECEIVED, LARGE_BUFFER_BYTES) } else { (QUEUE_SIZE, BUFFER_BYTES) };
        let buffers = Buffers::new(0, count, bytes);
        let mut receiver =
            Receiver { queue, buffers, connecting: false, drops_connections: false, senders: Vec::new() };
        receiver.buffers.numbers().for_each(|buffer| receiver.offer(buffer));
        receiver
    }

    fn offer(&mut self, buffer: u16) {
        let (address, bytes) = (self.buffers.address(buffer), self.buffers.bytes as u32);
        // SAFETY: called once for each buffer at the start, and then only for buffers that were taken back.
        unsafe { self.queue.offer(buffer, address, bytes, true) };
    }

    pub(crate) fn has_frame(&self) -> bool {
        self.queue.has_used()
    }

    /// Passes the next frame to `use_frame`, with a flag whether its checksum is known to be correct. Then returns the
    /// buffer to the card. The frame is empty if the card has reported an invalid one.
    pub(crate) fn next<R>(&mut self, use_frame: impl FnOnce(&[u8], bool) -> R) -> R {
        let known = |buffer| self.buffers.numbers().contains(&buffer);
        let Some(taken) = self.queue.take().filter(|taken| known(taken.buffer)) else { return use_frame(&[], true) };
        // SAFETY: taken just now, and offered again only below.
        let bytes = unsafe { self.buffers.get(taken.buffer) };
        let result = match bytes[..self.buffers.bytes.min(taken.length as usize)].split_first_chunk() {
            Some((header, frame)) => use_frame(frame, net_header::vouched_for(header)),
            None => use_frame(&[], true),
        };
        self.offer(taken.buffer);
        result
    }
}

/// The transmit queue with its buffers.
pub(crate) struct Transmitter {
    pub(crate) queue: Queue,
    small: Buffers,
    large: Buffers,
    free_small: Vec<u16>,
    free_large: Vec<u16>,
    delegates: bool,
    /// Set when a frame could not be sent because there was no buffer.
    pub(crate) starved: bool,
}

impl Transmitter {
    pub(crate) fn new(queue: Queue, offloads: Offloads) -> Self {
        let large = if offloads.large_out { LARGE_SENT } else { 0 };
        let small = Buffers::new(0, QUEUE_SIZE - large, BUFFER_BYTES);
        let large = Buffers::new(small.count, large, LARGE_BUFFER_BYTES);
        Transmitter {
            queue,
            free_small: small.numbers().collect(),
            free_large: large.numbers().collect(),
            small,
            large,
            delegates: offloads.checksum_out,
            starved: false,
        }
    }

    /// Whether there is a free buffer for a frame of any size.
    pub(crate) fn ready(&mut self) -> bool {
        if !self.has_free() {
            while let Some(taken) = self.queue.take() {
                let free = if taken.buffer < self.small.count { &mut self.free_small } else { &mut self.free_large };
                free.push(taken.buffer);
            }
        }
        self.starved = !self.has_free();
        !self.starved
    }

    fn has_free(&self) -> bool {
        !self.free_small.is_empty() && (self.large.count == 0 || !self.free_large.is_empty())
    }

    /// Sends a frame of `length` bytes, which `write` fills in. `complete`: it has its checksums. `segment`: the card
    /// splits it into TCP segments with this many data bytes. Call it only if [`ready`](Self::ready) returns true.
    pub(crate) fn send<R>(
        &mut self,
        length: usize,
        (complete, segment): (bool, Option<NonZero<u16>>),
        write: impl FnOnce(&mut [u8]) -> R,
    ) -> R {
        let total = net_header::BYTES + length;
        let (buffers, free) = if total <= BUFFER_BYTES {
            (&self.small, &mut self.free_small)
        } else {
            (&self.large, &mut self.free_large)
        };
        let buffer = free.pop().expect("asked before whether there is one");
        // SAFETY: the device does not use free buffers.
        let bytes = unsafe { buffers.get(buffer) };
        let (header, frame) = bytes[..total].split_first_chunk_mut().expect("longer than a header");
        let result = write(frame);
        if self.delegates && !complete {
            net_header::delegate(header, frame, segment);
        } else {
            *header = [0; net_header::BYTES];
        }
        // SAFETY: the buffer was free, and becomes free again only when the device returns it.
        unsafe { self.queue.offer(buffer, buffers.address(buffer), total as u32, false) };
        result
    }
}
