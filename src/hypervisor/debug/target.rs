//! What gdb can do with a [`Session`].

use std::num::NonZeroUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use anyhow::Context;
use gdbstub::common::{Signal, Tid};
use gdbstub::target::ext::auxv::{Auxv, AuxvOps};
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::multithread::{
    MultiThreadBase, MultiThreadResume, MultiThreadResumeOps, MultiThreadSchedulerLocking,
    MultiThreadSchedulerLockingOps, MultiThreadSingleStep, MultiThreadSingleStepOps,
};
use gdbstub::target::ext::base::reverse_exec::{ReverseCont, ReverseContOps, ReverseStep, ReverseStepOps};
use gdbstub::target::ext::breakpoints::{Breakpoints, BreakpointsOps, SwBreakpoint, SwBreakpointOps};
use gdbstub::target::{Target, TargetError, TargetResult};
use gdbstub_arch::x86::X86_64_SSE;
use gdbstub_arch::x86::reg::X86_64CoreRegs;

use super::session::{Session, Stop};
use crate::execution::file_log::Watch;

/// What gdb has last told the guest to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Continue,
    Step,
    ReverseContinue,
    ReverseStep,
}

/// A session as gdb's remote protocol sees it.
pub struct Debugged {
    pub session: Session,
    pub order: Order,
    pub watch: Arc<Watch>,
    /// The guest runs, so data from gdb must interrupt it.
    pub runs: Arc<Mutex<bool>>,
}

impl Debugged {
    /// Does what gdb has ordered, to the next stop.
    pub fn obey(&mut self) -> anyhow::Result<Stop> {
        self.set_runs(true);
        let stop = match self.order {
            Order::Continue => self.session.go_on(),
            Order::Step => self.session.step(),
            Order::ReverseContinue => self.session.back(),
            Order::ReverseStep => self.session.step_back(),
        };
        self.set_runs(false);
        stop
    }

    fn set_runs(&self, now: bool) {
        let mut runs = self.runs.lock().expect("no thread panics while it holds this lock");
        *runs = now;
        // A pause is for this run only.
        self.watch.pause.store(false, SeqCst);
    }

    /// The running thread.
    pub fn running(&mut self) -> anyhow::Result<Tid> {
        NonZeroUsize::new(self.session.machine().running_thread() as usize).context("no thread runs")
    }
}

impl Target for Debugged {
    type Arch = X86_64_SSE;
    type Error = anyhow::Error;

    fn base_ops(&mut self) -> BaseOps<'_, Self::Arch, Self::Error> {
        BaseOps::MultiThread(self)
    }

    fn support_breakpoints(&mut self) -> Option<BreakpointsOps<'_, Self>> {
        Some(self)
    }

    fn support_auxv(&mut self) -> Option<AuxvOps<'_, Self>> {
        Some(self)
    }
}

impl MultiThreadBase for Debugged {
    fn read_registers(&mut self, registers: &mut X86_64CoreRegs, tid: Tid) -> TargetResult<(), Self> {
        let machine = self.session.machine();
        let waits = tid.get() != machine.running_thread() as usize;
        let threads = if waits { machine.threads() } else { Vec::new() };
        let values = match threads.into_iter().find(|thread| thread.number as usize == tid.get()) {
            Some(thread) => thread.registers(),
            // It runs, or it has just ended.
            None => machine.program_registers().map_err(|halt| TargetError::Fatal(halt.into()))?,
        };
        let [rax, rbx, rcx, rdx, rsi, rdi, rsp, rbp, r8, r9, r10, r11, r12, r13, r14, r15, rip, rflags] = values;
        *registers = X86_64CoreRegs {
            regs: [rax, rbx, rcx, rdx, rsi, rdi, rbp, rsp, r8, r9, r10, r11, r12, r13, r14, r15],
            eflags: rflags as u32,
            rip,
            ..X86_64CoreRegs::default()
        };
        Ok(())
    }

    /// Refused: a replay cannot go on from another state.
    fn write_registers(&mut self, _: &X86_64CoreRegs, _: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn read_addrs(&mut self, address: u64, bytes: &mut [u8], _: Tid) -> TargetResult<usize, Self> {
        match self.session.machine().read_virtual(address, bytes) {
            0 if !bytes.is_empty() => Err(TargetError::NonFatal),
            read => Ok(read),
        }
    }

    /// Refused, like registers.
    fn write_addrs(&mut self, _: u64, _: &[u8], _: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    /// The threads of the running process: the memory of others cannot be read now.
    fn list_active_threads(&mut self, found: &mut dyn FnMut(Tid)) -> anyhow::Result<()> {
        let machine = self.session.machine();
        let (threads, running) = (machine.threads(), machine.running_thread());
        let process = threads.iter().find(|thread| thread.number == running).map(|thread| thread.process);
        let own = threads.iter().filter(|thread| Some(thread.process) == process);
        own.filter_map(|thread| NonZeroUsize::new(thread.number as usize)).for_each(found);
        Ok(())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }
}

impl MultiThreadResume for Debugged {
    fn resume(&mut self) -> anyhow::Result<()> {
        Ok(())
    }

    fn clear_resume_actions(&mut self) -> anyhow::Result<()> {
        self.order = Order::Continue;
        Ok(())
    }

    /// All threads run as they did in the recorded run, whatever gdb wants.
    fn set_resume_action_continue(&mut self, _: Tid, _: Option<Signal>) -> anyhow::Result<()> {
        Ok(())
    }

    fn support_single_step(&mut self) -> Option<MultiThreadSingleStepOps<'_, Self>> {
        Some(self)
    }

    fn support_scheduler_locking(&mut self) -> Option<MultiThreadSchedulerLockingOps<'_, Self>> {
        Some(self)
    }

    fn support_reverse_step(&mut self) -> Option<ReverseStepOps<'_, Tid, Self>> {
        Some(self)
    }

    fn support_reverse_cont(&mut self) -> Option<ReverseContOps<'_, Tid, Self>> {
        Some(self)
    }
}

impl MultiThreadSchedulerLocking for Debugged {
    /// Has no effect either: other threads run when they ran.
    fn set_resume_action_scheduler_lock(&mut self) -> anyhow::Result<()> {
        Ok(())
    }
}

impl MultiThreadSingleStep for Debugged {
    fn set_resume_action_step(&mut self, _: Tid, _: Option<Signal>) -> anyhow::Result<()> {
        self.order = Order::Step;
        Ok(())
    }
}

impl ReverseCont<Tid> for Debugged {
    fn reverse_cont(&mut self) -> anyhow::Result<()> {
        self.order = Order::ReverseContinue;
        Ok(())
    }
}

impl ReverseStep<Tid> for Debugged {
    fn reverse_step(&mut self, _: Tid) -> anyhow::Result<()> {
        self.order = Order::ReverseStep;
        Ok(())
    }
}

impl Breakpoints for Debugged {
    fn support_sw_breakpoint(&mut self) -> Option<SwBreakpointOps<'_, Self>> {
        Some(self)
    }
}

impl SwBreakpoint for Debugged {
    fn add_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        self.session.add(address);
        Ok(true)
    }

    fn remove_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        Ok(self.session.remove(address))
    }
}

impl Auxv for Debugged {
    fn get_auxv(&self, offset: u64, length: usize, buffer: &mut [u8]) -> TargetResult<usize, Self> {
        let rest = self.session.auxiliary().get(offset as usize..).unwrap_or_default();
        let count = rest.len().min(length).min(buffer.len());
        buffer[..count].copy_from_slice(&rest[..count]);
        Ok(count)
    }
}
