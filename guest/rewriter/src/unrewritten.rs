//! Searches code that runs as it is for instructions whose results differ in a replay. `cpuid` and `xgetbv` do not
//! count, because the hosts of a pair answer them alike.

use alloc::vec;

use iced_x86::{Decoder, DecoderOptions, FlowControl};

use crate::Trapped;

/// The name of such an instruction whose opcode is in these bytes. It may be a part of another one, or data.
pub fn may_have(code: &[u8]) -> Option<&'static str> {
    (0..code.len()).filter(|&at| code[at] == 0x0f).find_map(|at| match code[at + 1..] {
        [0x31, ..] => Some("rdtsc"),
        [0x01, 0xf9, ..] => Some("rdtscp"),
        [0xc7, 0xf0..=0xff, ..] => Some("rdrand"),
        _ => None,
    })
}

/// The name of such an instruction that direct jumps and calls within `code` reach from the one at offset `entry`.
pub fn reaches(code: &[u8], entry: usize) -> Option<&'static str> {
    may_have(code)?;
    let (mut is_seen, mut starts) = (vec![false; code.len()], vec![entry]);
    while let Some(at) = starts.pop() {
        if is_seen.get_mut(at).is_none_or(|is_seen| core::mem::replace(is_seen, true)) {
            continue;
        }
        let instruction = Decoder::with_ip(64, &code[at..], at as u64, DecoderOptions::NONE).decode();
        match Trapped::of(&instruction) {
            Some(Trapped::Rdtsc) => return Some("rdtsc"),
            Some(Trapped::Rdtscp) => return Some("rdtscp"),
            Some(Trapped::Random { .. }) => return Some("rdrand"),
            Some(Trapped::Rdpid { .. }) => return Some("rdpid"),
            Some(Trapped::Cpuid | Trapped::Xgetbv | Trapped::Rdpmc) | None => {}
        }
        let (next, target) = (instruction.next_ip() as usize, instruction.near_branch_target() as usize);
        match instruction.flow_control() {
            FlowControl::Next | FlowControl::IndirectCall => starts.push(next),
            FlowControl::Call if !instruction.is_call_near() => starts.push(next),
            FlowControl::Call | FlowControl::ConditionalBranch => starts.extend([next, target]),
            FlowControl::UnconditionalBranch => starts.push(target),
            _ => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_instruction_that_can_be_reached_counts() {
        // mov eax, 0x310f; ret; rdtsc; ret; jz -5; ret
        let code = [0xb8, 0x0f, 0x31, 0, 0, 0xc3, 0x0f, 0x31, 0xc3, 0x74, 0xfb, 0xc3];
        assert_eq!(
            [0, 6, 9, 11, 99].map(|entry| reaches(&code, entry)),
            [None, Some("rdtsc"), Some("rdtsc"), None, None]
        );
        assert_eq!(may_have(&code[..6]), Some("rdtsc"));
        assert_eq!(reaches(&[0x48, 0x0f, 0xc7, 0xf0, 0xc3], 0), Some("rdrand"));
        assert_eq!(reaches(&[0x0f, 0xa2, 0xeb, 0xfc, 0x0f, 0x31], 0), None, "a loop with cpuid");
    }
}
