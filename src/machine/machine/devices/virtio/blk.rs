//! The disk: virtio-blk (virtio 1.2, section 5.2) with one request queue.
//!
//! The device does not read or write the image itself:
//!
//! ```text
//!   notification, sync, wait, hlt           the host                  an event
//!   chain ──► request, numbered ──► Outputs ──► image ──► Inputs ──► bytes, status, used ring, interrupt
//!      └───► refused, or the disk's name: answered at once ─────────────────────┘
//! ```
//!
//! A request is *in flight* from the time when the machine hands it out until the event that completes it. Meanwhile
//! its data is not in guest memory. Data to write is copied when the request is taken. Data that was read comes in with
//! the completing event, so it is the same on every replay (the paper's bounce buffers, section 3.4). So the host may
//! carry out requests at any time and in any order.
//!
//! A write may complete [early](crate::machine::blocks::Completion::early). The device then keeps its data until the
//! ordinary completion, so every state of the machine has what its disk may still lack.

use std::collections::BTreeMap;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use virtio_bindings::bindings::virtio_blk::{
    VIRTIO_BLK_F_BLK_SIZE, VIRTIO_BLK_F_DISCARD, VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_RO, VIRTIO_BLK_F_SEG_MAX,
    VIRTIO_BLK_F_SIZE_MAX, VIRTIO_BLK_F_WRITE_ZEROES, VIRTIO_BLK_S_IOERR, VIRTIO_BLK_S_OK,
};
use virtio_bindings::bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::bindings::virtio_ring::{VIRTIO_RING_F_EVENT_IDX, VIRTIO_RING_F_INDIRECT_DESC};
use vm_memory::{Bytes, GuestAddress};

use super::Device;
use super::buffers::{self, Buffer};
use super::misuse::{Misuse, StateError};
use super::mmio::{Identity, Notification, Transport, TransportState};
use super::reach::Reach;
use super::ring::{Direction, MAX_SIZE};
use crate::machine::blocks::{
    Completions, MAX_BYTES, MAX_COUNT, MAX_REQUEST, Operation, Outcome, Request, Requests, SECTOR,
};
use crate::machine::memory::Memory;
use crate::machine::snapshot::DiskConfig;
use early::EarlyWrites;
use request::{Kind, Parts, Verdict};

mod early;
mod request;

/// Kind of device: a disk.
const DEVICE_ID: u32 = 2;
/// The request queue.
const QUEUE: usize = 0;

const VERSION_1: u64 = 1 << VIRTIO_F_VERSION_1;
const READ_ONLY: u64 = 1 << VIRTIO_BLK_F_RO;
const FLUSH: u64 = 1 << VIRTIO_BLK_F_FLUSH;
const DISCARD: u64 = 1 << VIRTIO_BLK_F_DISCARD;
const WRITE_ZEROES: u64 = 1 << VIRTIO_BLK_F_WRITE_ZEROES;

/// The most segments of a request, and the most bytes per segment. Drivers keep only to these two limits, so their
/// product must not exceed [`MAX_REQUEST`]. One long segment costs a driver with contiguous buffers the least. The
/// device itself accepts any split into descriptors.
const MAX_SEGMENTS: u32 = 1;
const MAX_SEGMENT: u32 = MAX_REQUEST as u32 / MAX_SEGMENTS;
/// The most sectors of one discard: 1 GiB.
const MAX_DISCARD_SECTORS: u32 = 1 << 21;
/// The most sectors of one write of zeros: 16 MiB. An image without support for holes must write them out.
const MAX_ZEROES_SECTORS: u32 = 1 << 15;
/// The recommended alignment of a discard, in sectors: 4 KiB, the block size of most file systems.
const DISCARD_ALIGNMENT: u32 = 8;

/// Version of [`BlkState`].
const STATE_VERSION: u32 = 2;
/// The version of a state without early writes, so that release 0.4 can read it and has the same digests.
const PLAIN_STATE_VERSION: u32 = 1;

const OK: u8 = VIRTIO_BLK_S_OK as u8;
const IO_ERROR: u8 = VIRTIO_BLK_S_IOERR as u8;

/// The disk.
pub struct Blk {
    config: DiskConfig,
    transport: Transport<1>,
    /// Number of the next request. A reset does not change it, so each number belongs to one request only.
    next_id: u64,
    /// Requests that the host has not completed yet, by number. Each chain is in here at most once, so there are never
    /// more than the queue has entries. Empty unless the queue is ready.
    in_flight: BTreeMap<u64, InFlight>,
    /// Which chains are in flight: one bit per head.
    heads: Heads,
    early: EarlyWrites,
    /// See [`take_has_forgotten`](Self::take_has_forgotten).
    has_forgotten: bool,
    counters: Counters,
    /// The buffers of the current chain; a field only to reuse the allocation.
    buffers: Vec<Buffer>,
}

/// A request in flight.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
struct InFlight {
    /// The first descriptor of its chain.
    head: u16,
    kind: Kind,
    /// Guest-physical address of the status byte.
    status: u64,
}

/// The disk's state, for digests and snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlkState {
    version: u32,
    config: DiskConfig,
    transport: TransportState<1>,
    next_id: u64,
    in_flight: BTreeMap<u64, InFlight>,
    counters: Counters,
    early: EarlyWrites,
}

impl Encode for BlkState {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let BlkState { version, config, transport, next_id, in_flight, counters, early } = self;
        (version, config, transport, next_id, in_flight, counters).encode(encoder)?;
        if *version == STATE_VERSION { early.encode(encoder) } else { Ok(()) }
    }
}

impl<Context> Decode<Context> for BlkState {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let (version, config, transport, next_id, in_flight, counters) = Decode::decode(decoder)?;
        let early = if version == STATE_VERSION { Decode::decode(decoder)? } else { EarlyWrites::default() };
        Ok(BlkState { version, config, transport, next_id, in_flight, counters, early })
    }
}
bincode::impl_borrow_decode!(BlkState);

/// What the disk has done since power-on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Counters {
    /// Requests that succeeded.
    pub done: u64,
    /// Requests that ended with an I/O error of the host.
    pub failed: u64,
    /// Requests that the device refused: out of range, with a wrong length, or of an unknown type.
    pub refused: u64,
    /// Completions that arrived after the driver had reset the device.
    pub forgotten: u64,
}

/// A set of chains, by their heads.
#[derive(Clone, Copy, Debug, Default)]
struct Heads([u64; MAX_SIZE as usize / 64]);

impl Heads {
    fn has(&self, head: u16) -> bool {
        self.0.get(usize::from(head / 64)).is_some_and(|word| word >> (head % 64) & 1 == 1)
    }

    /// Adds `head`. False if it was there, or is not valid.
    fn insert(&mut self, head: u16) -> bool {
        let new = head < MAX_SIZE && !self.has(head);
        if new {
            self.0[usize::from(head / 64)] |= 1 << (head % 64);
        }
        new
    }

    fn remove(&mut self, head: u16) {
        if let Some(word) = self.0.get_mut(usize::from(head / 64)) {
            *word &= !(1 << (head % 64));
        }
    }
}

/// The result of [`Blk::take_chains`].
#[derive(Default)]
struct Taken {
    /// Requests were answered at once.
    answered: bool,
    /// The driver wants an interrupt for them.
    interrupt: bool,
}

impl BlkState {
    /// The configuration of the disk.
    pub fn config(&self) -> DiskConfig {
        self.config
    }

    /// The numbers of the writes that have completed early.
    pub(crate) fn early_writes(&self) -> Vec<u64> {
        self.early.ids().collect()
    }
}

impl Blk {
    /// A disk after power-on.
    pub fn new(config: DiskConfig) -> Self {
        Blk {
            config,
            transport: Transport::new(identity(&config)),
            next_id: 0,
            in_flight: BTreeMap::new(),
            heads: Heads::default(),
            early: EarlyWrites::default(),
            has_forgotten: false,
            counters: Counters::default(),
            buffers: Vec::with_capacity(MAX_SIZE.into()),
        }
    }

    /// The same disk for a driver whose buffers are scattered pages: a request may have a segment for each.
    pub(crate) fn with_paged_buffers(mut self) -> Self {
        const PAGE: u32 = 4096;
        let limits = [PAGE, MAX_REQUEST as u32 / PAGE].map(u32::to_le_bytes);
        self.transport.config_mut()[8..16].copy_from_slice(limits.as_flattened());
        self
    }

    /// The disk in `state`. The host must carry out its requests in flight again: see [`in_flight`](Self::in_flight).
    pub fn from_state(state: &BlkState) -> Result<Self, StateError> {
        if !(PLAIN_STATE_VERSION..=STATE_VERSION).contains(&state.version) {
            return Err(StateError::Version(state.version));
        }
        let transport = Transport::from_state(identity(&state.config), &state.transport)?;
        let mut heads = Heads::default();
        for (&id, request) in &state.in_flight {
            let possible = id < state.next_id
                && transport.ring(QUEUE).ready()
                && heads.insert(request.head)
                && request.kind.is_valid(state.config.sectors);
            if !possible {
                return Err(StateError::InFlight(id));
            }
        }
        let is_free = |id| id < state.next_id && !state.in_flight.contains_key(&id);
        state.early.check(state.config.sectors, is_free).map_err(StateError::InFlight)?;
        Ok(Blk {
            transport,
            early: state.early.clone(),
            next_id: state.next_id,
            in_flight: state.in_flight.clone(),
            heads,
            counters: state.counters,
            ..Blk::new(state.config)
        })
    }

    /// The state.
    pub fn state(&self) -> BlkState {
        BlkState {
            version: if self.early.is_empty() { PLAIN_STATE_VERSION } else { STATE_VERSION },
            config: self.config,
            transport: self.transport.state(),
            next_id: self.next_id,
            in_flight: self.in_flight.clone(),
            counters: self.counters,
            early: self.early.clone(),
        }
    }

    /// Resets the disk to its state after power-on, except for the request numbers and the early writes: the host may
    /// still complete earlier requests.
    pub fn power_on_again(&mut self) {
        let (early, has_forgotten) = (std::mem::take(&mut self.early), !self.in_flight.is_empty());
        *self = Blk { next_id: self.next_id, early, has_forgotten, ..Blk::new(self.config) };
    }

    /// Whether a reset has dropped requests in flight since the last call. The device could not keep their data, so they
    /// must not complete early.
    pub fn take_has_forgotten(&mut self) -> bool {
        std::mem::take(&mut self.has_forgotten)
    }

    /// Moves the guest's requests into `requests`, which must be empty, as far as they fit. Call this again until it
    /// stays empty. True: some were answered at once.
    pub fn take_requests(&mut self, memory: &Memory, requests: &mut Requests) -> bool {
        if !self.transport.live() {
            return false;
        }
        match self.take_chains(&Reach::new(memory), requests) {
            Ok(taken) => {
                if taken.interrupt {
                    self.transport.interrupt();
                }
                taken.answered
            }
            Err(misuse) => {
                self.transport.fail(misuse);
                false
            }
        }
    }

    /// Completes requests. Completions for requests that are not in flight (any more) are ignored.
    pub fn complete_requests(&mut self, memory: &Memory, completions: Completions) {
        let memory = &Reach::new(memory);
        let mut given_back = false;
        for completion in completions {
            let id = completion.early_id().unwrap_or(completion.id);
            if self.early.remove(completion.id) {
                continue;
            }
            let Some(request) = self.in_flight.remove(&id) else {
                self.counters.forgotten += 1;
                continue;
            };
            if completion.early_id().is_some()
                && let Ok(Operation::Write { sector, data }) = request.kind.operation(memory)
            {
                self.early.insert(id, sector, data);
            }
            self.heads.remove(request.head);
            if !self.transport.live() {
                self.counters.forgotten += 1;
            } else if let Err(misuse) = self.finish(memory, &request, &completion.outcome) {
                self.transport.fail(misuse);
            } else {
                given_back = true;
            }
        }
        if given_back && self.transport.live() {
            match self.transport.ring_mut(QUEUE).interrupt_wanted(memory) {
                Ok(false) => {}
                Ok(true) => self.transport.interrupt(),
                Err(misuse) => self.transport.fail(misuse),
            }
        }
    }

    /// The requests in flight, in the order in which they were made. A host that continues a machine from a state must
    /// carry them out (again). The data to write is read from guest memory again: the driver does not change it before
    /// the request completes. Writes that have completed early are among them.
    pub fn in_flight(&self, memory: &Memory) -> Requests {
        let memory = &Reach::new(memory);
        // A device never takes a request whose buffers are not in memory, so this drops only requests of an invalid
        // state.
        let again =
            |(&id, request): (&u64, &InFlight)| Some(Request { id, operation: request.kind.operation(memory).ok()? });
        let mut requests: Requests = self.in_flight.iter().filter_map(again).chain(self.early.requests()).collect();
        requests.sort_by_key(|request| request.id);
        requests
    }

    /// Why the disk needs a reset, if it does.
    pub fn misuse(&self) -> Option<Misuse> {
        self.transport.misuse()
    }

    /// What the disk has done.
    pub fn counters(&self) -> Counters {
        self.counters
    }

    fn take_chains(&mut self, memory: &Reach, requests: &mut Requests) -> Result<Taken, Misuse> {
        let features = self.transport.negotiated();
        let ring = self.transport.ring_mut(QUEUE);
        let (mut taken, mut bytes) = (None, 0);
        // Limited, because the guest can lay out its rings so that returning a chain makes another one available.
        for _ in 0..MAX_SIZE {
            if requests.len() >= MAX_COUNT || bytes >= MAX_BYTES {
                break;
            }
            let Some(chain) = ring.pop(memory, Direction::Both, &mut self.buffers)? else { break };
            let taken = taken.get_or_insert_with(Taken::default);
            if self.heads.has(chain.head) {
                return Err(Misuse::InFlight);
            }
            let mut parts = Parts::of(memory, &self.buffers, chain.readable)?;
            let (status, written) = match parts.judge(memory, self.config.sectors, self.config.read_only, features)? {
                Verdict::Carry(kind) => {
                    self.heads.insert(chain.head);
                    let (id, operation) = (self.next_id, kind.operation(memory)?);
                    if let Operation::Write { data, .. } = &operation {
                        bytes += data.len();
                    }
                    self.next_id += 1;
                    self.in_flight.insert(id, InFlight { head: chain.head, kind, status: parts.status });
                    requests.push(Request { id, operation });
                    continue;
                }
                Verdict::Name => {
                    buffers::scatter(memory, &parts.into, &[&self.config.serial])?;
                    (OK, self.config.serial.len())
                }
                Verdict::Refuse(status) => {
                    self.counters.refused += 1;
                    (status, 0)
                }
            };
            let whole = written == buffers::length(&parts.into);
            memory.write_obj(status, GuestAddress(parts.status)).map_err(|_| Misuse::Buffer)?;
            ring.complete(memory, chain.head, written + usize::from(whole))?;
            taken.answered = true;
        }
        let Some(mut taken) = taken else { return Ok(Taken::default()) };
        ring.ask_for_notification(memory)?;
        taken.interrupt = taken.answered && ring.interrupt_wanted(memory)?;
        Ok(taken)
    }

    /// Returns a chain to the driver with the result of its request.
    fn finish(&mut self, memory: &Reach, request: &InFlight, outcome: &Outcome) -> Result<(), Misuse> {
        let room = if let Kind::Read { into, .. } = &request.kind { buffers::length(into) } else { 0 };
        let (status, written) = match (&request.kind, outcome) {
            (Kind::Read { into, .. }, Outcome::Read(bytes)) if bytes.len() == room => {
                buffers::scatter(memory, into, &[bytes])?;
                (OK, room)
            }
            (Kind::Write { .. } | Kind::Flush | Kind::Discard { .. } | Kind::WriteZeroes { .. }, Outcome::Done) => {
                (OK, 0)
            }
            // An I/O error, or an outcome that does not fit this request.
            (_, Outcome::Failed | Outcome::Done | Outcome::Read(_))
            | (_, Outcome::ReadElsewhere { .. } | Outcome::ReadByReference(_)) => (IO_ERROR, 0),
        };
        match status {
            OK => self.counters.done += 1,
            _ => self.counters.failed += 1,
        }
        memory.write_obj(status, GuestAddress(request.status)).map_err(|_| Misuse::Buffer)?;
        // The length in the used ring counts the written bytes from the first on, without gaps (virtio 1.2, 2.7.8.2).
        // So the status byte behind the data counts only if all of the data was written.
        let whole = written == room;
        self.transport.ring_mut(QUEUE).complete(memory, request.head, written + usize::from(whole))
    }
}

impl Device for Blk {
    fn read(&mut self, offset: u64, data: &mut [u8]) {
        self.transport.read(offset, data);
    }

    fn write(&mut self, offset: u64, data: &[u8], memory: &Memory) -> bool {
        let memory = &Reach::new(memory);
        let notified = match self.transport.write(offset, data, memory) {
            None => false,
            Some(Notification::Queue(_)) => true,
            Some(Notification::DriverReady) => {
                if let Err(misuse) = self.transport.ring_mut(QUEUE).ask_for_notification(memory) {
                    self.transport.fail(misuse);
                }
                false
            }
        };
        if !self.transport.ring(QUEUE).ready() {
            // The chains and their buffers belong to the driver again.
            self.has_forgotten |= !self.in_flight.is_empty();
            self.in_flight.clear();
            self.heads = Heads::default();
        }
        notified
    }

    fn take_edge(&mut self) -> bool {
        self.transport.take_edge()
    }
}

fn identity(config: &DiskConfig) -> Identity {
    let mut features = VERSION_1
        | 1 << VIRTIO_RING_F_EVENT_IDX
        | 1 << VIRTIO_RING_F_INDIRECT_DESC
        | 1 << VIRTIO_BLK_F_SIZE_MAX
        | 1 << VIRTIO_BLK_F_SEG_MAX
        | 1 << VIRTIO_BLK_F_BLK_SIZE
        | FLUSH;
    features |= if config.read_only { READ_ONLY } else { DISCARD | WRITE_ZEROES };
    // struct virtio_blk_config (5.2.4). There is no geometry, no topology, one queue.
    let mut bytes = config.sectors.to_le_bytes().to_vec();
    bytes.extend(MAX_SEGMENT.to_le_bytes());
    bytes.extend(MAX_SEGMENTS.to_le_bytes());
    bytes.extend([0; 4]);
    bytes.extend((SECTOR as u32).to_le_bytes());
    // topology, writeback, an unused byte, num_queues
    bytes.extend([0; 12]);
    let one_segment = 1u32;
    for limit in [MAX_DISCARD_SECTORS, one_segment, DISCARD_ALIGNMENT, MAX_ZEROES_SECTORS, one_segment] {
        bytes.extend(limit.to_le_bytes());
    }
    // write_zeroes_may_unmap and three unused bytes
    bytes.extend([1, 0, 0, 0]);
    // Without FLUSH, a driver may assume that every completed write is on stable storage (5.2.6.2), which is not true
    // here.
    let needs: &[(u64, u64)] = if config.read_only { &[] } else { &[(VERSION_1, FLUSH)] };
    Identity { device_id: DEVICE_ID, features, needs, config: bytes }
}
