//! Decides which of the decoded bytes are code. A function may contain data that looks like instructions, and a patch
//! there would change what the program computes.
//!
//! Code is what jumps and calls reach from the start of a function. The rest of a function, such as the cases of a
//! `switch` and the handlers of exceptions, counts if the function has an indirect jump, or with *evidence*: a 32-bit
//! distance that leads to another function or to the file's data. Where code reads from an address, a *table* begins,
//! which does not count.

use crate::branches::Branches;
use crate::elf::Image;
use crate::explore::is_plausible;
use crate::functions::Function;
use crate::index::Index;
use crate::original::Original;
use crate::scan::Lead;
use crate::targets::AddressSet;
use alloc::vec::Vec;
use core::hint::select_unpredictable;
use core::ops::Range;
use iced_x86::{Instruction, Mnemonic, OpKind, Register};

const MAX_INSTRUCTION_BYTES: u64 = 15;

/// How functions were found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    List,
    Exploration,
}

pub struct Reach {
    /// The first bytes of all decoded instructions.
    pub starts: AddressSet,
    /// Addresses at which execution does not arrive from the byte before, or from which the search has begun already.
    pub stops: AddressSet,
    /// Instructions with evidence.
    pub evidence: AddressSet,
    /// Addresses among the instructions that code uses as operands. They may be labels or data.
    operands: Vec<u64>,
    /// Those of them at which a table begins.
    pub tables: Vec<u64>,
    /// Bytes among the instructions that code reads. They never change, even if they are code too.
    pub data: Vec<Range<u64>>,
    /// Addresses of code that has not been decoded yet.
    pending: Vec<u64>,
    /// The addresses that the search has yet to follow.
    ahead: Vec<u64>,
    reached: AddressSet,
}

/// The functions of one scan, and their control flow. All are sorted.
pub struct Flow<'a> {
    pub source: Source,
    pub functions: &'a [Function],
    pub index: Index<'a>,
    pub branches: &'a Branches,
    pub leads: &'a [Lead],
    /// Addresses in jump tables and pointers.
    pub indirect: &'a AddressSet,
}

/// Whether one of these sorted addresses is in a range.
fn has_any(addresses: &[u64], range: Range<u64>) -> bool {
    addresses.get(addresses.partition_point(|&at| at < range.start)).is_some_and(|&at| at < range.end)
}

/// Whether an instruction accesses memory through an operand.
fn reads_memory(one: &Instruction) -> bool {
    one.op_kinds().any(|kind| kind == OpKind::Memory) && !matches!(one.mnemonic(), Mnemonic::Lea | Mnemonic::Nop)
}

impl Reach {
    pub fn new(image: &Image) -> Self {
        let [starts, stops, evidence, reached] = [(); 4].map(|()| AddressSet::new(image));
        let tables = image.data_symbols().collect();
        Reach {
            starts,
            stops,
            evidence,
            tables,
            operands: Vec::new(),
            data: Vec::new(),
            pending: Vec::new(),
            ahead: Vec::new(),
            reached,
        }
    }

    /// Forgets what was decoded in a function.
    pub fn forget(&mut self, function: &Function) {
        self.starts.set(function.start..function.end, false);
        self.evidence.set(function.start..function.end, false);
        self.stops.set(function.start + 1..function.end, false);
    }

    /// Notes that an instruction has an address among the instructions as its operand.
    pub fn add_operand(&mut self, image: &Image, instruction: &Instruction, address: u64) {
        const LOOK_AHEAD: usize = 16;
        if reads_memory(instruction) && instruction.memory_displacement64() == address {
            self.tables.push(address);
            // With a register, the number may be a distance that is in this range by chance.
            if matches!(instruction.memory_base(), Register::RIP | Register::None) {
                self.data.push(address..address + instruction.memory_size().size() as u64);
            }
            return;
        }
        self.operands.push(address);
        let pointer = instruction.op0_register().full_register();
        for one in Original::all_from(image, instruction.next_ip()).take(LOOK_AHEAD) {
            if pointer.is_gpr() && reads_memory(&one) && [one.memory_base(), one.memory_index()].contains(&pointer) {
                // The pointer may be biased, to keep the distances short.
                return self.tables.push(address.min(address.wrapping_add(one.memory_displacement64())));
            }
            if !one.falls_through() || one.op0_register().full_register() == pointer {
                return;
            }
        }
    }

    /// Whether an instruction is known to be one.
    pub fn is_code(&self, original: &Original) -> bool {
        self.starts.contains(original.ip()) && self.reached.find(original.range(), false).is_none()
    }

    /// The decoded instruction that ends at an address.
    pub fn before<'a>(&self, image: &Image<'a>, address: u64) -> Option<Original<'a>> {
        let start = (address.saturating_sub(MAX_INSTRUCTION_BYTES)..address).rfind(|&at| self.starts.contains(at))?;
        Original::at(image, start).filter(|one| one.next_ip() == address)
    }

    /// Finds the code in the functions that were decoded last.
    pub fn search(&mut self, image: &Image, flow: &Flow) {
        self.operands.extend(&self.tables);
        for addresses in [&mut self.operands, &mut self.tables] {
            addresses.sort_unstable();
            addresses.dedup();
        }
        for index in 0..self.operands.len() {
            let address = self.operands[index];
            // Data may follow a call that never returns.
            let may_end = |last: Original| !last.falls_through() || last.mnemonic() == Mnemonic::Hlt;
            if !self.stops.contains(address) && self.before_padding(image, address).is_some_and(may_end) {
                self.stops.insert(address);
            }
        }
        let pending = core::mem::take(&mut self.pending);
        for (number, function) in (0..).zip(flow.functions) {
            // The exploration may have taken a table for a function.
            if flow.source == Source::List || !has_any(&self.tables, function.start..function.end) {
                self.sweep(function, number, flow);
            }
        }
        for lead in flow.leads {
            if self.reached.contains(lead.address) {
                self.follow(lead.target, flow);
            }
        }
        pending.into_iter().chain(image.function_symbols()).for_each(|address| self.follow(address, flow));
        for (number, function) in (0..).zip(flow.functions) {
            self.follow_the_rest(image, function, number, flow);
        }
        self.data.iter().for_each(|range| self.reached.set(range.clone(), false));
    }

    /// The last instruction before an address that is no `nop`.
    fn before_padding<'a>(&self, image: &Image<'a>, address: u64) -> Option<Original<'a>> {
        const MAX_PADDING: usize = 64;
        let before = core::iter::successors(self.before(image, address), |one| self.before(image, one.ip()));
        before.take(MAX_PADDING).find(|one| one.mnemonic() != Mnemonic::Nop)
    }

    /// Looks at each stretch of a function that no direct jump reaches.
    fn follow_the_rest(&mut self, image: &Image, function: &Function, number: u32, flow: &Flow) {
        /// Bounds the time for damaged files.
        const MAX_ATTEMPTS: usize = 16;
        let (mut end, jumps) = (function.start, flow.branches.has_indirect(number));
        while let Some(start) = self.reached.find(end..function.end, false) {
            end = self.stops.find(start + 1..function.end, true).unwrap_or(function.end);
            let looks_like_code =
                |at| Original::all_in(image, at..end).all(|one| is_plausible(image, &one, one.bytes()));
            let entry = if has_any(&self.tables, start..end) {
                // Nothing says where the table ends, but code may follow it.
                let is_lead = |&at: &u64| self.evidence.contains(at) || jumps && flow.indirect.contains(at);
                let leads = (start..end).filter(|&at| self.starts.contains(at) && !has_any(&self.tables, at..end));
                leads.filter(is_lead).take(MAX_ATTEMPTS).find(|&at| looks_like_code(at))
            } else if self.evidence.find(start..end, true).is_some() {
                (!has_any(&self.operands, start..end) || looks_like_code(start)).then_some(start)
            } else {
                (jumps && looks_like_code(start)).then_some(start)
            };
            entry.into_iter().for_each(|entry| self.follow(entry, flow));
        }
    }

    /// Adds the code from `start` to the next stop, and returns that. `None`: no decoded instruction begins there.
    fn add_stretch(&mut self, start: u64) -> Option<u64> {
        if !self.starts.contains(start) {
            self.pending.push(start);
            return None;
        }
        let end = self.stops.find(start + 1..u64::MAX, true).expect("each function ends at a stop");
        self.stops.insert(start);
        self.reached.set(start..end, true);
        Some(end)
    }

    /// Adds what a function's jumps reach within it. Most lead forwards, so one pass that marks their targets finds
    /// nearly all of it.
    fn sweep(&mut self, function: &Function, number: u32, flow: &Flow) {
        let (mut jumps, mut next) = (flow.branches.jumps_of(number).peekable(), Some(function.start));
        while let Some(start) = next {
            let end = self.add_stretch(start).unwrap_or_else(|| {
                self.reached.set(start..start + 1, false);
                start
            });
            while jumps.next_if(|&(address, _)| address < start).is_some() {}
            while let Some((_, target)) = jumps.next_if(|&(address, _)| address < end) {
                self.reached.insert(select_unpredictable(
                    target.wrapping_sub(start) < function.end - start,
                    target,
                    start,
                ));
                if !self.reached.contains(target) && function.contains(target) {
                    self.ahead.push(target);
                }
            }
            next = self.reached.find(end..function.end, true);
        }
        self.follow(function.start, flow);
    }

    /// Adds the code at an address and at those that are `ahead`, and all that it reaches.
    fn follow(&mut self, address: u64, flow: &Flow) {
        self.ahead.push(address);
        while let Some(start) = self.ahead.pop() {
            if !self.reached.contains(start)
                && let Some(end) = self.add_stretch(start)
                && let Some(function) = flow.index.find(start)
            {
                let leads = &flow.leads[flow.leads.partition_point(|lead| lead.address < start)..];
                self.ahead.extend(leads.iter().take_while(|lead| lead.address < end).map(|lead| lead.target));
                self.ahead.extend(flow.branches.targets(function as u32, start, end));
            }
        }
    }
}
