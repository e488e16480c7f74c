//! Keeps [undefined flags](lockstep_abi::flags) from making a replay on another processor differ.

use lockstep_abi::flags::{STATUS, in_r11};
use lockstep_abi::thread::{REGISTERS, RFLAGS, SIZE};
use vm_memory::{Bytes, GuestAddress};
use xxhash_rust::xxh3::xxh3_64;

use super::Machine;
use crate::machine::interface::{Halt, Inputs};
use crate::machine::revision::Revision;
use crate::machine::vcpu::KvmError;

/// Its index both in a digest's registers and in a thread's.
const R11: usize = 11;

impl Machine {
    /// The general registers, as a digest has them.
    pub(super) fn registers_for_digest(&self) -> Result<[u64; 18], KvmError> {
        let mut registers = self.vcpu.registers()?;
        if self.revision >= Revision::V6 {
            registers[R11] &= !in_r11(registers[R11]);
            registers[17] &= !STATUS;
        }
        Ok(registers)
    }

    /// Logs the saved flags of the thread at this address, or takes them from the log.
    pub(super) fn log_flags(&mut self, address: u64, inputs: &mut impl Inputs) -> Result<(), Halt> {
        let mut thread = [[0; 8]; SIZE / 8];
        let place = self.vcpu.physical(address).filter(|_| self.revision >= Revision::V6).map(GuestAddress);
        let Some(place) = place.filter(|&it| self.memory.read_slice(thread.as_flattened_mut(), it).is_ok()) else {
            return Ok(());
        };
        let [flags, r11] = [RFLAGS, REGISTERS[R11]].map(|offset| u64::from_le_bytes(thread[offset / 8]));
        let mut with = |status: u64| {
            thread[RFLAGS / 8] = (flags & !STATUS | status & STATUS).to_le_bytes();
            thread[REGISTERS[R11] / 8] = (r11 & !in_r11(r11) | status >> 12 & in_r11(r11)).to_le_bytes();
            thread
        };
        let own = xxh3_64(with(0).as_flattened()) << 24 | (r11 & in_r11(r11)) << 12 | flags & STATUS;
        let logged = inputs.agree(self.at, own)?;
        // A thread with other registers has diverged, and its flags must keep fitting them.
        if logged != own && logged >> 24 == own >> 24 {
            self.memory.write_slice(with(logged).as_flattened(), place).expect("it was read just now");
        }
        Ok(())
    }
}
