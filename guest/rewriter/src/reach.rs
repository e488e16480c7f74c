//! Decides which of the decoded bytes are code. A function may contain data that looks like instructions, and a patch
//! there would change what the program computes.
//!
//! Code is what jumps and calls reach from the start of a listed function, from a symbol, or from a jump table. The
//! rest, such as handlers of exceptions, counts only with *evidence*: a 32-bit distance that leads to another function
//! or to the file's data. Bytes that an instruction reads never count.

use crate::elf::Image;
use crate::functions::Function;
use crate::loops::{Branch, To};
use crate::original::Original;
use crate::scan::Call;
use crate::targets::AddressSet;
use alloc::vec::Vec;
use core::ops::Range;
use iced_x86::Mnemonic;

const MAX_INSTRUCTION_BYTES: u64 = 15;

/// How functions were found.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Table,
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
    pub operands: Vec<u64>,
    /// Bytes among the instructions that code reads.
    pub data: Vec<Range<u64>>,
    /// Addresses of code that has not been decoded yet.
    pending: Vec<u64>,
    reached: AddressSet,
}

/// The functions of one scan, and their control flow. All are sorted.
pub struct Flow<'a> {
    pub source: Source,
    pub functions: &'a [Function],
    pub branches: &'a [Branch],
    pub calls: &'a [Call],
    /// Addresses in jump tables and pointers.
    pub indirect: &'a AddressSet,
}

impl Reach {
    pub fn new(image: &Image) -> Self {
        let [starts, stops, evidence, reached] = [(); 4].map(|()| AddressSet::new(image));
        Reach { starts, stops, evidence, operands: Vec::new(), data: Vec::new(), pending: Vec::new(), reached }
    }

    /// Forgets what was decoded in a function.
    pub fn forget(&mut self, function: &Function) {
        self.starts.set(function.start..function.end, false);
        self.evidence.set(function.start..function.end, false);
        self.stops.set(function.start + 1..function.end, false);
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
        self.operands.sort_unstable();
        self.operands.dedup();
        for index in 0..self.operands.len() {
            let address = self.operands[index];
            // Data may follow a call that never returns.
            let may_end = |last: Original| !last.falls_through() || last.mnemonic() == Mnemonic::Hlt;
            if !self.stops.contains(address) && self.before_padding(image, address).is_some_and(may_end) {
                self.stops.insert(address);
            }
        }
        let listed = flow.functions.iter().map(|function| function.start).filter(|_| flow.source == Source::Table);
        for address in listed.chain(core::mem::take(&mut self.pending)).chain(image.function_symbols()) {
            self.follow(address, flow);
        }
        for branches in flow.branches.chunk_by(|a, b| a.function == b.function) {
            if branches.iter().any(|branch| branch.to == To::Indirect) {
                self.follow_tables(&flow.functions[branches[0].function as usize], flow);
            }
        }
        flow.functions.iter().for_each(|function| self.follow_evidence(image, function, flow));
        self.data.iter().for_each(|range| self.reached.set(range.clone(), false));
    }

    /// The last instruction before an address that is no `nop`.
    fn before_padding<'a>(&self, image: &Image<'a>, address: u64) -> Option<Original<'a>> {
        const MAX_PADDING: usize = 64;
        let before = core::iter::successors(self.before(image, address), |one| self.before(image, one.ip()));
        before.take(MAX_PADDING).find(|one| one.mnemonic() != Mnemonic::Nop)
    }

    fn has_operand_in(&self, range: Range<u64>) -> bool {
        self.operands.get(self.operands.partition_point(|&at| at < range.start)).is_some_and(|&at| at < range.end)
    }

    fn follow_tables(&mut self, function: &Function, flow: &Flow) {
        let mut at = function.start;
        while let Some(target) = flow.indirect.find(at..function.end, true) {
            at = target + 1;
            if self.starts.contains(target) && !self.has_operand_in(target..at) {
                self.follow(target, flow);
            }
        }
    }

    /// The exploration has reached all of this function from its start, and found only usual instructions. Unless code
    /// uses it as an operand, it is enough that a pointer leads to it, or that it follows other code.
    fn begins_with_code(&self, image: &Image, function: &Function, flow: &Flow) -> bool {
        let Function { start, end } = *function;
        let follows_code = || self.before_padding(image, start).is_some_and(|last| self.is_code(&last));
        self.evidence.find(start..end, true).is_some()
            || !self.has_operand_in(start..end) && (flow.indirect.contains(start) || follows_code())
    }

    fn follow_evidence(&mut self, image: &Image, function: &Function, flow: &Flow) {
        if flow.source == Source::Exploration && self.begins_with_code(image, function, flow) {
            self.follow(function.start, flow);
        }
        let mut at = function.start;
        while let Some(start) = self.reached.find(at..function.end, false) {
            at = self.stops.find(start + 1..function.end, true).unwrap_or(function.end);
            if let Some(evidence) = self.evidence.find(start..at, true) {
                self.follow(if self.has_operand_in(start..evidence) { evidence } else { start }, flow);
            }
        }
    }

    /// Adds the code at an address, and all that it reaches.
    fn follow(&mut self, address: u64, flow: &Flow) {
        let (mut first, mut ahead) = (Some(address), Vec::new());
        while let Some(start) = first.take().or_else(|| ahead.pop()) {
            if self.reached.contains(start) {
                continue;
            }
            if !self.starts.contains(start) {
                self.pending.push(start);
                continue;
            }
            // Each function ends at a stop, or with its segment.
            let end = self.stops.find(start + 1..u64::MAX, true).unwrap_or_else(|| self.stops.end_of_segment(start));
            self.stops.insert(start);
            self.reached.set(start..end, true);
            let calls = &flow.calls[flow.calls.partition_point(|call| call.address < start)..];
            ahead.extend(calls.iter().take_while(|call| call.address < end).map(|call| call.target));
            let branches = &flow.branches[flow.branches.partition_point(|branch| branch.address < start)..];
            for branch in branches.iter().take_while(|branch| branch.address < end) {
                if let To::Direct { target, .. } = branch.to {
                    ahead.push(target);
                }
            }
        }
    }
}
