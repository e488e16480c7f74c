//! Finds out which functions run only at their own address. Programs copy some code, as V8 does with its built-in
//! functions, and a jump to a stub would not survive that. Such code cannot refer to the file's data by distance, nor
//! call code that does.

use crate::elf::Image;
use crate::functions::Function;
use crate::loops::root;
use crate::scan::Call;
use alloc::vec::Vec;
use iced_x86::{Decoder, DecoderOptions};

/// For each function, whether it is tied to its address. `calls` are those of these functions.
pub fn find(image: &Image, functions: &[Function], calls: &[Call]) -> Vec<bool> {
    let mut parents: Vec<u32> = (0..functions.len() as u32).collect();
    for call in calls {
        let [caller, callee] = [call.from, call.to].map(|function| root(&mut parents, function));
        parents[caller as usize] = callee;
    }
    let refers_to_data = |function: &Function| {
        let code = &image.code(function.start).unwrap_or_default()[..(function.end - function.start) as usize];
        let mut instructions = Decoder::with_ip(64, code, function.start, DecoderOptions::NONE).into_iter();
        instructions.any(|one| one.is_ip_rel_memory_operand() && !image.has_instructions(one.ip_rel_memory_address()))
    };
    let mut is_tied = alloc::vec![false; functions.len()];
    for (index, function) in (0..).zip(functions) {
        let group = root(&mut parents, index) as usize;
        is_tied[group] = is_tied[group] || refers_to_data(function);
    }
    (0..functions.len() as u32).map(|index| is_tied[root(&mut parents, index) as usize]).collect()
}
