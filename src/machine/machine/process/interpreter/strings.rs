//! String instructions. Each step is one repetition, so that the machine can stop in between.

use iced_x86::{Instruction, Mnemonic, OpKind};

use super::arithmetic::compute;
use super::devices::Target;
use super::operands::truncated;
use super::{Abort, Interpreter, UNKNOWN};
use crate::machine::process::registers::{RCX, RDI, RDX, RSI, flags};
use crate::machine::safepoint::PAGE;

/// The most bytes that KVM reads from a port in one exit.
const READ_AHEAD: u64 = 1024;

/// The register that points to an operand in memory, and its bytes.
fn pointer(kind: OpKind) -> Option<(usize, usize)> {
    Some(match kind {
        OpKind::MemorySegSI => (RSI, 2),
        OpKind::MemorySegESI => (RSI, 4),
        OpKind::MemorySegRSI => (RSI, 8),
        OpKind::MemoryESDI => (RDI, 2),
        OpKind::MemoryESEDI => (RDI, 4),
        OpKind::MemoryESRDI => (RDI, 8),
        _ => return None,
    })
}

impl Interpreter<'_> {
    pub(super) fn repeat_once(&mut self, instruction: &Instruction) -> Result<(), Abort> {
        use Mnemonic::*;
        let pointers = [0, 1].map(|operand| pointer(instruction.op_kind(operand)));
        let (_, width) = pointers[0].or(pointers[1]).ok_or(UNKNOWN)?;
        let repeats = instruction.has_rep_prefix() || instruction.has_repne_prefix();
        let count = if repeats { truncated(self.registers.general[RCX], width) } else { 1 };
        if count == 0 {
            return Ok(());
        }
        let (size, is_down) = (instruction.memory_size().size(), self.registers.rflags & flags::DIRECTION != 0);
        let port = Target::Port(self.registers.general[RDX] as u16, size);
        let (mut done, mut goes_on) = (1, true);
        match instruction.mnemonic() {
            Insb | Insw | Insd => {
                self.check_port_access()?;
                let (address, in_page) = (self.address(instruction, 0)?, PAGE - self.registers.general[RDI] % PAGE);
                done = if is_down { 1 } else { (in_page.min(READ_AHEAD) / size as u64).clamp(1, count) };
                let mut bytes = vec![0; done as usize * size];
                self.accesses.read(port, &mut bytes)?;
                self.write(address, &bytes)?;
            }
            Outsb | Outsw | Outsd => {
                self.check_port_access()?;
                let value = self.get(instruction, 1)?;
                self.accesses.write(port, &value.to_le_bytes()[..size]);
            }
            Cmpsb | Cmpsw | Cmpsd | Cmpsq | Scasb | Scasw | Scasd | Scasq => {
                let (left, right) = (self.get(instruction, 0)?, self.get(instruction, 1)?);
                compute(Cmp, size, left, right, &mut self.registers.rflags);
                goes_on = (self.registers.rflags & flags::ZERO != 0) == instruction.has_rep_prefix();
            }
            _ => self.get(instruction, 1).and_then(|value| self.set(instruction, 0, value))?,
        }
        let distance = (done * size as u64) as i64 * if is_down { -1 } else { 1 };
        for (index, width) in pointers.into_iter().flatten() {
            self.set_general(index, width, self.registers.general[index].wrapping_add_signed(distance));
        }
        if repeats {
            self.set_general(RCX, width, count - done);
        }
        // As in KVM, the instruction ends only when it is executed with a count of 0.
        if repeats && goes_on {
            self.registers.rip = instruction.ip();
            self.registers.rflags |= flags::RESUME;
        }
        Ok(())
    }
}
