//! Checks that each patch does what its original does. It shares the decoder with the rewriter, but no analysis.
//!
//! The checker walks through a stub and the original code side by side, along every path. Each instruction of the
//! program must have an equal copy. What a stub adds between two copies is executed on random states (`additions`), and
//! may change only what the checker itself proves dead (`taint`). So both sides have the same state wherever they can
//! fault, and wherever they leave the stub.

/// Returns an error with this text unless the condition holds.
macro_rules! require {
    ($condition:expr, $($text:tt)*) => {
        let holds: bool = $condition;
        if !holds {
            return Err(format!($($text)*));
        }
    };
}

mod additions;
mod approximations;
mod file;
pub mod places;
mod processor;
mod taint;

use file::{File, decode};
use iced_x86::{FlowControl, Instruction, InstructionInfoFactory, Mnemonic};
use lockstep_kernels::random::Random;
use lockstep_rewriter::{
    Error, Extensions, Machine, Origins, Patch, Rewritten, Targets, Transcendental, Trapped, rewrite_extended,
};

pub const TARGETS: Targets = Targets {
    count: 0x7f00_0000,
    limit: 0x7f00_0040,
    doorbell: 0xd000_0000,
    ticks: 0x7f00_0080,
    seen_ticks: 0x7f00_0088,
    syscall: 0x7f00_1000,
    preempt: 0x7f00_1100,
    scratch: 0x7f00_00c0,
};
const CPUID: u32 = 0x7f00_1200;
const COUNTER: u32 = 0x7f00_1300;
const EMULATION: u32 = 0x7f00_1400;
const COMPONENTS: u8 = 7;

/// Rewrites a file for the machine that the checker expects.
pub fn rewrite(file: &[u8]) -> Result<Option<Rewritten>, Error> {
    let routine = [&[0xb8][..], &COUNTER.to_le_bytes(), &[0xff, 0xe0]].concat(); // mov eax, COUNTER; jmp rax
    rewrite_extended(
        file,
        &TARGETS,
        &Machine { components: COMPONENTS, cpuid: Some(CPUID), progress: &|| true },
        Some(Extensions { counter: &routine, emulation: EMULATION }),
    )
}

/// What is wrong with the patches of a file: a text for each one.
pub fn check(file: &[u8], rewritten: &Rewritten) -> Vec<String> {
    let (file, origins) = (File::read(file), Origins::of(rewritten.clone()));
    let (factory, random) = (InstructionInfoFactory::new(), Random::new(1));
    let mut checker = Checker { file, rewritten, origins, factory, random, page: 0 };
    let mut faults = places::misplaced(&checker.file, &rewritten.patches);
    for patch in &rewritten.patches {
        faults.extend(checker.patch(patch).err().map(|fault| format!("the patch at {:#x}: {fault}", patch.address)));
    }
    faults
}

/// An address in the rewritten code, and one in the original, at which both must have the same state.
type Pair = (u64, u64);

struct Checker<'a> {
    file: File<'a>,
    rewritten: &'a Rewritten,
    /// What the kernel is told. The checker believes none of it without a comparison.
    origins: Origins,
    factory: InstructionInfoFactory,
    random: Random,
    /// The number of the current patch's page.
    page: u64,
}

fn end(patch: &Patch) -> u64 {
    patch.address + patch.bytes().len() as u64
}

fn is_emulated(one: &Instruction) -> bool {
    use Mnemonic::*;
    matches!(one.mnemonic(), Rdtsc | Rdtscp | Cpuid | Xgetbv | Rdpmc | Rdpid | Rdrand | Rdseed)
        || is_transcendental(one)
}

fn is_transcendental(one: &Instruction) -> bool {
    use Mnemonic::*;
    matches!(one.mnemonic(), F2xm1 | Fyl2x | Fyl2xp1 | Fpatan | Fptan | Fsincos | Fsin | Fcos)
}

/// Whether a stub must do its work in another way.
fn is_replaced(one: &Instruction) -> bool {
    additions::saves_state(one) || approximations::is_approximation(one)
}

impl Checker<'_> {
    fn offset(&self, address: u64) -> Option<u32> {
        let offset = address.wrapping_sub(self.rewritten.stubs_at);
        (offset < self.rewritten.stubs.len() as u64).then_some(offset as u32)
    }

    fn in_stubs(&self, address: u64) -> Instruction {
        decode(self.offset(address).map_or(&[], |offset| &self.rewritten.stubs[offset as usize..]), address)
    }

    fn stands_for(&self, address: u64) -> Option<u64> {
        Some(self.rewritten.stubs_at.wrapping_add_signed(self.origins.stands_for(self.offset(address)?)?.into()))
    }

    /// The bytes from an address in a patch on, as the program has them.
    fn patched(&self, patch: &Patch, address: u64) -> Vec<u8> {
        let rest = self.file.bytes(end(patch)).iter().take(15);
        patch.bytes()[(address - patch.address) as usize..].iter().chain(rest).copied().collect()
    }

    /// A program may arrive at each instruction that a patch overwrites.
    fn patch(&mut self, patch: &Patch) -> Result<(), String> {
        self.page = patch.address >> 12;
        let (mut pairs, mut address) = (Vec::new(), patch.address);
        while address < end(patch) {
            let original = self.file.instruction(address);
            require!(!original.is_invalid(), "{address:#x} is no instruction");
            pairs.extend(self.entry(&original, &self.patched(patch, address))?);
            address = original.next_ip();
        }
        let mut done = 0;
        while let Some(&pair) = pairs.get(done) {
            for next in self.step(pair)? {
                if !pairs.contains(&next) {
                    pairs.push(next);
                }
            }
            done += 1;
        }
        let [start, end] = [patch.address, end(patch)].map(|at| at.wrapping_sub(self.rewritten.stubs_at) as i32);
        let is_optional = self.origins.optional_patches(start..end).next() == Some(start..end);
        let must_stay = || pairs.is_empty() || pairs.iter().any(|pair| is_replaced(&self.file.instruction(pair.1)));
        require!(is_optional || must_stay(), "it would stay in a page that becomes writable");
        Ok(())
    }

    /// Where the `code` in the place of an instruction leads, unless the kernel emulates it.
    fn entry(&self, original: &Instruction, code: &[u8]) -> Result<Option<Pair>, String> {
        let (address, new) = (original.ip(), decode(code, original.ip()));
        let distance = address.wrapping_sub(self.rewritten.stubs_at) as i32;
        if let Some(copy) = self.origins.copy(distance) {
            require!(new.is_invalid() && Origins::is_cover(code[0]), "a jump to {address:#x} does not trap");
            return Ok(Some((self.rewritten.stubs_at + u64::from(copy), address)));
        }
        if let Some(computed) = code.first_chunk().copied().and_then(Transcendental::decode) {
            let is_same = format!("{computed:?}") == format!("{:?}", original.mnemonic());
            require!(new.is_invalid() && is_same && original.len() == 2, "the kernel would compute {computed:?}");
            return Ok(None);
        }
        if let Some((trapped, length)) = Trapped::decode(code) {
            let operand =
                (original.op0_register().full_register().number() as u8, original.op0_register().size() as u8);
            let is_same = match (trapped, original.mnemonic()) {
                (Trapped::Random { register, width }, Mnemonic::Rdrand | Mnemonic::Rdseed) => {
                    (register, width) == operand
                }
                (Trapped::Rdpid { register }, Mnemonic::Rdpid) => register == operand.0,
                (trapped, mnemonic) => format!("{trapped:?}") == format!("{mnemonic:?}"),
            };
            require!(new.is_invalid() && is_same && length == original.len(), "the kernel would emulate {trapped:?}");
            return Ok(None);
        }
        if original.mnemonic() == Mnemonic::Nop && new.is_jmp_short() && new.near_branch_target() == original.next_ip()
        {
            return Ok(None);
        }
        let new = if new.is_jmp_short() { self.bridge(new.near_branch_target())? } else { new };
        require!(self.offset(new.near_branch_target()).is_some(), "{address:#x} does not lead to a stub");
        if self.origins.is_overwritten(distance) {
            require!(new.is_jmp_near(), "{address:#x} has no jump");
            return Ok(Some((new.near_branch_target(), address)));
        }
        require!(new.code() == original.code() && new.len() == original.len(), "{address:#x} has another jump");
        Ok(Some((new.near_branch_target(), original.near_branch_target())))
    }

    /// The instruction that another patch of this page has at an address.
    fn bridge(&self, address: u64) -> Result<Instruction, String> {
        let patch = places::touching(&self.rewritten.patches, address, 1).filter(|_| address >> 12 == self.page);
        let patch = patch.ok_or_else(|| format!("{address:#x} has no bridge"))?;
        Ok(decode(&self.patched(patch, address), address))
    }

    /// Compares the next step of both sides, and returns where they may be afterwards.
    fn step(&mut self, (at, address): Pair) -> Result<Vec<Pair>, String> {
        if self.offset(at).is_none() {
            require!(at == address, "it continues at {at:#x}, and the original at {address:#x}");
            return Ok(Vec::new());
        }
        let Some(origin) = self.stands_for(at) else { return Ok(vec![(self.addition(at, address)?, address)]) };
        require!(origin == address, "it executes {origin:#x} instead of {address:#x}");
        let (new, original) = (self.in_stubs(at), self.file.instruction(address));
        let (next, target) = (original.next_ip(), original.near_branch_target());
        if additions::saves_state(&original) {
            return Ok(vec![(self.state_save(at, &original)?, next)]);
        }
        if approximations::is_approximation(&original) {
            return Ok(vec![(self.approximation(at, &original)?, next)]);
        }
        require!(
            [address >> 12, (next - 1) >> 12] == [self.page; 2],
            "it has a copy of {address:#x}, from another page"
        );
        if matches!(original.mnemonic(), Mnemonic::Syscall | Mnemonic::Cpuid) {
            return self.kernel_entry(at, &original).map(|()| Vec::new());
        }
        if is_transcendental(&original) {
            return self.emulation_entry(at, address).map(|()| Vec::new());
        }
        if matches!(original.mnemonic(), Mnemonic::Rdtsc | Mnemonic::Rdtscp) {
            return Ok(vec![(self.counter_entry(at, &original)?, next)]);
        }
        let mut opposite = original;
        opposite.negate_condition_code();
        let (new_next, new_target) = (new.next_ip(), new.near_branch_target());
        Ok(match original.flow_control() {
            FlowControl::ConditionalBranch if new.is_jcc_near() && new.mnemonic() == original.mnemonic() => {
                vec![(new_target, target), (new_next, next)]
            }
            FlowControl::ConditionalBranch if new.is_jcc_near() && new.mnemonic() == opposite.mnemonic() => {
                vec![(new_target, next), (new_next, target)]
            }
            FlowControl::UnconditionalBranch if new.is_jmp_near() => vec![(new_target, target)],
            FlowControl::UnconditionalBranch if new.mnemonic() == Mnemonic::Nop => vec![(new_next, target)],
            // The comparison leaves out the address, and operands relative to it are absolute here.
            flow @ (FlowControl::Next | FlowControl::IndirectBranch) if new == original && !is_emulated(&original) => {
                require!(self.rewritten.origin(at) == Some(address), "a fault at {address:#x} would show the stub");
                Vec::from_iter((flow == FlowControl::Next).then_some((new_next, next)))
            }
            _ => return Err(format!("{:?} at {at:#x} does not do the work of {address:#x}", new.mnemonic())),
        })
    }
}
