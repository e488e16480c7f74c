//! Shows [new code](lockstep_abi::pv::NEW_CODE) the `cpuid` of the host's first processor.
//!
//! If a stub can trap the instruction, it may run anywhere. Otherwise it must run on that processor. The guest sees no
//! difference, so the hosts of a pair need not agree. Trapping is off at other times, because it costs a write to an MSR
//! at each context switch.

use std::collections::BTreeMap;

use nix::libc;

use super::stub::layout::{ARCH_SET_CPUID, Call};
use crate::machine::processors;

/// The guest chooses the keys of the cache.
const MAX_ANSWERS: usize = 1024;

/// How a machine's stubs execute `cpuid`.
#[derive(Default)]
pub struct HostCpuid {
    has_new_code: bool,
    is_on_first: bool,
    /// Whether each stub traps it now. `None`: it cannot.
    traps: Vec<Option<bool>>,
    /// By leaf and subleaf. Each has cost two migrations of the thread.
    answers: BTreeMap<[u32; 2], [u32; 4]>,
}

impl HostCpuid {
    /// Notes the next stub, which starts with trapping on if it `can_trap`.
    pub fn add_stub(&mut self, can_trap: bool) {
        self.traps.push(can_trap.then_some(true));
    }

    pub fn set_new_code(&mut self, has_new_code: bool) {
        processors::stay_on_first(false);
        (self.has_new_code, self.is_on_first) = (has_new_code, false);
    }

    /// Prepares the turn of a stub, which begins with these calls.
    pub fn before_turn(&mut self, stub: usize, calls: &mut Vec<Call>) {
        match &mut self.traps[stub] {
            Some(traps) if *traps != self.has_new_code => {
                *traps = self.has_new_code;
                // It comes first, because a stub makes no call after one that fails.
                calls.insert(0, [libc::SYS_arch_prctl as u64, ARCH_SET_CPUID, u64::from(!*traps), 0, 0, 0, 0]);
            }
            None if self.has_new_code && !self.is_on_first => {
                self.is_on_first = true;
                processors::stay_on_first(true);
            }
            _ => {}
        }
    }

    /// The result of a trapped `cpuid`.
    pub fn answer(&mut self, question @ [leaf, subleaf]: [u32; 2]) -> [u32; 4] {
        if self.answers.len() == MAX_ANSWERS {
            self.answers.clear();
        }
        *self.answers.entry(question).or_insert_with(|| {
            self.is_on_first = false;
            processors::cpuid_of_first(leaf, subleaf)
        })
    }
}

#[cfg(test)]
mod tests {
    use nix::sched::{CpuSet, sched_getaffinity};
    use nix::unistd::Pid;

    use super::*;

    fn allowed_processors() -> usize {
        let allowed = sched_getaffinity(Pid::from_raw(0)).unwrap();
        (0..CpuSet::count()).filter(|&number| allowed.is_set(number) == Ok(true)).count()
    }

    #[test]
    fn new_code_is_pinned_only_if_its_stub_cannot_trap() {
        for can_trap in [true, false] {
            let mut cpuid = HostCpuid::default();
            cpuid.add_stub(can_trap);
            cpuid.set_new_code(false);
            let all = allowed_processors();
            for has_new_code in [false, true, false] {
                let mut calls = Vec::new();
                cpuid.set_new_code(has_new_code);
                (0..2).for_each(|_| cpuid.before_turn(0, &mut calls));
                let is_pinned = has_new_code && !can_trap && processors::is_software();
                assert_eq!(
                    (allowed_processors(), calls.len()),
                    (if is_pinned { 1 } else { all }, usize::from(can_trap))
                );
            }
        }
    }
}
