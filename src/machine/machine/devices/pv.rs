//! The paravirtual page: clock, entropy, the host's name, and the addresses of the guest's safepoint page and time
//! record (see `lockstep-abi`).

use bincode::{Decode, Encode};
use lockstep_abi::{cpu, pv, report, time};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};

use crate::machine::cpuid::Description;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{Halt, Inputs, Question};
use crate::machine::memory::Memory;
use crate::machine::revision::Revision;

/// The page's registers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Pv {
    /// Guest-physical address of the safepoint page; 0: none.
    pub safepoint_page: u64,
    /// Guest-physical address of the time record; 0: none.
    time_record: u64,
    wall_offset_ns: u64,
    /// Programs may run code that the guest's kernel has not checked: see [`pv::NEW_CODE`].
    pub new_code: bool,
}

/// Offsets of the registers with the host's name.
const HOST_NAME: std::ops::Range<u64> = pv::HOST_NAME..pv::HOST_NAME + 8 * pv::HOST_NAME_WORDS;

/// Whether `address` is valid for a time record; 0 is, too.
fn is_time_record(address: u64, memory: &Memory) -> bool {
    address.is_multiple_of(8) && memory.check_range(GuestAddress(address), time::SIZE as usize)
}

/// Answers a read at `offset` if it is one of the registers that describe the processor.
pub(in crate::machine) fn describe_cpu(description: &Description, offset: u64, data: &mut [u8]) {
    let [leaf1, leaf7, extended] = description.cpu.bits();
    let (low, high) = match offset {
        pv::CPU_FEATURES => (leaf1, leaf7),
        pv::CPU_EXTENDED if description.revision >= Revision::V6 => (extended, description.host | cpu::host::ANY),
        pv::CPU_EXTENDED => (extended, description.host),
        pv::CPU_STATE => (description.components, description.state_bytes),
        _ => return,
    };
    if let (Ok(register), true) = (<&mut [u8; 8]>::try_from(data), description.revision >= Revision::V5) {
        *register = (u64::from(high) << 32 | u64::from(low)).to_le_bytes();
    }
}

impl Pv {
    /// The page of a machine whose wall clock is `wall_offset_ns` ahead of the guest's clock.
    pub fn new(wall_offset_ns: u64) -> Self {
        Pv { safepoint_page: 0, time_record: 0, wall_offset_ns, new_code: false }
    }

    /// How far the wall clock (nanoseconds since 1970 UTC) is ahead of the guest's clock, as the guest knows it.
    pub(crate) fn wall_offset_ns(&self) -> u64 {
        self.wall_offset_ns
    }

    /// Whether the guest has a time record.
    pub(crate) fn has_time_record(&self) -> bool {
        self.time_record != 0
    }

    /// Whether these registers are valid for a machine with this memory.
    pub fn is_valid(&self, memory: &Memory) -> bool {
        is_time_record(self.time_record, memory)
    }

    /// Sets how far the wall clock is ahead of the guest's clock from now on.
    pub(crate) fn set_wall_offset(&mut self, wall_offset_ns: u64, memory: &Memory) {
        self.wall_offset_ns = wall_offset_ns;
        self.record(time::WALL_OFFSET_NS, wall_offset_ns, memory);
    }

    /// Writes the guest's clock to the time record.
    pub(crate) fn write_clock(&self, clock_ns: u64, memory: &Memory) {
        self.record(time::CLOCK_NS, clock_ns, memory);
    }

    /// The guest's clock as its time record shows it; 0 without one.
    pub fn clock_ns(&self, memory: &Memory) -> u64 {
        let record = Some(self.time_record).filter(|&record| record != 0);
        record.and_then(|record| memory.read_obj(GuestAddress(record + time::CLOCK_NS)).ok()).unwrap_or(0)
    }

    /// Reports to the guest that the power button was pressed. False: the guest does not watch it.
    pub fn press_power_button(&self, memory: &Memory) -> bool {
        let watched = self.has_time_record() && {
            let address = GuestAddress(self.time_record + time::POWER_BUTTON);
            let button: u64 = memory.read_obj(address).expect("the record was checked to lie in memory");
            button != time::IGNORED
        };
        if watched {
            self.record(time::POWER_BUTTON, time::PRESSED, memory);
        }
        watched
    }

    /// Writes a field of the time record, if there is one.
    fn record(&self, field: u64, value: u64, memory: &Memory) {
        if self.time_record != 0 {
            let address = GuestAddress(self.time_record + field);
            memory.write_slice(&value.to_le_bytes(), address).expect("the record was checked to lie in memory");
        }
    }

    /// Reads at `offset` into `data`. Anything but a read of a whole register gives all ones.
    pub fn read(
        &self,
        at: ExecutionPoint,
        offset: u64,
        data: &mut [u8],
        memory: &Memory,
        inputs: &mut impl Inputs,
    ) -> Result<(), Halt> {
        data.fill(0xff);
        let Ok(register) = <&mut [u8; 8]>::try_from(data) else { return Ok(()) };
        *register = match offset {
            pv::CLOCK_NS => {
                let clock_ns = inputs.answer(at, Question::Clock)?;
                self.write_clock(clock_ns, memory);
                clock_ns
            }
            pv::ENTROPY => inputs.answer(at, Question::Entropy)?,
            offset if HOST_NAME.contains(&offset) && offset.is_multiple_of(8) => {
                inputs.answer(at, Question::HostName { from: (offset - pv::HOST_NAME) as usize })?
            }
            pv::WALL_OFFSET_NS => self.wall_offset_ns,
            pv::IDENTITY => pv::MAGIC,
            pv::SAFEPOINT_PAGE => self.safepoint_page,
            _ => return Ok(()),
        }
        .to_le_bytes();
        Ok(())
    }

    /// The new safepoint page, if this write sets one.
    pub(crate) fn new_safepoint_page(&self, offset: u64, data: &[u8]) -> Option<u64> {
        (offset == pv::SAFEPOINT_PAGE).then(|| data.try_into().ok().map(u64::from_le_bytes)).flatten()
    }

    /// The text of a report, if this write points to one in guest memory.
    pub(crate) fn report_text(&self, offset: u64, data: &[u8], memory: &Memory) -> Option<String> {
        let address = (offset == pv::REPORT).then(|| data.try_into().ok().map(u64::from_le_bytes)).flatten()?;
        let at = |offset: u64| address.checked_add(offset).map(GuestAddress);
        let mut length = [0; 8];
        memory.read_slice(&mut length, at(report::LENGTH)?).ok()?;
        let mut text = vec![0; u64::from_le_bytes(length).min(report::MOST as u64) as usize];
        memory.read_slice(&mut text, at(report::TEXT)?).ok()?;
        Some(String::from_utf8_lossy(&text).into_owned())
    }

    /// Writes `data` at `offset`. No effect unless it is a whole register and a valid value.
    pub fn write(
        &mut self,
        at: ExecutionPoint,
        offset: u64,
        data: &[u8],
        memory: &Memory,
        inputs: &mut impl Inputs,
    ) -> Result<(), Halt> {
        let Ok(value) = data.try_into().map(u64::from_le_bytes) else { return Ok(()) };
        if offset == pv::NEW_CODE {
            self.new_code = value != 0;
        }
        if offset == pv::TIME_RECORD && is_time_record(value, memory) {
            self.time_record = value;
            if self.has_time_record() {
                self.record(time::WALL_OFFSET_NS, self.wall_offset_ns, memory);
                self.write_clock(inputs.answer(at, Question::Clock)?, memory);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::machine::interface::{Event, Readiness, Until};
    use crate::machine::memory;
    use crate::machine::safepoint::Safepoints;
    use crate::os::host_events::HostEvents;

    /// Only answers questions.
    struct Host(Arc<HostEvents>);

    impl Inputs for Host {
        fn answer(&mut self, _: ExecutionPoint, question: Question) -> Result<u64, Halt> {
            self.0.answer(question)
        }

        fn run_until(&mut self, at: ExecutionPoint) -> Result<Until, Halt> {
            Err(Halt::Requested(at))
        }

        fn event(&mut self, at: ExecutionPoint, _: Readiness) -> Result<Option<Event>, Halt> {
            Err(Halt::Requested(at))
        }

        fn interrupted(&mut self, at: ExecutionPoint) -> Result<(), Halt> {
            Err(Halt::Requested(at))
        }
    }

    /// What a guest reads as the host's name.
    fn read(name: &str) -> Vec<u8> {
        let memory = memory::map(memory::MIN).unwrap();
        let events = HostEvents::new(Safepoints::new(memory.clone()), 0, 0);
        events.set_host_name(name);
        let mut inputs = Host(events);
        let mut bytes = Vec::new();
        for word in 0..=pv::HOST_NAME_WORDS {
            let mut data = [0; 8];
            Pv::new(0).read(ExecutionPoint::BOOT, pv::HOST_NAME + 8 * word, &mut data, &memory, &mut inputs).unwrap();
            bytes.extend(data);
        }
        bytes
    }

    #[test]
    fn the_host_name_is_read_in_eight_registers_with_zeros_behind_it() {
        let nothing = [0xff; 8];
        assert_eq!(read("alpha"), [&b"alpha"[..], &[0; 59], &nothing].concat());
        let long = "é".repeat(40);
        assert_eq!(read(&long), [&long.as_bytes()[..64], &nothing].concat());
        let odd = format!("x{long}");
        assert_eq!(read(&odd), [&odd.as_bytes()[..63], &[0], &nothing].concat(), "cut between two characters");
    }
}
