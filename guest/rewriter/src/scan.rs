//! The first pass: decodes every function once, and collects data for the second pass.

use crate::approximation::is_approximation;
use crate::branches::{BranchKind, Branches};
use crate::elf::{Error, Image};
use crate::functions::Function;
use crate::index::Index;
use crate::loops;
use crate::original::Original;
use crate::reach::{Flow, Reach, Source};
use crate::skim::{Addresses, Effect, Skimmed, plain_length, skim};
use crate::state::Save;
use crate::targets::JumpTargets;
use crate::{Statistics, Trapped};
use alloc::vec::Vec;
use iced_x86::{Code, FlowControl, Instruction, Mnemonic};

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
    /// See [`approximation`](crate::approximation).
    Approximation,
    /// See [`Transcendental`](crate::Transcendental).
    Transcendental {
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
            Kind::Transcendental { .. } => Kind::Transcendental { may_move: false },
            // An exception for each approximation would make a codec's inner loops a thousand times slower.
            Kind::Approximation | Kind::SystemCall | Kind::Jump | Kind::Place => return None,
        };
        Some(PatchSite { kind, ..self })
    }
}

/// A call of a function, or a jump into another one.
pub struct Call {
    /// From the start of the caller.
    pub offset: u32,
    /// The indices of the functions.
    pub from: u32,
    pub to: u32,
    pub is_jump: bool,
    pub enters_at_start: bool,
}

/// A call or jump out of a function that may lead to code which no table lists.
pub struct Lead {
    pub address: u64,
    pub target: u64,
}

pub struct Found {
    pub targets: JumpTargets,
    pub reach: Reach,
    pub sites: Vec<PatchSite>,
    /// Those of the functions that were scanned last.
    pub calls: Vec<Call>,
    pub leads: Vec<Lead>,
    /// For each of them, the index of the one that represents all its parts.
    pub whole: Vec<u32>,
    /// The starts of the functions that contain data, in ascending order.
    pub unreadable: Vec<u64>,
    pub statistics: Statistics,
}

pub fn scan(image: &Image, functions: &[Function], progress: &dyn Fn() -> bool) -> Result<Found, Error> {
    let span = image.code_span();
    if i32::try_from(span.end - span.start).is_err() {
        return Err(Error::Size);
    }
    let targets = JumpTargets::new(image);
    progress().then_some(()).ok_or(Error::Size)?;
    let mut found = Found {
        targets,
        reach: Reach::new(image),
        sites: Vec::new(),
        calls: Vec::new(),
        leads: Vec::new(),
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
    progress().then_some(()).ok_or(Error::Size)?;
    found.calls.clear();
    found.leads.clear();
    found.statistics.functions += functions.len() as u32;
    let (span, index) = (image.code_span(), Index::new(functions));
    let addresses = (span.start as u32, if image.has_fixed_addresses { (span.end - span.start) as u32 } else { 0 });
    let branches = Branches::new(span.start);
    let mut scanner =
        Scanner { image, functions, index: &index, source, addresses, found, branches, exits: Vec::new() };
    for number in 0..functions.len() {
        scanner.function(number as u32, progress)?;
    }
    let branches = scanner.branches;
    found.targets.read_tables(image);
    let flow =
        Flow { source, functions, index, branches: &branches, leads: &found.leads, indirect: &found.targets.indirect };
    found.reach.search(image, &flow);
    progress().then_some(()).ok_or(Error::Size)?;
    found.whole = loops::find(image, functions, &branches, &found.calls, &found.targets, &mut found.sites, progress)?;
    found.sites.sort_by_key(|site| site.address);
    Ok(())
}

/// A direct call, or a jump that leaves its function.
struct Exit {
    address: u64,
    next: u64,
    target: u64,
    is_jump: bool,
}

struct Scanner<'a> {
    image: &'a Image<'a>,
    functions: &'a [Function],
    index: &'a Index<'a>,
    source: Source,
    addresses: Addresses,
    found: &'a mut Found,
    branches: Branches,
    /// Those of the current function.
    exits: Vec<Exit>,
}

impl Scanner<'_> {
    fn function(&mut self, number: u32, progress: &dyn Fn() -> bool) -> Result<(), Error> {
        /// The bytes between two reports of progress. One function may be most of a file.
        const STEP: u64 = 16 << 10;
        let function = self.functions[number as usize];
        let before = (self.found.sites.len(), self.found.reach.data.len());
        self.found.targets.direct.insert(function.start);
        self.found.reach.stops.insert(function.end);
        self.exits.clear();
        let mut next = Some(function.start);
        while let Some(start) = next.filter(|&next| next < function.end) {
            progress().then_some(()).ok_or(Error::Size)?;
            next = self.instructions(&function, start, function.end.min(start + STEP));
        }
        let is_code = next.is_some() && self.has_aligned_jumps(number);
        self.branches.end_function(is_code);
        self.exits.iter().for_each(|exit| self.found.targets.direct.insert(exit.target));
        self.note_exits(number, is_code);
        if !is_code {
            // The function contains data, so none of it can be trusted to be code.
            self.found.statistics.unreadable_functions += 1;
            self.found.unreadable.push(function.start);
            self.found.sites.truncate(before.0);
            self.found.reach.data.truncate(before.1);
            self.found.reach.forget(&function);
        }
        Ok(())
    }

    /// Notes the instructions that begin from `address` to `end`. Returns where the last one ends, unless one is invalid.
    #[inline(never)]
    fn instructions(&mut self, function: &Function, mut address: u64, end: u64) -> Option<u64> {
        let (mut code, addresses) = (self.image.code(address)?, self.addresses);
        while address < end {
            // Most instructions need nothing but their bit.
            let (mut skipped, mut starts, limit) = (0, 1, (end - address).min(64) as usize);
            while let Some(next) =
                plain_length(&code[skipped..], addresses).map(|it| skipped + it).filter(|it| *it < limit)
            {
                (skipped, starts) = (next, starts | 1 << next);
            }
            self.found.reach.starts.insert_bits(address, starts);
            (address, code) = (address + skipped as u64, &code[skipped..]);
            let length = match skim(code, addresses).filter(|one| address + one.length as u64 <= function.end) {
                Some(one) if self.note_skimmed(function, address, &one) => one.length,
                _ => self.decode(function, address)?,
            };
            (address, code) = (address + length as u64, &code[length..]);
        }
        Some(address)
    }

    /// Returns false if it has to be decoded.
    #[inline(always)]
    fn note_skimmed(&mut self, function: &Function, address: u64, one: &Skimmed) -> bool {
        let next = address + one.length as u64;
        let target = next.wrapping_add_signed(one.distance.into());
        match one.effect {
            Effect::Nothing => {}
            Effect::Access | Effect::Address if self.image.has_instructions(target) => return false,
            Effect::Access | Effect::Address => self.note_relative(address, target, one.effect == Effect::Address),
            Effect::Call => self.exits.push(Exit { address, next, target, is_jump: false }),
            Effect::Jump => self.note_jump(function, address, next, target, BranchKind::Jump),
            Effect::ConditionalJump => self.note_jump(function, address, next, target, BranchKind::ConditionalJump),
            Effect::Return => self.note_branch(address, next, BranchKind::Away, address),
        }
        true
    }

    /// Notes any instruction. Returns its length, unless it is invalid.
    #[inline(never)]
    fn decode(&mut self, function: &Function, address: u64) -> Option<usize> {
        let one = Original::at(self.image, address)?;
        let (next, target) = (one.next_ip(), one.near_branch_target());
        if next > function.end {
            return None;
        }
        self.note_operands(&one);
        self.found.sites.extend(kind_of(&one).map(|kind| PatchSite { address, kind }));
        match one.flow_control() {
            FlowControl::Call if one.is_call_near() => self.exits.push(Exit { address, next, target, is_jump: false }),
            FlowControl::UnconditionalBranch => self.note_jump(function, address, next, target, BranchKind::Jump),
            FlowControl::ConditionalBranch | FlowControl::XbeginXabortXend => {
                self.note_jump(function, address, next, target, BranchKind::ConditionalJump);
            }
            // A jump relative to rip goes through the global offset table to a function of another file.
            FlowControl::IndirectBranch if !one.is_ip_rel_memory_operand() => {
                self.note_branch(address, next, BranchKind::Indirect, address);
            }
            FlowControl::IndirectBranch | FlowControl::Return | FlowControl::Exception => {
                self.note_branch(address, next, BranchKind::Away, address);
            }
            FlowControl::Next | FlowControl::Call | FlowControl::IndirectCall | FlowControl::Interrupt => {}
        }
        Some(one.len())
    }

    /// Notes the addresses that an instruction uses.
    fn note_operands(&mut self, one: &Instruction) {
        let operand = if one.is_ip_rel_memory_operand() {
            self.note_relative(one.ip(), one.ip_rel_memory_address(), one.mnemonic() == Mnemonic::Lea);
            one.ip_rel_memory_address()
        } else {
            let Some(number) = number_in(one).filter(|_| self.image.has_fixed_addresses) else { return };
            if loads_number(one) {
                self.found.targets.indirect.insert(number);
            }
            number
        };
        if self.image.has_instructions(operand) {
            self.found.reach.add_operand(self.image, one, operand);
        }
    }

    /// The instruction at `address` has an operand relative to `rip`. `is_taken`: it only loads its address.
    fn note_relative(&mut self, address: u64, operand: u64, is_taken: bool) {
        if is_taken {
            self.found.targets.taken(self.image, operand);
        }
        if (self.image.start()..self.image.end).contains(&operand) && !self.image.has_instructions(operand) {
            self.found.reach.evidence.insert(address);
        }
    }

    #[inline(always)]
    fn note_jump(&mut self, function: &Function, address: u64, next: u64, target: u64, kind: BranchKind) {
        match function.contains(target) {
            true => self.found.targets.direct.insert(target),
            false => self.exits.push(Exit { address, next, target, is_jump: true }),
        }
        self.note_branch(address, next, kind, target);
    }

    #[inline(always)]
    fn note_branch(&mut self, address: u64, next: u64, kind: BranchKind, target: u64) {
        if !matches!(kind, BranchKind::ConditionalJump) {
            self.found.reach.stops.insert(next);
        }
        self.branches.push(address, next, kind, target);
    }

    /// If data was decoded as instructions, the following ones are misaligned, and jumps lead into their middle. Only a
    /// jump past a `lock` prefix is valid.
    fn has_aligned_jumps(&self, number: u32) -> bool {
        let function = &self.functions[number as usize];
        let is_start = |address| self.found.reach.starts.contains(address);
        let has_lock = |address| is_start(address) && self.image.code(address).is_some_and(|code| code[0] == 0xf0);
        self.branches
            .jumps_of(number)
            .all(|(_, target)| is_start(target) | !function.contains(target) || has_lock(target - 1))
    }

    fn note_exits(&mut self, from: u32, is_code: bool) {
        let (function, found) = (&self.functions[from as usize], &mut *self.found);
        for &Exit { address, next, target, is_jump } in &self.exits {
            // A call over some bytes is a way to get their address.
            if function.contains(target) && target > next {
                found.reach.tables.push(next);
            }
            if !is_code {
                continue;
            }
            // Small numbers are common in data.
            let is_far = !function.contains(target) && target.abs_diff(next) > if is_jump { 128 } else { 0 };
            if is_far && self.image.has_instructions(target) {
                found.reach.evidence.insert(address);
            }
            let to = self.index.find(target);
            let enters_at_start = to.is_some_and(|to| self.functions[to].start == target);
            if let Some(to) = to {
                let offset = (address - function.start) as u32;
                found.calls.push(Call { offset, from, to: to as u32, is_jump, enters_at_start });
            }
            if !enters_at_start || self.source == Source::Exploration {
                found.leads.push(Lead { address, target });
            }
        }
    }
}

fn loads_number(instruction: &Instruction) -> bool {
    matches!(instruction.code(), Code::Mov_r32_imm32 | Code::Mov_rm64_imm32 | Code::Mov_r64_imm64)
}

/// The number in an instruction that may be a fixed address.
pub fn number_in(instruction: &Instruction) -> Option<u64> {
    match loads_number(instruction) {
        true => Some(instruction.immediate(1)),
        false => (instruction.memory_displ_size() >= 4).then(|| instruction.memory_displacement64()),
    }
}

/// The patch that an instruction needs wherever it is.
pub fn kind_of(instruction: &Instruction) -> Option<Kind> {
    match instruction.code() {
        Code::Syscall => Some(Kind::SystemCall),
        code if Save::of(code).is_some() => Some(Kind::SaveState { may_move: true }),
        Code::F2xm1
        | Code::Fyl2x
        | Code::Fyl2xp1
        | Code::Fpatan
        | Code::Fptan
        | Code::Fsincos
        | Code::Fsin
        | Code::Fcos => Some(Kind::Transcendental { may_move: true }),
        _ if is_approximation(instruction) => Some(Kind::Approximation),
        _ => Trapped::of(instruction).map(|_| Kind::Trapped { may_move: true }),
    }
}
