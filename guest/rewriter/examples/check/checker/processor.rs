//! Executes the instructions that a stub adds to those of the program. Any other instruction is an error.

use iced_x86::{ConditionCode, Instruction, Mnemonic, OpKind, Register, RflagsBits as Flag};
use lockstep_kernels::random::mix;

/// The status flags, and their bits in `ah` after `lahf`.
const IN_AH: [(u32, u32); 5] = [(Flag::CF, 0), (Flag::PF, 2), (Flag::AF, 4), (Flag::ZF, 6), (Flag::SF, 7)];
pub const STATUS: u32 = Flag::CF | Flag::PF | Flag::AF | Flag::ZF | Flag::SF | Flag::OF;

fn mask(bytes: usize) -> u64 {
    u64::MAX >> (64 - 8 * bytes)
}

#[derive(Clone, Copy)]
pub struct Store {
    pub address: u64,
    pub bytes: usize,
    pub value: u64,
    /// The flags at that time.
    pub flags: u32,
}

#[derive(Clone)]
pub struct Processor<'a> {
    pub rip: u64,
    pub registers: [u64; 16],
    pub flags: u32,
    /// All stores, the oldest first. Other memory has random contents.
    pub stores: Vec<Store>,
    /// The addresses outside of the stubs that it has read.
    pub loads: Vec<u64>,
    /// The address and the bytes of the stubs.
    pub stubs: (u64, &'a [u8]),
}

impl Processor<'_> {
    fn in_stubs(&self, address: u64) -> Option<u8> {
        self.stubs.1.get(address.wrapping_sub(self.stubs.0) as usize).copied()
    }

    pub fn load(&self, address: u64, bytes: usize) -> u64 {
        let last = |address: u64, bytes: usize| {
            let overlaps = |store: &&Store| {
                address.wrapping_sub(store.address) < store.bytes as u64
                    || store.address.wrapping_sub(address) < bytes as u64
            };
            self.stores.iter().rfind(overlaps)
        };
        let byte = |address| match last(address, 1) {
            Some(store) => (store.value >> (8 * address.wrapping_sub(store.address))) as u8,
            None => self.in_stubs(address).unwrap_or_else(|| mix(address) as u8),
        };
        match last(address, bytes) {
            Some(store) if (store.address, store.bytes) == (address, bytes) => store.value,
            _ => (0..bytes as u64).rfold(0, |value, index| value << 8 | u64::from(byte(address.wrapping_add(index)))),
        }
    }

    pub fn store(&mut self, address: u64, bytes: usize, value: u64) {
        self.stores.push(Store { address, bytes, value: value & mask(bytes), flags: self.flags });
    }

    fn register(&self, register: Register) -> Option<u64> {
        match register {
            Register::FS | Register::GS => Some(mix(register as u64)),
            Register::AH | Register::CH | Register::DH | Register::BH => None,
            _ if register.is_segment_register() => Some(0),
            _ => register.is_gpr().then(|| self.registers[register.full_register().number()] & mask(register.size())),
        }
    }

    /// The address of a memory operand.
    pub fn address(&self, one: &Instruction, operand: u32) -> Option<u64> {
        one.virtual_address(operand, 0, |register, _, _| self.register(register))
    }

    fn read(&mut self, one: &Instruction, operand: u32) -> Option<u64> {
        match one.op_kind(operand) {
            OpKind::Register => self.register(one.op_register(operand)),
            OpKind::Memory => {
                let address = self.address(one, operand)?;
                // It would fault if the program has turned on the alignment check.
                address.is_multiple_of(one.memory_size().size() as u64).then_some(())?;
                self.loads.extend(self.in_stubs(address).is_none().then_some(address));
                Some(self.load(address, one.memory_size().size()))
            }
            OpKind::NearBranch64 => Some(one.near_branch_target()),
            _ => one.try_immediate(operand).ok(),
        }
    }

    fn write(&mut self, one: &Instruction, value: u64) -> Option<()> {
        if one.op0_kind() == OpKind::Memory {
            self.store(self.address(one, 0)?, one.memory_size().size(), value);
        } else {
            let register = one.op0_register();
            self.register(register).filter(|_| register.is_gpr())?;
            let (place, mask) = (&mut self.registers[register.full_register().number()], mask(register.size()));
            *place = value & mask | if register.size() < 4 { *place & !mask } else { 0 };
        }
        Some(())
    }

    fn set(&mut self, flag: u32, is_set: bool) {
        self.flags = self.flags & !flag | if is_set { flag } else { 0 };
    }

    fn holds(&self, condition: ConditionCode) -> Option<bool> {
        match condition {
            ConditionCode::None => Some(true),
            ConditionCode::o => Some(self.flags & Flag::OF != 0),
            ConditionCode::ae => Some(self.flags & Flag::CF == 0),
            ConditionCode::e => Some(self.flags & Flag::ZF != 0),
            ConditionCode::ne => Some(self.flags & Flag::ZF == 0),
            _ => None,
        }
    }

    /// Executes an instruction, if it is known.
    pub fn execute(&mut self, one: &Instruction) -> Option<()> {
        use Mnemonic::*;
        self.rip = one.next_ip();
        match one.mnemonic() {
            Mov => self.read(one, 1).and_then(|value| self.write(one, value))?,
            Movsxd => self.read(one, 1).and_then(|value| self.write(one, value as i32 as u64))?,
            Lea if !one.has_segment_prefix() => self.write(one, self.address(one, 1)?)?,
            Seto => self.write(one, self.holds(one.condition_code())?.into())?,
            Lahf => {
                let ah = IN_AH.iter().fold(2, |ah, &(flag, bit)| ah | u64::from(self.flags & flag != 0) << bit);
                self.registers[0] = self.registers[0] & !0xff00 | ah << 8;
            }
            Sahf => IN_AH.iter().for_each(|&(flag, bit)| self.set(flag, self.registers[0] >> (8 + bit) & 1 != 0)),
            Jmp | Jae | Je | Jne if self.holds(one.condition_code())? => self.rip = self.read(one, 0)?,
            Jae | Je | Jne => {}
            Add | Inc | Sub | Cmp | And | Or | Test => self.arithmetic(one)?,
            _ => return None,
        }
        Some(())
    }

    fn arithmetic(&mut self, one: &Instruction) -> Option<()> {
        use Mnemonic::*;
        let mask =
            mask(if one.op0_kind() == OpKind::Memory { one.memory_size().size() } else { one.op0_register().size() });
        let (sign, mnemonic) = (mask ^ mask >> 1, one.mnemonic());
        let (a, b) = (self.read(one, 0)?, if mnemonic == Inc { 1 } else { self.read(one, 1)? & mask });
        let (sum, difference) = (a.wrapping_add(b) & mask, a.wrapping_sub(b) & mask);
        let (result, carry, overflow) = match mnemonic {
            Add => (sum, sum < a, (a ^ sum) & (b ^ sum)),
            Inc => (sum, self.flags & Flag::CF != 0, !a & sum),
            Sub | Cmp => (difference, a < b, (a ^ b) & (a ^ difference)),
            And | Test => (a & b, false, 0),
            _ => (a | b, false, 0),
        };
        self.set(Flag::CF, carry);
        self.set(Flag::OF, overflow & sign != 0);
        self.set(Flag::SF, result & sign != 0);
        self.set(Flag::ZF, result == 0);
        self.set(Flag::PF, (result as u8).count_ones().is_multiple_of(2));
        self.set(Flag::AF, !matches!(mnemonic, And | Or | Test) && (a ^ b ^ result) & 16 != 0);
        if matches!(mnemonic, Cmp | Test) { Some(()) } else { self.write(one, result) }
    }
}
