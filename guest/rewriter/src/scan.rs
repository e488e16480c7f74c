//! The first pass: decodes every function once, and collects data for the second pass.

use crate::elf::{Error, Image};
use crate::functions::Function;
use crate::loops::{self, Branch, To};
use crate::targets::JumpTargets;
use crate::{Patch, Statistics, Trapped};
use alloc::vec::Vec;
use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction};

/// An instruction that needs a safepoint or a jump into the kernel.
#[derive(Clone, Copy)]
pub struct PatchSite {
    pub address: u64,
    pub kind: Kind,
    /// Lengths of the instructions before it, four bits each, the nearest one in the lowest bits. They run in sequence
    /// without a jump, and may be moved.
    pub before: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    SystemCall,
    /// `xsave`.
    SaveState,
    /// An instruction that stores the x87 pointers.
    SaveEnvironment,
    /// `cpuid`, and the address after it.
    Cpuid(u64),
    /// A direct jump or call, and the address after it.
    Jump {
        target: u64,
        next: u64,
    },
    /// Any other instruction. `compiled`: compiled code, which does not use the flags after an indirect jump.
    Place {
        compiled: bool,
    },
}

/// Where this instruction stores the pointers to the last x87 instruction and its operand, as offsets in its own operand.
pub fn x87_pointers(code: Code) -> Option<core::ops::Range<u32>> {
    match code {
        Code::Fnstenv_m28byte | Code::Fnsave_m108byte => Some(12..26),
        Code::Fxsave_m512byte | Code::Fxsave64_m512byte => Some(6..24),
        _ => None,
    }
}

/// A call, or a jump into another function.
pub struct Call {
    /// Index of the caller.
    pub from: u32,
    pub target: u64,
    pub is_jump: bool,
    pub site: PatchSite,
}

pub struct Found {
    pub targets: JumpTargets,
    pub sites: Vec<PatchSite>,
    /// Those of the functions that were scanned last.
    pub calls: Vec<Call>,
    /// For each of them, the index of the one that represents all its parts.
    pub whole: Vec<u32>,
    /// Patches for trapped instructions.
    pub patches: Vec<Patch>,
    /// The starts of the functions that contain data, in ascending order.
    pub unreadable: Vec<u64>,
    pub statistics: Statistics,
}

pub fn scan(image: &Image, functions: &[Function], progress: &dyn Fn() -> bool) -> Result<Found, Error> {
    let mut found = Found {
        targets: JumpTargets::new(image),
        sites: Vec::new(),
        calls: Vec::new(),
        whole: Vec::new(),
        patches: Vec::new(),
        unreadable: Vec::new(),
        statistics: Statistics::default(),
    };
    scan_more(image, functions, &mut found, progress).map(|()| found)
}

/// Adds further functions.
pub fn scan_more(
    image: &Image,
    functions: &[Function],
    found: &mut Found,
    progress: &dyn Fn() -> bool,
) -> Result<(), Error> {
    found.calls.clear();
    found.statistics.functions += functions.len() as u32;
    let mut branches = Vec::new();
    for segment in image.segments.iter().filter(|segment| segment.code) {
        let mut decoder = Decoder::with_ip(64, segment.bytes, segment.address, DecoderOptions::NONE);
        let first = functions.partition_point(|function| function.start < segment.address);
        let last = functions.partition_point(|function| function.start < segment.end());
        for (index, function) in functions.iter().enumerate().take(last).skip(first) {
            progress().then_some(()).ok_or(Error::Size)?;
            let before = (found.sites.len(), found.calls.len(), branches.len(), found.patches.len());
            let start = (function.start - segment.address) as usize;
            if decoder.set_position(start).is_err() {
                continue;
            }
            decoder.set_ip(function.start);
            if !found.function(image, &mut decoder, index as u32, function, &mut branches, progress)? {
                // The function contains data, so none of it can be trusted to be code.
                found.statistics.unreadable_functions += 1;
                found.unreadable.push(function.start);
                found.sites.truncate(before.0);
                found.calls.truncate(before.1);
                branches.truncate(before.2);
                found.patches.truncate(before.3);
            }
        }
    }
    found.statistics.trapped = found.patches.len() as u32;
    found.targets.read_tables(image);
    found.whole = loops::find(image, functions, &branches, &found.targets, &mut found.sites);
    found.sites.sort_unstable_by_key(|site| site.address);
    Ok(())
}

impl Found {
    /// Scans a function. Returns false if not all of it is code.
    fn function(
        &mut self,
        image: &Image,
        decoder: &mut Decoder,
        index: u32,
        function: &Function,
        branches: &mut Vec<Branch>,
        progress: &dyn Fn() -> bool,
    ) -> Result<bool, Error> {
        /// The instructions between two reports of progress. One function may be most of a file.
        const STEP: usize = 4096;
        let mut instruction = Instruction::default();
        let mut before = 0;
        let first_branch = branches.len();
        let mut starts = Vec::with_capacity(STEP.min((function.end - function.start) as usize / 4));
        let mut compiled = true;
        while decoder.ip() < function.end {
            decoder.decode_out(&mut instruction);
            let (address, next) = (instruction.ip(), instruction.next_ip());
            if instruction.is_invalid() || next > function.end {
                return Ok(false);
            }
            starts.push(address);
            if starts.len() % STEP == 0 && !progress() {
                return Err(Error::Size);
            }
            let flow = instruction.flow_control();
            let to = match flow {
                FlowControl::Next => {
                    match instruction.code() {
                        Code::Lea_r64_m if instruction.is_ip_rel_memory_operand() => {
                            self.targets.taken(image, instruction.ip_rel_memory_address());
                        }
                        Code::Mov_r32_imm32 | Code::Mov_rm64_imm32 => {
                            self.targets.indirect.insert(instruction.immediate32().into());
                        }
                        Code::Xsave_mem | Code::Xsave64_mem => {
                            self.sites.push(PatchSite { address, kind: Kind::SaveState, before });
                            // No other patch may move it.
                            before = 0;
                            continue;
                        }
                        code if x87_pointers(code).is_some() => {
                            self.sites.push(PatchSite { address, kind: Kind::SaveEnvironment, before });
                            before = 0;
                            continue;
                        }
                        code => compiled &= !reads_carry(code),
                    }
                    if let Some(trapped) = Trapped::of(&instruction) {
                        let (bytes, size) = trapped.encode(instruction.len());
                        self.patches.push(Patch::new(address, &bytes[..size]));
                        if trapped == Trapped::Cpuid {
                            self.sites.push(PatchSite { address, kind: Kind::Cpuid(next), before });
                        }
                        before = 0;
                    } else {
                        before = before << 4 | instruction.len() as u64;
                    }
                    continue;
                }
                FlowControl::Call => {
                    if instruction.code() == Code::Syscall {
                        self.sites.push(PatchSite { address, kind: Kind::SystemCall, before });
                    } else if instruction.is_call_near() {
                        let target = instruction.near_branch_target();
                        let site = PatchSite { address, kind: Kind::Jump { target, next }, before };
                        self.calls.push(Call { from: index, target, is_jump: false, site });
                    }
                    before = 0;
                    continue;
                }
                FlowControl::UnconditionalBranch | FlowControl::ConditionalBranch | FlowControl::XbeginXabortXend => {
                    let target = instruction.near_branch_target();
                    self.targets.direct.insert(target);
                    if !function.contains(target) {
                        let site = PatchSite { address, kind: Kind::Jump { target, next }, before };
                        self.calls.push(Call { from: index, target, is_jump: true, site });
                    }
                    To::Direct { target, conditional: flow != FlowControl::UnconditionalBranch }
                }
                // A jump relative to rip goes through the global offset table to a function of another file.
                FlowControl::IndirectBranch if !instruction.is_ip_rel_memory_operand() => {
                    To::Indirect { compiled: true }
                }
                FlowControl::IndirectBranch | FlowControl::Return | FlowControl::Exception => To::Away,
                FlowControl::IndirectCall | FlowControl::Interrupt => {
                    before = 0;
                    continue;
                }
            };
            branches.push(Branch { address, next, before, to, function: index });
            before = 0;
        }
        let code = image.code(function.start).unwrap_or_default();
        let has_lock = |address: u64| code[(address - function.start) as usize] == 0xf0;
        for branch in &mut branches[first_branch..] {
            // If data was decoded as instructions, the following ones are misaligned, and jumps lead into their middle.
            // Only a jump past a `lock` prefix is valid.
            if let To::Direct { target, .. } = branch.to
                && function.contains(target)
                && let Err(next) = starts.binary_search(&target)
                && !(starts[next - 1] == target - 1 && has_lock(target - 1))
            {
                return Ok(false);
            }
            if branch.to == (To::Indirect { compiled: true }) {
                branch.to = To::Indirect { compiled };
            }
        }
        Ok(true)
    }
}

/// Whether an instruction reads the carry flag. Hand-written code jumps into sequences of these while the flag is in
/// use.
fn reads_carry(code: Code) -> bool {
    use Code::*;
    matches!(
        code,
        Adc_r64_rm64
            | Adc_rm64_r64
            | Adc_rm64_imm8
            | Adcx_r64_rm64
            | Adox_r64_rm64
            | Sbb_r64_rm64
            | Sbb_rm64_r64
            | Sbb_rm64_imm8
            | Rcl_rm64_1
            | Rcr_rm64_1
    )
}
