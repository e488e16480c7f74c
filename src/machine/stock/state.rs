//! The state of a stock machine without its memory: processors, interrupt controllers, clocks and devices.
//!
//! It only travels to a backup, inside a [`MachineState`]. Nothing stores it.

use std::ops::Deref;
use std::time::Duration;

use bincode::config::{Configuration, Limit, LittleEndian, Varint, standard};
use bincode::de::read::Reader;
use bincode::enc::write::Writer;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode, de::Decoder, enc::Encoder};
use kvm_bindings::{KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, kvm_clock_data, kvm_irqchip};
use kvm_ioctls::{Cap, VmFd};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::StockError;
use super::devices::DevicesState;
use super::vcpu::{Vcpu, VcpuState};
use crate::machine::interface::EndReason;
use crate::machine::snapshot::MachineState;
use crate::machine::vcpu::{KvmError, failed};

const CONFIG: Configuration<LittleEndian, Varint, Limit<0x40_0000>> = standard().with_limit();

/// A structure of KVM, encoded as its bytes. They are part of KVM's stable interface.
pub struct Raw<T>(Box<T>);

impl<T> Raw<T> {
    pub fn new(value: T) -> Self {
        Raw(Box::new(value))
    }
}

impl<T> Deref for Raw<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: IntoBytes + Immutable> Encode for Raw<T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        encoder.writer().write(self.0.as_bytes())
    }
}

impl<Context, T: FromBytes + IntoBytes> Decode<Context> for Raw<T> {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let mut value = Raw::new(T::new_zeroed());
        decoder.claim_bytes_read(size_of::<T>())?;
        decoder.reader().read(value.0.as_mut_bytes()).map(|()| value)
    }
}

impl<'de, Context, T: FromBytes + IntoBytes> bincode::BorrowDecode<'de, Context> for Raw<T> {
    fn borrow_decode<D: bincode::de::BorrowDecoder<'de, Context = Context>>(
        decoder: &mut D,
    ) -> Result<Self, DecodeError> {
        Self::decode(decoder)
    }
}

/// The processors and the interrupt controllers.
#[derive(Encode, Decode)]
pub struct Chips {
    vcpus: Vec<VcpuState>,
    controllers: Vec<Raw<kvm_irqchip>>,
}

impl Chips {
    pub fn of(vm: &VmFd, vcpus: &[impl Deref<Target = Vcpu>]) -> Result<Self, KvmError> {
        let controller = |chip_id| {
            let mut chip = kvm_irqchip { chip_id, ..Default::default() };
            vm.get_irqchip(&mut chip).map(|()| Raw::new(chip)).map_err(failed("KVM_GET_IRQCHIP"))
        };
        let controllers = [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, KVM_IRQCHIP_IOAPIC].map(controller);
        Ok(Chips {
            vcpus: vcpus.iter().map(|vcpu| vcpu.state()).collect::<Result<_, _>>()?,
            controllers: controllers.into_iter().collect::<Result<_, _>>()?,
        })
    }

    pub fn set(&self, vm: &VmFd, vcpus: &[impl Deref<Target = Vcpu>]) -> Result<(), KvmError> {
        if self.vcpus.len() != vcpus.len() {
            return Err(KvmError::State("it has another number of processors"));
        }
        vcpus.iter().zip(&self.vcpus).try_for_each(|(vcpu, state)| vcpu.set_state(state))?;
        self.controllers.iter().try_for_each(|chip| vm.set_irqchip(chip).map_err(failed("KVM_SET_IRQCHIP")))
    }
}

/// The guest's clocks. All its processors have the same time-stamp counter.
#[derive(Encode, Decode)]
pub struct Clocks {
    /// KVM's paravirtual clock.
    clock_ns: u64,
    tsc: u64,
    tsc_khz: u32,
}

impl Clocks {
    /// Call this only while all processors stand still: then the guest has seen no later time.
    pub fn of(vm: &VmFd, first: &Vcpu) -> Result<Self, KvmError> {
        Ok(Clocks {
            clock_ns: vm.get_clock().map_err(failed("KVM_GET_CLOCK"))?.clock,
            tsc: first.tsc()?,
            tsc_khz: first.fd.get_tsc_khz().map_err(failed("KVM_GET_TSC_KHZ"))?,
        })
    }

    /// Sets the clocks to what they show `age` later.
    pub fn set(&self, vm: &VmFd, vcpus: &[impl Deref<Target = Vcpu>], age: Duration) -> Result<(), KvmError> {
        let own_khz = vcpus[0].fd.get_tsc_khz().map_err(failed("KVM_GET_TSC_KHZ"))?;
        if must_scale(self.tsc_khz, own_khz, vm.check_extension(Cap::TscControl))? {
            vcpus.iter().try_for_each(|vcpu| vcpu.fd.set_tsc_khz(self.tsc_khz).map_err(failed("KVM_SET_TSC_KHZ")))?;
        }
        let tsc = self.tsc.wrapping_add((age.as_micros() * u128::from(self.tsc_khz) / 1000) as u64);
        // KVM takes a value within a second of the counter as a wish to synchronise, and keeps the counter. That is
        // right for all processors but the first, so this one gets a distant value before.
        vcpus[0].set_tsc(tsc.wrapping_add(1 << 48))?;
        vcpus.iter().try_for_each(|vcpu| vcpu.set_tsc(tsc))?;
        let clock = self.clock_ns.saturating_add(age.as_nanos() as u64);
        vm.set_clock(&kvm_clock_data { clock, ..Default::default() }).map_err(failed("KVM_SET_CLOCK"))
    }
}

/// Whether to give the counter the guest's frequency. Linux programs its timers with the one that it found at boot, so
/// a host that cannot scale must be within 1 % of it. A faster host would do, but the guest could not return from it.
fn must_scale(guest_khz: u32, own_khz: u32, can_scale: bool) -> Result<bool, KvmError> {
    if !can_scale && guest_khz.abs_diff(own_khz) > guest_khz / 100 {
        return Err(KvmError::Missing("TSC scaling for a stock kernel from a host with another TSC frequency"));
    }
    Ok(can_scale && guest_khz != own_khz)
}

/// The ways in which a stock guest ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum End {
    PowerOff,
    Stopped,
    TripleFault,
    CannotExecute(u64),
    Panic,
}

impl From<End> for EndReason {
    fn from(end: End) -> Self {
        match end {
            End::PowerOff => EndReason::Exit(0),
            End::Panic => EndReason::Exit(super::panic::STATUS),
            End::Stopped => EndReason::Stopped,
            End::TripleFault => EndReason::TripleFault,
            End::CannotExecute(address) => EndReason::CannotExecute(address),
        }
    }
}

/// The whole state.
#[derive(Encode, Decode)]
pub struct State {
    pub chips: Chips,
    pub clocks: Clocks,
    pub devices: DevicesState,
    /// The power button was pressed since the last reset.
    pub was_asked_to_end: bool,
    /// This is the guest's last state.
    pub end: Option<End>,
}

impl State {
    pub fn pack(&self, paused: bool) -> MachineState {
        MachineState::of_stock_machine(bincode::encode_to_vec(self, CONFIG).expect("encoding to memory"), paused)
    }

    pub fn unpack(state: &MachineState) -> Result<Self, StockError> {
        let decode =
            |bytes: &[u8]| bincode::decode_from_slice(bytes, CONFIG).ok().filter(|(_, length)| *length == bytes.len());
        state.devices.of_stock_machine().and_then(decode).map(|(state, _)| state).ok_or(StockError::InvalidState)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_frequency_is_scaled_or_refused() {
        let scales = |own_khz, can_scale| must_scale(3_000_000, own_khz, can_scale).ok();
        assert_eq!([2_100_000, 3_000_000].map(|khz| scales(khz, true)), [Some(true), Some(false)]);
        assert_eq!([2_100_000, 2_999_000, 3_600_000].map(|khz| scales(khz, false)), [None, Some(false), None]);
    }
}
