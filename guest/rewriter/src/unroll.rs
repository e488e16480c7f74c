//! Copies a short loop into a stub several times, so that its rounds share one safepoint.

use crate::detour::Detour;
use crate::liveness::Free;
use crate::original::Original;
use crate::stubs::Stubs;
use alloc::vec::Vec;

impl Stubs {
    /// `body` ends with the backward jump. Each copy begins at the detour, and the last one has the safepoint. No jump
    /// within the loop may skip either.
    pub fn unroll(&mut self, body: &[Original], rounds: usize, detour: Detour, safepoint: Option<(u64, Free)>) {
        let (stub, end) = (self.next(), body.last().map_or(0, |last| last.next_ip()));
        let (before, after) = body.split_at(body.partition_point(|one| one.ip() < detour.start));
        // Forward jumps within the loop that wait for the next copy of their target: that, and the end of the jump.
        let mut jumps: Vec<(u64, u64)> = Vec::new();
        for round in 1..=rounds {
            for one in after.iter().chain(before) {
                jumps.extract_if(.., |jump| jump.0 == one.ip()).for_each(|(_, jump)| self.lead(jump, self.next()));
                if let Some((address, free)) = safepoint.filter(|&(at, _)| at == one.ip() && round == rounds) {
                    self.safepoint(address, free);
                }
                if round == 1 && detour.covered == Some(one.ip()) {
                    self.cover(one.ip());
                }
                if one.next_ip() == end {
                    self.leave_unless(one);
                } else {
                    self.relocate(one);
                    if one.is_jcc_short_or_near() && one.near_branch_target() < end {
                        jumps.push((one.near_branch_target(), self.next()));
                    }
                }
            }
        }
        jumps.into_iter().for_each(|(_, jump)| self.lead(jump, stub));
        self.jump(stub);
    }

    /// Replaces the backward jump, whose target comes next.
    fn leave_unless(&mut self, jump: &Original) {
        self.replace(jump.ip());
        if jump.falls_through() {
            let mut opposite = **jump;
            opposite.negate_condition_code();
            self.conditional_jump(opposite.condition_code(), jump.next_ip());
        } else {
            self.code.push(0x90); // nop: a place for a breakpoint on the jump
        }
    }

    /// Changes the target of a jump in the stubs. `jump` is the address after it.
    fn lead(&mut self, jump: u64, to: u64) {
        let end = self.code.len() - (self.next() - jump) as usize;
        self.code[end - 4..end].copy_from_slice(&(to.wrapping_sub(jump) as u32).to_le_bytes());
    }
}
