//! Device models without a clock, sockets or threads.
//!
//! Input from the host comes as events. What a device must ask the host goes through [`Inputs`]. A notification is
//! processed at the exit that brings it.

pub mod images;
pub mod pic;
pub mod pit;
pub mod pv;
pub mod streams;
pub mod uart;
pub mod virtio;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use lockstep_abi::virtio::{DISK_SLOT, FIRST_IRQ, MMIO_STRIDE, NET_SLOT};
use lockstep_abi::{irq, port};
use xxhash_rust::xxh3::xxh3_64;

use crate::machine::blocks::{Completions, Requests};
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{ConsoleInput, Halt, Inputs, Question};
use crate::machine::memory::Memory;
use crate::machine::packets::{Offloads, Packets};
use crate::machine::preemption::PreemptionState;
use crate::machine::revision::Revision;
use crate::machine::snapshot::{DiskConfig, NicConfig};

/// All devices of the machine, and the address decoding in front of them.
pub struct Devices {
    /// Interrupt controller.
    pub pic: pic::Pic,
    /// Timer.
    pub pit: pit::Pit,
    /// Console.
    pub uart: uart::Uart,
    /// Paravirtual register page.
    pub pv: pv::Pv,
    /// Network card, if the machine has one.
    pub nic: Option<virtio::net::Nic>,
    /// Disk, if the machine has one.
    pub blk: Option<virtio::blk::Blk>,
    /// What the guest wrote to the debug-exit port.
    pub exit_code: Option<u8>,
    pub(super) preemption: PreemptionState,
    pub(super) streams: streams::Streams,
    pub(super) images: images::Attachments,
}

/// Version of [`DevicesState`]; included in digests.
const STATE_VERSION: u32 = 8;
/// The version of a state without attached images, so that release 0.8 can read it.
const V5_STATE_VERSION: u32 = 7;
/// The version of a state without anything for preemptions and without streams, so that the previous release can read it.
const V4_STATE_VERSION: u32 = 6;
/// The version that [`Revision::V3`] wrote. Of the paravirtual page, it has only the safepoint page and the wall clock.
const V3_STATE_VERSION: u32 = 4;
/// The version that stands for the state of a stock machine.
const STOCK_STATE_VERSION: u32 = 256;

/// The state of all devices, for digests and snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DevicesState {
    version: u32,
    pic: pic::Pic,
    pit: pit::Pit,
    uart: uart::UartState,
    pv: pv::Pv,
    nic: Option<virtio::net::NicState>,
    blk: Option<virtio::blk::BlkState>,
    exit_code: Option<u8>,
    preemption: PreemptionState,
    streams: streams::Streams,
    images: images::Attachments,
    /// With [`STOCK_STATE_VERSION`], this is all of it.
    stock: Vec<u8>,
}

impl DevicesState {
    pub(super) fn with_stock_machine(stock: Vec<u8>) -> Self {
        DevicesState { version: STOCK_STATE_VERSION, stock, ..Devices::new(0, None, None).state() }
    }

    /// The numbers of the disk's writes in flight that have [completed early](super::blocks::Completion::early).
    pub fn early_writes(&self) -> Vec<u64> {
        self.blk.as_ref().map(virtio::blk::BlkState::early_writes).unwrap_or_default()
    }

    /// The images that are attached.
    pub fn attachments(&self) -> &images::Attachments {
        &self.images
    }

    pub(crate) fn of_stock_machine(&self) -> Option<&[u8]> {
        (self.version == STOCK_STATE_VERSION).then_some(&self.stock)
    }
}

impl Encode for DevicesState {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let DevicesState { version, pic, pit, uart, pv, nic, blk, exit_code, preemption, streams, images, stock } =
            self;
        if *version == STOCK_STATE_VERSION {
            return (version, stock).encode(encoder);
        }
        let version = match *version {
            STATE_VERSION if images.is_empty() && (*preemption, *streams) == Default::default() => V4_STATE_VERSION,
            STATE_VERSION if images.is_empty() => V5_STATE_VERSION,
            version => version,
        };
        (version, pic, pit, uart, pv, nic, blk, exit_code).encode(encoder)?;
        match version {
            STATE_VERSION => (preemption, streams, images).encode(encoder),
            V5_STATE_VERSION => (preemption, streams).encode(encoder),
            _ => Ok(()),
        }
    }
}

/// Decodes a state of a released version as one of the current version.
impl<Context> Decode<Context> for DevicesState {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let version = Decode::decode(decoder)?;
        if version == STOCK_STATE_VERSION {
            return Decode::decode(decoder).map(Self::with_stock_machine);
        }
        let (pic, pit, uart) = Decode::decode(decoder)?;
        let pv = if version == V3_STATE_VERSION {
            let (safepoint_page, wall_offset_ns) = Decode::decode(decoder)?;
            let mut pv = pv::Pv::new(wall_offset_ns);
            pv.safepoint_page = safepoint_page;
            pv
        } else {
            Decode::decode(decoder)?
        };
        let (nic, blk, exit_code) = Decode::decode(decoder)?;
        let has_streams = matches!(version, V5_STATE_VERSION | STATE_VERSION);
        let (preemption, streams) = if has_streams { Decode::decode(decoder)? } else { Default::default() };
        let images = if version == STATE_VERSION { Decode::decode(decoder)? } else { Default::default() };
        let is_released = matches!(version, V3_STATE_VERSION | V4_STATE_VERSION | V5_STATE_VERSION);
        let (version, stock) = (if is_released { STATE_VERSION } else { version }, Vec::new());
        Ok(DevicesState { version, pic, pit, uart, pv, nic, blk, exit_code, preemption, streams, images, stock })
    }
}
bincode::impl_borrow_decode!(DevicesState);

/// The state of the devices is not valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeviceStateError {
    /// Written by another version.
    #[error("the state of the devices has version {0}, not {STATE_VERSION}")]
    Version(u32),
    /// The interrupt controller.
    #[error("invalid state of the interrupt controller")]
    Pic,
    /// The timer.
    #[error("invalid state of the timer")]
    Pit,
    /// The serial port.
    #[error("invalid state of the serial port: too many buffered bytes")]
    Uart,
    /// The slots of attached images.
    #[error("invalid addresses or slots of attached images")]
    Images,
    /// The state has a device that the machine does not have, or the other way round.
    #[error("the state is that of a machine with another {0}")]
    OtherMachine(&'static str),
    /// A virtio device.
    #[error("the {device}")]
    Virtio {
        /// Which.
        device: &'static str,
        /// What is wrong with its state.
        #[source]
        source: virtio::misuse::StateError,
    },
    /// The guest has ended.
    #[error("the state is that of a guest that has ended")]
    Ended,
}

/// The device that a port belongs to.
enum Port {
    Pic { slave: bool, offset: u16 },
    Pit(u16),
    Uart(u8),
    DebugExit,
    Unclaimed,
}

fn decode(at: u16) -> Port {
    match at {
        port::PIC_MASTER | 0x21 => Port::Pic { slave: false, offset: at & 1 },
        port::PIC_SLAVE | 0xa1 => Port::Pic { slave: true, offset: at & 1 },
        port::PIT..=0x43 => Port::Pit(at & 3),
        port::COM1..=0x3ff => Port::Uart((at & 7) as u8),
        port::DEBUG_EXIT..=0xf7 => Port::DebugExit,
        _ => Port::Unclaimed,
    }
}

impl Devices {
    /// Devices after power-on, for a machine that booted at `boot_time_ns` since 1970 UTC and has the network card
    /// `net` and the disk `disk`.
    pub fn new(boot_time_ns: u64, net: Option<NicConfig>, disk: Option<DiskConfig>) -> Self {
        Devices {
            pic: pic::Pic::default(),
            pit: pit::Pit::default(),
            uart: uart::Uart::default(),
            pv: pv::Pv::new(boot_time_ns),
            nic: net.map(virtio::net::Nic::new),
            blk: disk.map(virtio::blk::Blk::new),
            exit_code: None,
            preemption: PreemptionState::default(),
            streams: streams::Streams::default(),
            images: images::Attachments::default(),
        }
    }

    /// The devices in `state`, of a machine with this network card and disk.
    pub fn from_state(
        state: &DevicesState,
        net: Option<NicConfig>,
        disk: Option<DiskConfig>,
    ) -> Result<Self, DeviceStateError> {
        if state.version != STATE_VERSION {
            return Err(DeviceStateError::Version(state.version));
        }
        if !state.pic.is_valid() {
            return Err(DeviceStateError::Pic);
        }
        if !state.pit.is_valid() {
            return Err(DeviceStateError::Pit);
        }
        if state.exit_code.is_some() {
            return Err(DeviceStateError::Ended);
        }
        let nic = match (&state.nic, net) {
            (None, None) => None,
            (Some(nic), Some(config)) if nic.config() == config => {
                let failed = |source| DeviceStateError::Virtio { device: "network card", source };
                Some(virtio::net::Nic::from_state(nic).map_err(failed)?)
            }
            _ => return Err(DeviceStateError::OtherMachine("network card")),
        };
        let uart = uart::Uart::from_state(&state.uart).ok_or(DeviceStateError::Uart)?;
        let blk = match (&state.blk, disk) {
            (None, None) => None,
            (Some(blk), Some(config)) if blk.config() == config => {
                let failed = |source| DeviceStateError::Virtio { device: "disk", source };
                Some(virtio::blk::Blk::from_state(blk).map_err(failed)?)
            }
            _ => return Err(DeviceStateError::OtherMachine("disk")),
        };
        Ok(Devices {
            pic: state.pic,
            pit: state.pit,
            uart,
            pv: state.pv,
            nic,
            blk,
            exit_code: None,
            preemption: state.preemption,
            streams: state.streams,
            images: state.images.clone(),
        })
    }

    /// Resets the devices to their state after power-on. The guest's clock and the wall clock continue.
    pub fn reset(&mut self, net: Option<NicConfig>, disk: Option<DiskConfig>) {
        let mut blk = self.blk.take();
        if let Some(blk) = &mut blk {
            blk.power_on_again();
        }
        *self = Devices { blk, ..Devices::new(self.pv.wall_offset_ns(), net, disk) };
    }

    /// Reads one byte from a port. A port without a device reads as all ones, as on a real bus.
    pub(crate) fn read_port(&mut self, at: ExecutionPoint, port: u16, inputs: &mut impl Inputs) -> Result<u8, Halt> {
        Ok(match decode(port) {
            Port::Pic { slave, offset } => self.pic.read(slave, offset),
            Port::Pit(offset) => {
                let now = if self.pit.read_needs_clock(offset) { inputs.answer(at, Question::Clock)? } else { 0 };
                self.pit.read(offset, now)
            }
            Port::Uart(offset) => {
                let value = self.uart.read(offset);
                self.carry_edges();
                value
            }
            Port::DebugExit | Port::Unclaimed => 0xff,
        })
    }

    /// Writes one byte to a port. Without a device there, this has no effect.
    pub(crate) fn write_port(
        &mut self,
        at: ExecutionPoint,
        port: u16,
        value: u8,
        inputs: &mut impl Inputs,
    ) -> Result<(), Halt> {
        match decode(port) {
            Port::Pic { slave, offset } => self.pic.write(slave, offset, value),
            Port::Pit(offset) => {
                let now =
                    if self.pit.write_needs_clock(offset, value) { inputs.answer(at, Question::Clock)? } else { 0 };
                self.pit.write(offset, value, now);
            }
            Port::Uart(offset) => {
                self.uart.write(offset, value);
                self.carry_edges();
            }
            Port::DebugExit => self.exit_code = self.exit_code.or(Some(value)),
            Port::Unclaimed => {}
        }
        Ok(())
    }

    /// The timer ticked.
    pub fn tick(&mut self) {
        self.pic.raise(irq::TIMER);
    }

    /// Bytes arrived at the console.
    pub fn receive(&mut self, bytes: &[u8]) {
        self.uart.receive(bytes);
        self.carry_edges();
    }

    /// Bytes of input that the console has room for.
    pub(super) fn console_room(&self, memory: &Memory) -> usize {
        if self.streams.are_registered() { self.streams.room(memory) } else { self.uart.room() }
    }

    /// Input arrived at the console: for the streams if the guest uses them, otherwise for the UART.
    pub(super) fn receive_input(&mut self, input: &ConsoleInput, memory: &Memory) {
        if !self.streams.are_registered() {
            return self.receive(&input.bytes);
        }
        let exec = self.streams.exec(memory).filter(|_| input.session == ConsoleInput::EXEC);
        exec.unwrap_or(self.streams).receive(&input.bytes, memory);
        self.pic.raise(irq::COM1);
    }

    fn carry_edges(&mut self) {
        if self.uart.take_edge() {
            self.pic.raise(irq::COM1);
        }
        for slot in [NET_SLOT, DISK_SLOT] {
            if self.virtio_in(slot).is_some_and(|device| device.take_edge()) {
                self.pic.raise(FIRST_IRQ + slot as u8);
            }
        }
    }

    /// The device in a slot.
    fn virtio_in(&mut self, slot: u64) -> Option<&mut dyn virtio::Device> {
        match slot {
            NET_SLOT => self.nic.as_mut().map(|nic| nic as _),
            DISK_SLOT => self.blk.as_mut().map(|blk| blk as _),
            _ => None,
        }
    }

    /// Reads at `offset` from the first virtio slot. An empty slot reads as zeros, as on QEMU's `microvm`.
    pub(crate) fn read_virtio(&mut self, offset: u64, data: &mut [u8]) {
        data.fill(0);
        if let Some(device) = self.virtio_in(offset / MMIO_STRIDE) {
            device.read(offset % MMIO_STRIDE, data);
        }
    }

    /// Writes at `offset` from the first virtio slot. True: the device there was notified and may have something to
    /// hand out.
    pub(crate) fn write_virtio(&mut self, offset: u64, data: &[u8], memory: &Memory) -> bool {
        let device = self.virtio_in(offset / MMIO_STRIDE);
        let notified = device.is_some_and(|device| device.write(offset % MMIO_STRIDE, data, memory));
        self.carry_edges();
        notified
    }

    /// Packets that the network card has buffers for.
    pub(crate) fn packet_room(&self, memory: &Memory) -> usize {
        self.nic.as_ref().map_or(0, |nic| nic.room(memory))
    }

    /// The offloads that the guest accepts on received packets.
    pub fn offloads(&self) -> Offloads {
        self.nic.as_ref().map_or(Offloads::default(), virtio::net::Nic::offloads)
    }

    /// Packets arrived.
    pub(crate) fn receive_packets(&mut self, memory: &Memory, packets: &Packets) {
        if let Some(nic) = &mut self.nic {
            nic.receive(memory, packets);
        }
        self.carry_edges();
    }

    /// Takes the packets that the guest has queued; see [`Nic::transmit`](virtio::net::Nic::transmit).
    pub(crate) fn transmit_packets(&mut self, memory: &Memory, packets: &mut Packets) {
        if let Some(nic) = &mut self.nic {
            nic.transmit(memory, packets);
        }
        self.carry_edges();
    }

    /// Takes the guest's disk requests; see [`Blk::take_requests`](virtio::blk::Blk::take_requests). True: some were
    /// answered at once.
    pub fn take_requests(&mut self, memory: &Memory, requests: &mut Requests) -> bool {
        let answered = self.blk.as_mut().is_some_and(|blk| blk.take_requests(memory, requests));
        self.carry_edges();
        answered
    }

    /// Disk requests have completed.
    pub fn complete_requests(&mut self, memory: &Memory, completions: Completions) {
        if let Some(blk) = &mut self.blk {
            blk.complete_requests(memory, completions);
        }
        self.carry_edges();
    }

    /// The disk requests that have not completed, in order; see [`Blk::in_flight`](virtio::blk::Blk::in_flight).
    pub fn disk_in_flight(&self, memory: &Memory) -> Requests {
        self.blk.as_ref().map_or_else(Requests::new, |blk| blk.in_flight(memory))
    }

    /// The state of all devices.
    pub fn state(&self) -> DevicesState {
        DevicesState {
            version: STATE_VERSION,
            pic: self.pic,
            pit: self.pit,
            uart: self.uart.state(),
            pv: self.pv,
            nic: self.nic.as_ref().map(virtio::net::Nic::state),
            blk: self.blk.as_ref().map(virtio::blk::Blk::state),
            exit_code: self.exit_code,
            preemption: self.preemption,
            streams: self.streams,
            images: self.images.clone(),
            stock: Vec::new(),
        }
    }

    /// Hash of the state of all devices.
    pub fn digest(&self) -> u64 {
        self.digest_as(Revision::CURRENT)
    }

    /// The [hash](Self::digest) that this revision of the machine takes.
    pub(super) fn digest_as(&self, revision: Revision) -> u64 {
        let (state, config) = (self.state(), bincode::config::standard());
        let bytes = match revision {
            Revision::V3 => {
                let DevicesState { pic, pit, uart, pv, nic, blk, exit_code, .. } = state;
                let pv = (pv.safepoint_page, pv.wall_offset_ns());
                bincode::encode_to_vec((V3_STATE_VERSION, pic, pit, uart, pv, nic, blk, exit_code), config)
            }
            Revision::V4 | Revision::V5 | Revision::V6 => bincode::encode_to_vec(state, config),
        };
        xxh3_64(&bytes.expect("encoding to memory"))
    }
}
