//! Checks the replacement of `rcpps` and its kin: it must give the exact result, and change nothing else.

use super::processor::Processor;
use super::{Checker, TARGETS};
use iced_x86::{EncodingKind, Instruction, Mnemonic::*, OpKind};
use lockstep_rewriter::scratch;

/// More instructions than a replacement has.
const MAX_STEPS: usize = 12;
/// A program's MXCSR, and the control bits with which a division behaves like an approximation.
const PROGRAM_MXCSR: u64 = 0x6000;
const QUIET_MXCSR: u64 = 0x9fc0;

pub fn is_approximation(one: &Instruction) -> bool {
    matches!(one.mnemonic(), Rcpps | Rcpss | Rsqrtps | Rsqrtss | Vrcpps | Vrcpss | Vrsqrtps | Vrsqrtss)
}

#[derive(Clone)]
struct VectorUnit<'a> {
    rest: Processor<'a>,
    /// Sixteen lanes, because a program may use AVX-512 unasked.
    registers: [[u32; 16]; 16],
    mxcsr: u64,
}

impl VectorUnit<'_> {
    fn lane(&self, one: &Instruction, operand: u32, lane: usize) -> Option<f32> {
        Some(f32::from_bits(match one.op_kind(operand) {
            OpKind::Memory => self.rest.load(self.rest.address(one, operand)?.wrapping_add(4 * lane as u64), 4) as u32,
            _ => self.registers[one.op_register(operand).number()][lane],
        }))
    }

    /// Executes an instruction, if it is known. Approximations are off by the factor `error`.
    fn execute(&mut self, one: &Instruction, error: f32) -> Option<()> {
        let name = format!("{:?}", one.mnemonic()).to_lowercase();
        let (last, width) =
            (one.op_count().checked_sub(1)?, one.op0_register().size().max(one.op1_register().size()) / 4);
        let lanes = if name.ends_with("ss") { 1 } else { width };
        self.rest.rip = one.next_ip();
        match one.mnemonic() {
            Stmxcsr => self.rest.store(self.rest.address(one, 0)?, 4, self.mxcsr),
            Ldmxcsr => self.mxcsr = self.rest.load(self.rest.address(one, 0)?, 4),
            Movups | Movss | Vmovups | Vmovss => {
                for lane in 0..lanes {
                    let (address, value) = (self.rest.address(one, 0)?, self.lane(one, 1, lane)?);
                    self.rest.store(address.wrapping_add(4 * lane as u64), 4, value.to_bits().into());
                }
            }
            _ => {
                (is_approximation(one) || self.mxcsr & !0x3f == QUIET_MXCSR).then_some(())?;
                let mut result = self.registers[one.op_register(last.checked_sub(1)?).number()];
                for (lane, bits) in result.iter_mut().enumerate().take(lanes) {
                    let (a, b) = (f32::from_bits(*bits), self.lane(one, last, lane)?);
                    let value = match name.strip_suffix("ps").or(name.strip_suffix("ss"))?.trim_start_matches('v') {
                        "rcp" => error / b,
                        "rsqrt" => error / b.sqrt(),
                        "sqrt" => b.sqrt(),
                        "div" => a / b,
                        "min" if a < b => a,
                        "max" if a > b => a,
                        "min" | "max" => b,
                        _ => return None,
                    };
                    *bits = value.to_bits();
                }
                if one.encoding() == EncodingKind::VEX {
                    result[width..].fill(0);
                }
                self.registers[one.op0_register().number()] = result;
            }
        }
        Some(())
    }
}

impl Checker<'_> {
    /// Checks the replacement at `at`. Returns where it ends.
    pub fn approximation(&mut self, at: u64, original: &Instruction) -> Result<u64, String> {
        let (address, mut end) = (original.ip(), at);
        let faults_first = self.in_stubs(at) == *original && self.rewritten.origin(at) == Some(address);
        require!(
            faults_first || original.op_kinds().all(|kind| kind != OpKind::Memory),
            "a fault at {address:#x} shows the stub"
        );
        for rest in self.states(at) {
            let (stores, registers) =
                (rest.stores.len(), [[(); 16]; 16].map(|it| it.map(|()| self.random.next_u64() as u32)));
            let mut found = VectorUnit { rest, registers, mxcsr: PROGRAM_MXCSR };
            let mut expected = found.clone();
            expected.execute(original, 1.0).ok_or("an unknown approximation")?;
            for _ in 0..MAX_STEPS {
                let one = self.in_stubs(found.rest.rip);
                require!(
                    found.execute(&one, 1.0002).is_some(),
                    "the stub adds {:?} at {:#x}",
                    one.mnemonic(),
                    one.ip()
                );
                if one.mnemonic() == Ldmxcsr && found.mxcsr == PROGRAM_MXCSR {
                    break;
                }
            }
            let mut offsets =
                found.rest.stores[stores..].iter().map(|it| it.address.wrapping_sub(TARGETS.scratch.into()));
            let is_own = |at: u64| at == scratch::REGISTER.into() || at.wrapping_sub(scratch::VECTOR.into()) < 32;
            require!(offsets.all(is_own), "{address:#x} writes to the program's memory");
            require!(
                (found.registers, found.mxcsr) == (expected.registers, PROGRAM_MXCSR),
                "{address:#x} computes something else"
            );
            end = found.rest.rip;
        }
        Ok(end)
    }
}
