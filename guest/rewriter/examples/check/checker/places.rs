//! Checks where the patches are, against a plain disassembly of the functions.

use super::file::File;
use super::{end, is_emulated, is_replaced};
use iced_x86::{Decoder, DecoderOptions, Instruction, Mnemonic};
use lockstep_rewriter::Patch;
use std::ops::Range;

/// The instructions of all functions that have no invalid one.
fn instructions(file: &File) -> impl Iterator<Item = Instruction> {
    let decode = |function: Range<u64>| {
        let code = file.bytes(function.start).get(..(function.end - function.start) as usize)?;
        let decoder = Decoder::with_ip(64, code, function.start, DecoderOptions::NONE);
        decoder.into_iter().map(|one| (!one.is_invalid()).then_some(one)).collect::<Option<Vec<_>>>()
    };
    file.functions().into_iter().filter_map(decode).flatten()
}

/// The last patch that changes one of these bytes.
pub fn touching(patches: &[Patch], start: u64, bytes: usize) -> Option<&Patch> {
    let before = patches.partition_point(|patch| patch.address < start.saturating_add(bytes as u64));
    patches[..before].last().filter(|patch| start < end(patch))
}

/// What is wrong with the places of the patches.
pub fn misplaced(file: &File, patches: &[Patch]) -> Vec<String> {
    let overlaps = patches.windows(2).filter(|two| end(&two[0]) > two[1].address);
    let mut faults: Vec<String> = overlaps.map(|two| format!("two patches overlap at {:#x}", two[1].address)).collect();
    for one in instructions(file) {
        let mut report = |patch: Option<&Patch>, what| {
            faults.extend(patch.map(|patch| format!("the patch at {:#x} {what} {:#x}", patch.address, one.ip())));
        };
        report(touching(patches, one.ip(), one.len()).filter(|patch| patch.address > one.ip()), "is inside of");
        if one.is_ip_rel_memory_operand() && !matches!(one.mnemonic(), Mnemonic::Lea | Mnemonic::Nop) {
            report(touching(patches, one.ip_rel_memory_address(), one.memory_size().size()), "is read by");
        }
        if let target @ 1.. = one.near_branch_target() {
            let is_inside =
                |patch: &&Patch| ![patch.address, file.instruction(patch.address).next_ip()].contains(&target);
            report(touching(patches, target, 1).filter(is_inside), "is entered in its middle from");
        }
    }
    faults
}

/// The instructions that a replay needs a patch for, but that have none. That is right only if they are data.
pub fn missed(file: &[u8], patches: &[Patch]) -> Vec<u64> {
    let is_missed =
        |one: &Instruction| (is_emulated(one) || is_replaced(one)) && touching(patches, one.ip(), 1).is_none();
    instructions(&File::read(file)).filter(is_missed).map(|one| one.ip()).collect()
}
