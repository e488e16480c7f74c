//! Checks the code that a stub adds: safepoints, entries into the kernel, and what surrounds `xsave` and its kin.

use super::processor::{Processor, STATUS, Store};
use super::taint::prove_dead;
use super::{COMPONENTS, COUNTER, CPUID, Checker, EMULATION, TARGETS};
use iced_x86::{Code, Instruction, Mnemonic, Register};
use lockstep_rewriter::scratch;

/// More instructions than any addition has.
const MAX_STEPS: usize = 96;
const RAX: usize = 0;
const RCX: usize = 1;
const RDX: usize = 2;
const RBX: usize = 3;
const R11: usize = 11;

fn word(offset: u32) -> u64 {
    (TARGETS.scratch + offset).into()
}

/// Whether a stub may write to an address.
fn is_own(address: u64) -> bool {
    [TARGETS.count, TARGETS.doorbell].map(u64::from).contains(&address)
        || (word(0)..word(scratch::SIZE - 7)).contains(&address)
}

pub fn saves_state(one: &Instruction) -> bool {
    use Mnemonic::*;
    matches!(one.mnemonic(), Xsave | Xsave64 | Xsaveopt | Xsaveopt64 | Xsavec | Xsavec64 | Fxsave | Fxsave64)
        || matches!(one.code(), Code::Fnstenv_m28byte | Code::Fnsave_m108byte | Code::Xrstor_mem | Code::Xrstor64_mem)
}

impl<'a> Checker<'a> {
    /// A random state and its complement, so that each bit has both values.
    pub fn states(&mut self, rip: u64) -> [Processor<'a>; 2] {
        let (registers, flags) = ([(); 16].map(|()| self.random.next_u64()), self.random.next_u64());
        let stubs = (self.rewritten.stubs_at, &self.rewritten.stubs[..]);
        [0, u64::MAX].map(|flip| {
            let (registers, flags) = (registers.map(|value| value ^ flip), (flags ^ flip) as u32 & STATUS);
            let mut state = Processor { rip, registers, flags, stores: Vec::new(), loads: Vec::new(), stubs };
            (0..scratch::SIZE).step_by(8).for_each(|offset| state.store(word(offset), 8, self.random.next_u64()));
            state.store(word(scratch::PLACE), 8, 0);
            state
        })
    }

    /// Runs up to the next instruction that belongs to the program or the kernel. `is_operand`: the program's memory
    /// that it may use.
    fn run(&self, start: &Processor<'a>, is_operand: impl Fn(u64) -> bool) -> Result<Processor<'a>, String> {
        let mut state = start.clone();
        let mut one = self.in_stubs(state.rip);
        for _ in 0..MAX_STEPS {
            require!(state.execute(&one).is_some(), "the stub adds {:?} at {:#x}", one.mnemonic(), one.ip());
            one = self.in_stubs(state.rip);
            if self.offset(state.rip).is_none() || self.stands_for(state.rip).is_some() || saves_state(&one) {
                let read_only = [TARGETS.limit, TARGETS.ticks, TARGETS.seen_ticks].map(u64::from);
                let loads = state.loads.iter().copied().filter(|address| !read_only.contains(address));
                let mut used = state.stores[start.stores.len()..].iter().map(|store| store.address).chain(loads);
                require!(used.all(|at| is_own(at) || is_operand(at)), "{:#x} uses the program's memory", start.rip);
                return Ok(state);
            }
        }
        Err(format!("{:#x} does not end", start.rip))
    }

    /// Checks the code at `at`, which must do nothing for the program at `address`. Returns where it ends.
    pub fn addition(&mut self, at: u64, address: u64) -> Result<u64, String> {
        let first = self.in_stubs(at);
        if first.is_jmp_near() {
            require!(first.near_branch_target() != at, "{at:#x} does not end");
            return Ok(first.near_branch_target());
        }
        let [one, other] = self.states(at).map(|start| self.safepoint(&start, address));
        require!(one.clone()? == other?, "the end of {at:#x} depends on the program's state");
        one
    }

    fn safepoint(&mut self, start: &Processor<'a>, address: u64) -> Result<u64, String> {
        let (count, ticks) = (self.random.next_u64() >> 1, self.random.next_u64());
        let run = |limit, seen_ticks| {
            let mut start = start.clone();
            let words = [TARGETS.count, TARGETS.limit, TARGETS.ticks, TARGETS.seen_ticks, TARGETS.doorbell];
            for (address, value) in words.into_iter().zip([count, limit, ticks, seen_ticks, 0]) {
                start.store(address.into(), 8, value);
            }
            self.run(&start, |_| false)
        };
        let (fast, slow, tick) = (run(count + 2, !ticks)?, run(count + 1, ticks)?, run(0, !ticks)?);
        for (path, doorbell) in [(&fast, 0), (&slow, 1), (&tick, 1)] {
            let seen =
                [TARGETS.count, TARGETS.doorbell, TARGETS.scratch + scratch::PLACE].map(|at| path.load(at.into(), 8));
            require!(seen == [count + 1, doorbell, 0], "the safepoint before {address:#x} counts or stops wrongly");
            // Digests hash dead values too.
            require!(
                (path.registers, path.flags) == (fast.registers, fast.flags),
                "the paths differ before {address:#x}"
            );
        }
        let at_exit = |path: &Processor| {
            path.stores.iter().rfind(|store| store.address == TARGETS.doorbell.into()).map(|store| store.flags)
        };
        require!(
            at_exit(&slow) == at_exit(&tick),
            "an interrupt before {address:#x} sees flags that depend on the limit"
        );
        let is_equal = (0..scratch::SIZE).step_by(8).all(|at| fast.load(word(at), 8) == slow.load(word(at), 8));
        require!(is_equal && fast.rip == slow.rip, "the slow path leaves a trace before {address:#x}");
        let resumes = (tick.rip, tick.load(word(scratch::RESUME), 8));
        require!(resumes == (TARGETS.preempt.into(), address), "after a tick, it does not continue at {address:#x}");

        let changed = (0..16).filter(|&index| fast.registers[index] != start.registers[index]);
        let changed = changed.map(|index| Register::RAX + index as u32).collect();
        prove_dead(&self.file, &mut self.factory, (address, self.page), changed, fast.flags ^ start.flags)?;
        Ok(fast.rip)
    }

    /// Checks the replacement of a `syscall` or `cpuid`, which may use two of the registers that these overwrite.
    pub fn kernel_entry(&mut self, at: u64, original: &Instruction) -> Result<(), String> {
        let is_call = original.mnemonic() == Mnemonic::Syscall;
        let (entry, resume, spare) = if is_call { (TARGETS.syscall, RCX, R11) } else { (CPUID, RBX, RDX) };
        for mut expected in self.states(at) {
            let end = self.run(&expected, |_| false)?;
            (expected.registers[resume], expected.registers[spare]) = (original.next_ip(), end.registers[spare]);
            let is_right = (end.rip, end.registers, end.flags) == (entry.into(), expected.registers, expected.flags);
            require!(is_right, "{:#x} enters the kernel wrongly", original.ip());
        }
        Ok(())
    }

    /// Checks the way into the kernel for an instruction that it computes.
    pub fn emulation_entry(&mut self, at: u64, address: u64) -> Result<(), String> {
        for start in self.states(at) {
            let end = self.run(&start, |_| false)?;
            let shown = (end.rip, end.load(word(scratch::RESUME), 8), end.registers, end.flags);
            require!(
                shown == (EMULATION.into(), address, start.registers, start.flags),
                "{address:#x} enters the kernel wrongly"
            );
        }
        Ok(())
    }

    /// Checks the replacement of an `rdtsc` or `rdtscp`. Returns where its routine comes back to.
    pub fn counter_entry(&mut self, at: u64, original: &Instruction) -> Result<u64, String> {
        let mut back = None;
        for mut expected in self.states(at) {
            let end = self.run(&expected, |_| false)?;
            (expected.registers[RAX], expected.registers[RDX]) =
                (end.registers[RAX], *back.get_or_insert(end.registers[RDX]));
            if original.mnemonic() == Mnemonic::Rdtscp {
                expected.registers[RCX] = 0;
            }
            let is_right = (end.rip, end.registers, end.flags) == (COUNTER.into(), expected.registers, expected.flags);
            require!(
                is_right && end.load(word(scratch::RESUME), 8) == original.next_ip(),
                "{:#x} enters the kernel wrongly",
                original.ip()
            );
        }
        back.ok_or_else(|| "no state was tried".into())
    }

    /// Checks the replacement of an instruction that [saves state](saves_state). Returns where it ends.
    pub fn state_save(&mut self, at: u64, original: &Instruction) -> Result<u64, String> {
        // The mask has only a few bits, so one state may fit by chance.
        let states: Vec<_> = (0..16).flat_map(|_| self.states(at)).collect();
        let ends = states.iter().map(|start| self.state_save_from(start, original)).collect::<Result<Vec<_>, _>>()?;
        require!(ends.iter().all(|&end| end == ends[0]), "the end of {at:#x} depends on the program's state");
        Ok(ends[0])
    }

    fn state_save_from(&self, start: &Processor<'a>, original: &Instruction) -> Result<u64, String> {
        let (address, area) = (original.ip(), start.address(original, 0).ok_or("an operand without an address")?);
        let mut state = self.run(start, |_| false)?;
        let new = self.in_stubs(state.rip);
        let code = match original.code() {
            Code::Xsaveopt_mem => Code::Xsave_mem,
            Code::Xsaveopt64_mem => Code::Xsave64_mem,
            code => code,
        };
        require!(new.code() == code && state.address(&new, 0) == Some(area), "{address:#x} stores something else");

        let mut at_fault = state.registers;
        at_fault[..3].copy_from_slice(&scratch::BORROWED.map(|offset| state.load(word(offset), 8)));
        let is_known = self.offset(new.ip()).is_some_and(|offset| self.origins.borrows_registers(offset));
        let shown = (self.rewritten.origin(new.ip()), at_fault, state.flags);
        require!(
            is_known && shown == (Some(address), start.registers, start.flags),
            "a fault at {address:#x} shows the stub"
        );

        // The bytes of the area that get a value which is independent of the host, and their values.
        let components = start.registers[RAX] & u64::from(COMPONENTS);
        let legacy = |components: u64| {
            let x87 = (6..24).chain((32..160).filter(|at| at % 16 >= 10)).filter(|_| components & 1 != 0);
            Vec::from_iter(x87.chain((30..32).filter(|_| components & 6 != 0)).map(|offset| (offset, 0)))
        };
        let (emulated, has_mask): (Vec<(u64, u64)>, _) = match code {
            Code::Xsave_mem | Code::Xsave64_mem => {
                // The processor marks none of them as in use, and keeps the other bits.
                let others = start.registers[RBX] & 0xff & !components;
                state.store(area.wrapping_add(512), 1, others);
                ([legacy(components), vec![(512, others | components)]].concat(), true)
            }
            Code::Xsavec_mem | Code::Xsavec64_mem | Code::Xrstor_mem | Code::Xrstor64_mem => (Vec::new(), true),
            Code::Fxsave_m512byte | Code::Fxsave64_m512byte => (legacy(3), false),
            _ => ((12..26).map(|at| (at, 0)).chain([2, 3, 6, 7, 10, 11, 26, 27].map(|at| (at, 0xff))).collect(), false),
        };
        let mask = state.registers[RDX] << 32 | state.registers[RAX] & 0xffff_ffff;
        require!(!has_mask || mask == components, "{address:#x} saves the components {mask:#x}");

        state.rip = new.next_ip();
        let is_emulated = |at: u64| emulated.iter().any(|byte| byte.0 == at.wrapping_sub(area));
        let end = self.run(&state, is_emulated)?;
        let stays_inside =
            |store: &Store| is_own(store.address) || is_emulated(store.address.wrapping_add(store.bytes as u64 - 1));
        let has_value = emulated.iter().all(|&(offset, value)| end.load(area.wrapping_add(offset), 1) == value);
        require!(has_value && end.stores.iter().all(stays_inside), "{address:#x} leaves wrong bytes");
        require!((end.registers, end.flags) == (start.registers, start.flags), "{address:#x} changes registers");
        Ok(end.rip)
    }
}
