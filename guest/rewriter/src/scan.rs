//! The first pass: decodes every function once, and collects data for the second pass.

use crate::elf::{Error, Image};
use crate::functions::Function;
use crate::loops::{self, Branch, To};
use crate::reach::{Flow, Reach, Source};
use crate::state::Save;
use crate::targets::JumpTargets;
use crate::{Statistics, Trapped};
use alloc::vec::Vec;
use iced_x86::{Code, Decoder, DecoderOptions, FlowControl, Instruction, Mnemonic};

/// An instruction that needs a patch.
#[derive(Clone, Copy)]
pub struct PatchSite {
    pub address: u64,
    pub kind: Kind,
}

/// `may_move`: the code around the instruction may jump to a stub.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    SystemCall,
    /// See [`Save`].
    SaveState {
        may_move: bool,
    },
    /// See [`Trapped`].
    Trapped {
        may_move: bool,
    },
    /// A direct jump or call that needs a safepoint on the way to its target.
    Jump,
    /// Another jump, which needs one before it.
    Place,
}

impl PatchSite {
    /// What remains of it in code that must not jump to a stub.
    pub fn in_place(self) -> Option<PatchSite> {
        let kind = match self.kind {
            Kind::SaveState { .. } => Kind::SaveState { may_move: false },
            Kind::Trapped { .. } => Kind::Trapped { may_move: false },
            Kind::SystemCall | Kind::Jump | Kind::Place => return None,
        };
        Some(PatchSite { kind, ..self })
    }
}

/// A call, or a jump into another function.
pub struct Call {
    pub address: u64,
    /// Index of the caller.
    pub from: u32,
    pub target: u64,
    pub is_jump: bool,
}

pub struct Found {
    pub targets: JumpTargets,
    pub reach: Reach,
    pub sites: Vec<PatchSite>,
    /// Those of the functions that were scanned last.
    pub calls: Vec<Call>,
    /// For each of them, the index of the one that represents all its parts.
    pub whole: Vec<u32>,
    /// The starts of the functions that contain data, in ascending order.
    pub unreadable: Vec<u64>,
    pub statistics: Statistics,
}

pub fn scan(image: &Image, functions: &[Function], progress: &dyn Fn() -> bool) -> Result<Found, Error> {
    let targets = JumpTargets::new(image);
    progress().then_some(()).ok_or(Error::Size)?;
    let mut found = Found {
        targets,
        reach: Reach::new(image),
        sites: Vec::new(),
        calls: Vec::new(),
        whole: Vec::new(),
        unreadable: Vec::new(),
        statistics: Statistics::default(),
    };
    scan_more(image, functions, Source::List, &mut found, progress).map(|()| found)
}

/// Adds further functions.
pub fn scan_more(
    image: &Image,
    functions: &[Function],
    source: Source,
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
            let before = (found.sites.len(), found.calls.len(), branches.len(), found.reach.data.len());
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
                found.reach.data.truncate(before.3);
                found.reach.forget(function);
            }
        }
    }
    found.targets.read_tables(image);
    let flow = Flow { source, functions, branches: &branches, calls: &found.calls, indirect: &found.targets.indirect };
    found.reach.search(image, &flow);
    progress().then_some(()).ok_or(Error::Size)?;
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
        let first_branch = branches.len();
        self.targets.direct.insert(function.start);
        self.reach.stops.insert(function.end);
        let mut count = 0;
        while decoder.ip() < function.end {
            decoder.decode_out(&mut instruction);
            let (address, next) = (instruction.ip(), instruction.next_ip());
            if instruction.is_invalid() || next > function.end {
                return Ok(false);
            }
            count += 1;
            if count % STEP == 0 && !progress() {
                return Err(Error::Size);
            }
            self.reach.starts.insert(address);
            self.operands(image, &instruction);
            self.sites.extend(kind_of(&instruction).map(|kind| PatchSite { address, kind }));
            if let Some(to) = self.control_flow(image, &instruction, index, function) {
                if !matches!(to, To::Direct { conditional: true, .. }) {
                    self.reach.stops.insert(next);
                }
                branches.push(Branch { address, next, to, function: index });
            }
        }
        // If data was decoded as instructions, the following ones are misaligned, and jumps lead into their middle. Only a
        // jump past a `lock` prefix is valid.
        let is_start = |address| self.reach.starts.contains(address);
        let has_lock = |address| is_start(address) && image.code(address).is_some_and(|code| code[0] == 0xf0);
        Ok(branches[first_branch..].iter().all(|branch| match branch.to {
            To::Direct { target, .. } if function.contains(target) => is_start(target) || has_lock(target - 1),
            _ => true,
        }))
    }

    /// Notes the addresses that an instruction uses.
    fn operands(&mut self, image: &Image, instruction: &Instruction) {
        if instruction.is_ip_rel_memory_operand() {
            let address = instruction.ip_rel_memory_address();
            if instruction.mnemonic() == Mnemonic::Lea {
                self.targets.taken(image, address);
            }
            if image.has_instructions(address) {
                self.reach.add_operand(image, instruction, address);
            } else if (image.start()..image.end).contains(&address) {
                self.reach.evidence.insert(instruction.ip());
            }
        } else if image.has_fixed_addresses {
            let address = match instruction.code() {
                Code::Mov_r32_imm32 | Code::Mov_rm64_imm32 | Code::Mov_r64_imm64 => {
                    self.targets.indirect.insert(instruction.immediate(1));
                    instruction.immediate(1)
                }
                _ if instruction.memory_displ_size() >= 4 => instruction.memory_displacement64(),
                _ => return,
            };
            if image.has_instructions(address) {
                self.reach.add_operand(image, instruction, address);
            }
        }
    }

    /// Notes the target of a jump or call in the function with this index. Returns where a jump leads.
    fn control_flow(&mut self, image: &Image, instruction: &Instruction, from: u32, function: &Function) -> Option<To> {
        let conditional = match instruction.flow_control() {
            FlowControl::Call if instruction.is_call_near() => None,
            FlowControl::UnconditionalBranch => Some(false),
            FlowControl::ConditionalBranch | FlowControl::XbeginXabortXend => Some(true),
            // A jump relative to rip goes through the global offset table to a function of another file.
            FlowControl::IndirectBranch if !instruction.is_ip_rel_memory_operand() => return Some(To::Indirect),
            FlowControl::IndirectBranch | FlowControl::Return | FlowControl::Exception => return Some(To::Away),
            FlowControl::Next | FlowControl::Call | FlowControl::IndirectCall | FlowControl::Interrupt => return None,
        };
        let (address, next, target) = (instruction.ip(), instruction.next_ip(), instruction.near_branch_target());
        let (is_jump, leaves) = (conditional.is_some(), !function.contains(target));
        self.targets.direct.insert(target);
        if leaves || !is_jump {
            self.calls.push(Call { address, from, target, is_jump });
        }
        // Small numbers are common in data.
        if leaves && target.abs_diff(next) > if is_jump { 128 } else { 0 } && image.has_instructions(target) {
            self.reach.evidence.insert(address);
        }
        // A call over some bytes is a way to get their address.
        if !is_jump && !leaves && target > next {
            self.reach.tables.push(next);
        }
        conditional.map(|conditional| To::Direct { target, conditional })
    }
}

/// The patch that an instruction needs wherever it is.
fn kind_of(instruction: &Instruction) -> Option<Kind> {
    match instruction.code() {
        Code::Syscall => Some(Kind::SystemCall),
        code if Save::of(code).is_some() => Some(Kind::SaveState { may_move: true }),
        _ => Trapped::of(instruction).map(|_| Kind::Trapped { may_move: true }),
    }
}
