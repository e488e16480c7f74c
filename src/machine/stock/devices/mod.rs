//! The devices of the stock machine, and the address decoding in front of them.
//!
//! The processors' threads access their registers. What needs the host is left to the [machine's thread](super::run).

mod rng;
mod rtc;

use bincode::{Decode, Encode};
use lockstep_abi::virtio::{DISK_SLOT, MMIO_BASE, MMIO_STRIDE, NET_SLOT};
use virtio_bindings::bindings::virtio_mmio::{VIRTIO_MMIO_QUEUE_NOTIFY, VIRTIO_MMIO_STATUS};

use self::rng::Rng;
pub use self::rtc::CENTURY;
use self::rtc::Rtc;
use super::layout::{self, RESET_PORT, RNG_SLOT, RTC_PORTS, SERIAL_IRQ, SERIAL_PORTS, SLEEP_PORT, SLEEP_TYPE_OFF};
use super::state::End;
use crate::machine::devices::DeviceStateError;
use crate::machine::devices::uart::{Uart, UartState};
use crate::machine::devices::virtio::Device;
use crate::machine::devices::virtio::blk::{Blk, BlkState};
use crate::machine::devices::virtio::mmio::TransportState;
use crate::machine::devices::virtio::net::{Nic, NicState};
use crate::machine::memory::Memory;
use crate::machine::snapshot::Boot;
use crate::os::clock::wall_clock_ns;
use crate::stock::StockError;

/// The command port of a PC's keyboard controller, and its command that resets the machine (`reboot=k`).
const KEYBOARD_RESET: (u16, u8) = (0x64, 0xfe);
/// The bit of the sleep control register that enters the state in bits 2 to 4.
const SLEEP_ENABLE: u8 = 1 << 5;
/// The bytes of console output at which the guest waits for the host.
const MOST_TRANSMITTED: usize = 4096;

/// What a processor cannot do by itself, and stands still for.
#[derive(Debug)]
pub enum Request {
    Reset,
    End(End),
    /// Another host may be able to run the guest.
    Fail(StockError),
}

pub struct Devices {
    pub uart: Uart,
    pub nic: Option<Nic>,
    pub blk: Option<Blk>,
    rng: Rng,
    rtc: Rtc,
    /// The machine's thread has something to do.
    pub has_work: bool,
    pub request: Option<Request>,
}

#[derive(Encode, Decode)]
pub struct DevicesState {
    uart: UartState,
    nic: Option<NicState>,
    blk: Option<BlkState>,
    rng: TransportState<1>,
    rtc: Rtc,
}

impl Devices {
    /// The devices after power-on.
    pub fn new(boot: &Boot) -> Self {
        Devices {
            uart: Uart::default(),
            nic: boot.net.map(Nic::new),
            blk: boot.disk.map(|disk| Blk::new(disk).with_paged_buffers()),
            rng: Rng::new(),
            rtc: Rtc::default(),
            has_work: false,
            request: None,
        }
    }

    pub fn from_state(state: &DevicesState, boot: &Boot) -> Result<Self, DeviceStateError> {
        if state.nic.as_ref().map(NicState::config) != boot.net {
            return Err(DeviceStateError::OtherMachine("network card"));
        }
        if state.blk.as_ref().map(BlkState::config) != boot.disk {
            return Err(DeviceStateError::OtherMachine("disk"));
        }
        let invalid = |device| move |source| DeviceStateError::Virtio { device, source };
        let blk = state.blk.as_ref().map(Blk::from_state).transpose().map_err(invalid("disk"))?;
        Ok(Devices {
            uart: Uart::from_state(&state.uart).ok_or(DeviceStateError::Uart)?,
            nic: state.nic.as_ref().map(Nic::from_state).transpose().map_err(invalid("network card"))?,
            blk: blk.map(Blk::with_paged_buffers),
            rng: Rng::from_state(&state.rng).map_err(invalid("entropy device"))?,
            rtc: state.rtc.clone(),
            has_work: false,
            request: None,
        })
    }

    pub fn state(&self) -> DevicesState {
        DevicesState {
            uart: self.uart.state(),
            nic: self.nic.as_ref().map(Nic::state),
            blk: self.blk.as_ref().map(Blk::state),
            rng: self.rng.state(),
            rtc: self.rtc.clone(),
        }
    }

    /// Resets the devices. The disk keeps its request numbers, and the RTC its time.
    pub fn reset(&mut self, boot: &Boot) {
        let mut blk = self.blk.take();
        blk.iter_mut().for_each(Blk::power_on_again);
        *self = Devices { blk: blk.map(Blk::with_paged_buffers), rtc: self.rtc.clone(), ..Devices::new(boot) };
    }

    /// The virtio slots that have a device.
    pub fn slots(&mut self) -> Vec<u64> {
        (0..=RNG_SLOT).filter(|slot| self.virtio_in(*slot).is_some()).collect()
    }

    fn virtio_in(&mut self, slot: u64) -> Option<&mut dyn Device> {
        match slot {
            NET_SLOT => self.nic.as_mut().map(|nic| nic as _),
            DISK_SLOT => self.blk.as_mut().map(|blk| blk as _),
            RNG_SLOT => Some(&mut self.rng),
            _ => None,
        }
    }

    /// The device at an address, and the offset in its slot.
    fn virtio_at(&mut self, address: u64) -> Option<(&mut dyn Device, u64)> {
        let offset = address.checked_sub(MMIO_BASE)?;
        Some((self.virtio_in(offset / MMIO_STRIDE)?, offset % MMIO_STRIDE))
    }

    /// A port without a device reads as all ones, as on a real bus.
    pub fn read_port(&mut self, port: u16) -> u8 {
        match port {
            _ if SERIAL_PORTS.contains(&port) => {
                let was_full = self.uart.room() == 0;
                let value = self.uart.read((port - SERIAL_PORTS.start) as u8);
                self.has_work |= was_full && self.uart.room() > 0;
                value
            }
            _ if port == RTC_PORTS.start + 1 => self.rtc.read(wall_clock_ns()),
            SLEEP_PORT => 0,
            _ => 0xff,
        }
    }

    pub fn write_port(&mut self, port: u16, value: u8) {
        match port {
            _ if SERIAL_PORTS.contains(&port) => {
                self.uart.write((port - SERIAL_PORTS.start) as u8, value);
                self.has_work |= !self.uart.transmitted().is_empty();
            }
            _ if port == RTC_PORTS.start => self.rtc.select(value),
            _ if port == RTC_PORTS.start + 1 => self.rtc.write(value, wall_clock_ns()),
            SLEEP_PORT if value == SLEEP_ENABLE | SLEEP_TYPE_OFF << 2 => self.ask(Request::End(End::PowerOff)),
            _ if port == RESET_PORT || (port, value) == KEYBOARD_RESET => self.ask(Request::Reset),
            _ => {}
        }
    }

    pub fn read(&mut self, address: u64, data: &mut [u8]) {
        match self.virtio_at(address) {
            Some((device, offset)) => device.read(offset, data),
            None => data.fill(0xff),
        }
    }

    pub fn write(&mut self, address: u64, data: &[u8], memory: &Memory) {
        if let Some((device, offset)) = self.virtio_at(address) {
            device.write(offset, data, memory);
            self.has_work |= [VIRTIO_MMIO_QUEUE_NOTIFY, VIRTIO_MMIO_STATUS].contains(&(offset as u32));
        }
    }

    /// Only the first request counts.
    pub fn ask(&mut self, request: Request) {
        self.request.get_or_insert(request);
        self.has_work = true;
    }

    /// Whether the guest has to wait until the host has taken its console output.
    pub fn is_console_full(&mut self) -> bool {
        self.uart.transmitted().len() >= MOST_TRANSMITTED
    }

    /// Takes an interrupt that a device has raised.
    pub fn take_interrupt(&mut self) -> Option<u32> {
        let slot = |this: &mut Self| (0..=RNG_SLOT).find(|slot| this.virtio_in(*slot).is_some_and(Device::take_edge));
        if self.uart.take_edge() { Some(SERIAL_IRQ) } else { slot(self).map(layout::virtio_irq) }
    }
}
