//! What gdb can do with a [`Session`].

use std::num::{NonZeroU64, NonZeroUsize};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};

use gdbstub::common::{Pid, Signal, Tid};
use gdbstub::stub::MultiThreadStopReason;
use gdbstub::target::ext::auxv::{Auxv, AuxvOps};
use gdbstub::target::ext::base::BaseOps;
use gdbstub::target::ext::base::multithread::{
    MultiThreadBase, MultiThreadResume, MultiThreadResumeOps, MultiThreadSchedulerLocking,
    MultiThreadSchedulerLockingOps, MultiThreadSingleStep, MultiThreadSingleStepOps,
};
use gdbstub::target::ext::base::reverse_exec::{
    ReplayLogPosition, ReverseCont, ReverseContOps, ReverseStep, ReverseStepOps,
};
use gdbstub::target::ext::breakpoints::{
    Breakpoints, BreakpointsOps, HwWatchpoint, HwWatchpointOps, SwBreakpoint, SwBreakpointOps, WatchKind,
};
use gdbstub::target::ext::exec_file::{ExecFile, ExecFileOps};
use gdbstub::target::ext::host_io::{
    HostIo, HostIoClose, HostIoCloseOps, HostIoErrno, HostIoError, HostIoFstat, HostIoFstatOps, HostIoOpen,
    HostIoOpenFlags, HostIoOpenMode, HostIoOpenOps, HostIoOps, HostIoPread, HostIoPreadOps, HostIoResult, HostIoStat,
};
use gdbstub::target::ext::monitor_cmd::{ConsoleOutput, MonitorCmd, MonitorCmdOps, outputln};
use gdbstub::target::ext::target_description_xml_override::{
    TargetDescriptionXmlOverride, TargetDescriptionXmlOverrideOps,
};
use gdbstub::target::ext::thread_extra_info::{ThreadExtraInfo, ThreadExtraInfoOps};
use gdbstub::target::{Target, TargetError, TargetResult};
use lockstep_machine::machine::run::debug::Who;
use nix::libc;

use super::files::Files;
use super::registers::{self, Linux64, Packet};
use super::session::{Reason, Session, Stop};
use crate::execution::file_log::Watch;

/// What gdb has last told the guest to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Order {
    Continue,
    Step(u32),
    /// gdb expects that no other thread stops.
    StepAlone(u32),
    ReverseContinue,
    ReverseStep(u32),
}

/// A session as gdb's remote protocol sees it.
pub struct Debugged {
    pub session: Session,
    order: Order,
    /// The thread of the last stop that gdb was told of.
    reported: u32,
    watch: Arc<Watch>,
    /// The guest runs, so data from gdb must interrupt it.
    runs: Arc<Mutex<bool>>,
    has_avx: bool,
    /// The guest's files, and the path of the program. The kernels of earlier releases do not tell which they map.
    files: Option<(Files, Vec<u8>)>,
    /// A word that reads as zero: see [`Files::linker_hook`].
    hidden: Option<u64>,
}

fn tid(thread: u32) -> Tid {
    NonZeroUsize::new(thread as usize).unwrap_or(NonZeroUsize::MIN)
}

/// gdb's number for a signal of which a process can crash.
fn signal(number: u32) -> Signal {
    match number as i32 {
        libc::SIGBUS => Signal::SIGBUS,
        libc::SIGSYS => Signal::SIGSYS,
        _ => Signal(number as u8),
    }
}

/// Copies the part of `bytes` that gdb asks for, and returns its length.
fn copy_part(bytes: &[u8], offset: u64, length: usize, buffer: &mut [u8]) -> usize {
    let rest = bytes.get(offset as usize..).unwrap_or_default();
    let count = rest.len().min(length).min(buffer.len());
    buffer[..count].copy_from_slice(&rest[..count]);
    count
}

impl Debugged {
    /// Prepares a session for gdb.
    pub fn new(mut session: Session, watch: Arc<Watch>, runs: Arc<Mutex<bool>>) -> anyhow::Result<Self> {
        let program = session.entry().map(|entry| session.area_after(entry)).transpose()?.flatten();
        let mut files = program.map(|area| Files::of(&mut session).map(|files| (files, area.name))).transpose()?;
        let hidden = files.as_mut().map(|(files, path)| files.linker_hook(&mut session, path)).transpose()?.flatten();
        let (reported, has_avx) = (session.current_thread(), session.machine().has_avx());
        Ok(Debugged { session, order: Order::Continue, reported, watch, runs, has_avx, files, hidden })
    }

    /// Does what gdb has ordered, to the next stop. `None`: gdb has interrupted it.
    pub fn obey(&mut self) -> anyhow::Result<Option<MultiThreadStopReason<u64>>> {
        let before = self.session.watched()?;
        self.files.iter_mut().for_each(|(files, _)| files.forget_areas());
        self.set_runs(true);
        let session = &mut self.session;
        // After a step alone, another thread may stand at a breakpoint.
        let is_untold = session.current_thread() != self.reported && session.is_at_breakpoint();
        let reason = match self.order {
            Order::Continue | Order::Step(_) if is_untold => Ok(Reason::Plain(Stop::Breakpoint)),
            Order::Continue => session.forward(None),
            Order::Step(thread) => session.step_thread(thread),
            Order::StepAlone(thread) => session.step_alone(thread),
            Order::ReverseContinue => session.backward(),
            Order::ReverseStep(thread) => session.step_backward(Who::Thread(thread)).map(Reason::Plain),
        };
        self.set_runs(false);
        let reason = reason?;
        self.reported = match self.order {
            Order::StepAlone(own) if self.session.threads().iter().any(|thread| thread.task.thread == own) => own,
            _ => self.session.current_thread(),
        };
        let after = self.session.watched()?;
        let changed = after.iter().zip(&before).find(|(after, before)| after != before).map(|(after, _)| after);
        let (tid, watched) = (tid(self.reported), changed.or(after.first()).map_or(0, |(range, _)| range.start));
        let watch = MultiThreadStopReason::Watch { tid, kind: WatchKind::Write, addr: watched };
        Ok(Some(match reason {
            Reason::Change => watch,
            Reason::Plain(Stop::Step) if changed.is_some() => watch,
            Reason::Plain(Stop::Step) => MultiThreadStopReason::SignalWithThread { tid, signal: Signal::SIGTRAP },
            Reason::Crash(number) => MultiThreadStopReason::SignalWithThread { tid, signal: signal(number) },
            Reason::Plain(Stop::Breakpoint) => MultiThreadStopReason::SwBreak(tid),
            Reason::Plain(Stop::Beginning) => {
                MultiThreadStopReason::ReplayLog { tid: Some(tid), pos: ReplayLogPosition::Begin }
            }
            Reason::Plain(Stop::End) => {
                MultiThreadStopReason::ReplayLog { tid: Some(tid), pos: ReplayLogPosition::End }
            }
            Reason::Plain(Stop::Paused) => return Ok(None),
        }))
    }

    /// The stop that gdb's interrupt has caused.
    pub fn interrupted(&self) -> MultiThreadStopReason<u64> {
        MultiThreadStopReason::SignalWithThread { tid: tid(self.reported), signal: Signal::SIGINT }
    }

    fn set_runs(&self, now: bool) {
        let mut runs = self.runs.lock().expect("no thread panics while it holds this lock");
        *runs = now;
        // A pause is for this run only.
        self.watch.pause.store(false, SeqCst);
    }

    fn file(&self, descriptor: u32) -> HostIoResult<&[u8], Self> {
        self.files.as_ref().and_then(|(files, _)| files.bytes(descriptor)).ok_or(HostIoError::Errno(HostIoErrno::EBADF))
    }
}

impl Target for Debugged {
    type Arch = Linux64;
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

    fn support_target_description_xml_override(&mut self) -> Option<TargetDescriptionXmlOverrideOps<'_, Self>> {
        Some(self)
    }

    fn support_monitor_cmd(&mut self) -> Option<MonitorCmdOps<'_, Self>> {
        Some(self)
    }

    fn support_exec_file(&mut self) -> Option<ExecFileOps<'_, Self>> {
        if self.files.is_some() { Some(self) } else { None }
    }

    fn support_host_io(&mut self) -> Option<HostIoOps<'_, Self>> {
        if self.files.is_some() { Some(self) } else { None }
    }
}

impl MultiThreadBase for Debugged {
    fn read_registers(&mut self, packet: &mut Packet, tid: Tid) -> TargetResult<(), Self> {
        let registers = self.session.registers(tid.get() as u32).map_err(TargetError::Fatal)?;
        *packet = Packet::of(&registers.ok_or(TargetError::NonFatal)?, self.has_avx);
        Ok(())
    }

    /// Refused: a replay cannot go on from another state.
    fn write_registers(&mut self, _: &Packet, _: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    fn read_addrs(&mut self, address: u64, bytes: &mut [u8], _: Tid) -> TargetResult<usize, Self> {
        if Some(address) == self.hidden && bytes.len() == size_of::<u64>() {
            bytes.fill(0);
            return Ok(bytes.len());
        }
        match self.session.read(address, bytes).map_err(TargetError::Fatal)? {
            0 if !bytes.is_empty() => Err(TargetError::NonFatal),
            read => Ok(read),
        }
    }

    /// Refused, like registers.
    fn write_addrs(&mut self, _: u64, _: &[u8], _: Tid) -> TargetResult<(), Self> {
        Err(TargetError::NonFatal)
    }

    /// The stopped thread comes first, because the first one stands in where gdb names none.
    fn list_active_threads(&mut self, found: &mut dyn FnMut(Tid)) -> anyhow::Result<()> {
        let others = self.session.threads().iter().map(|thread| thread.task.thread).filter(|it| *it != self.reported);
        [self.reported].into_iter().chain(others).map(tid).for_each(found);
        Ok(())
    }

    fn support_resume(&mut self) -> Option<MultiThreadResumeOps<'_, Self>> {
        Some(self)
    }

    fn support_thread_extra_info(&mut self) -> Option<ThreadExtraInfoOps<'_, Self>> {
        Some(self)
    }
}

impl ThreadExtraInfo for Debugged {
    fn thread_extra_info(&self, tid: Tid, buffer: &mut [u8]) -> anyhow::Result<usize> {
        let thread = self.session.threads().iter().find(|thread| thread.task.thread as usize == tid.get());
        Ok(thread.map_or(0, |thread| copy_part(thread.name.as_bytes(), 0, usize::MAX, buffer)))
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
    fn set_resume_action_scheduler_lock(&mut self) -> anyhow::Result<()> {
        if let Order::Step(thread) = self.order {
            self.order = Order::StepAlone(thread);
        }
        Ok(())
    }
}

impl MultiThreadSingleStep for Debugged {
    fn set_resume_action_step(&mut self, tid: Tid, _: Option<Signal>) -> anyhow::Result<()> {
        self.order = Order::Step(tid.get() as u32);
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
    fn reverse_step(&mut self, tid: Tid) -> anyhow::Result<()> {
        self.order = Order::ReverseStep(tid.get() as u32);
        Ok(())
    }
}

impl Breakpoints for Debugged {
    fn support_sw_breakpoint(&mut self) -> Option<SwBreakpointOps<'_, Self>> {
        Some(self)
    }

    fn support_hw_watchpoint(&mut self) -> Option<HwWatchpointOps<'_, Self>> {
        Some(self)
    }
}

impl SwBreakpoint for Debugged {
    fn add_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        self.session.try_add(address).map_err(TargetError::Fatal)
    }

    fn remove_sw_breakpoint(&mut self, address: u64, _: usize) -> TargetResult<bool, Self> {
        Ok(self.session.remove(address))
    }
}

impl HwWatchpoint for Debugged {
    fn add_hw_watchpoint(&mut self, address: u64, bytes: u64, kind: WatchKind) -> TargetResult<bool, Self> {
        if kind != WatchKind::Write {
            crate::note!("rwatch and awatch are not possible: only changes of memory can be watched");
        }
        Ok(kind == WatchKind::Write && self.session.add_watchpoint(address..address.saturating_add(bytes)))
    }

    fn remove_hw_watchpoint(&mut self, address: u64, bytes: u64, _: WatchKind) -> TargetResult<bool, Self> {
        Ok(self.session.remove_watchpoint(&(address..address.saturating_add(bytes))))
    }
}

impl MonitorCmd for Debugged {
    fn handle_monitor_cmd(&mut self, command: &[u8], mut out: ConsoleOutput<'_>) -> anyhow::Result<()> {
        let count =
            str::from_utf8(command).ok().and_then(|text| text.strip_prefix("false-writes ")?.trim().parse().ok());
        match count.map(NonZeroU64::get) {
            Some(count) => self.session.false_writes = count,
            None => outputln!(
                out,
                "monitor false-writes N: a command follows N writes to other bytes of watched pages one by one (now {})",
                self.session.false_writes
            ),
        }
        Ok(())
    }
}

impl Auxv for Debugged {
    fn get_auxv(&self, offset: u64, length: usize, buffer: &mut [u8]) -> TargetResult<usize, Self> {
        Ok(copy_part(self.session.auxiliary(), offset, length, buffer))
    }
}

impl TargetDescriptionXmlOverride for Debugged {
    fn target_description_xml(
        &self,
        _: &[u8],
        offset: u64,
        length: usize,
        buffer: &mut [u8],
    ) -> TargetResult<usize, Self> {
        Ok(copy_part(registers::description(self.has_avx).as_bytes(), offset, length, buffer))
    }
}

impl ExecFile for Debugged {
    fn get_exec_file(
        &self,
        _: Option<Pid>,
        offset: u64,
        length: usize,
        buffer: &mut [u8],
    ) -> TargetResult<usize, Self> {
        Ok(self.files.as_ref().map_or(0, |(_, program)| copy_part(program, offset, length, buffer)))
    }
}

impl HostIo for Debugged {
    fn support_open(&mut self) -> Option<HostIoOpenOps<'_, Self>> {
        Some(self)
    }

    fn support_close(&mut self) -> Option<HostIoCloseOps<'_, Self>> {
        Some(self)
    }

    fn support_pread(&mut self) -> Option<HostIoPreadOps<'_, Self>> {
        Some(self)
    }

    fn support_fstat(&mut self) -> Option<HostIoFstatOps<'_, Self>> {
        Some(self)
    }
}

impl HostIoOpen for Debugged {
    fn open(&mut self, path: &[u8], flags: HostIoOpenFlags, _: HostIoOpenMode) -> HostIoResult<u32, Self> {
        let Some((files, _)) = self.files.as_mut().filter(|_| flags == HostIoOpenFlags::O_RDONLY) else {
            return Err(HostIoError::Errno(HostIoErrno::EROFS));
        };
        files.open(&mut self.session, path).map_err(HostIoError::Fatal)?.ok_or(HostIoError::Errno(HostIoErrno::ENOENT))
    }
}

impl HostIoClose for Debugged {
    fn close(&mut self, descriptor: u32) -> HostIoResult<(), Self> {
        let was_open = self.files.as_mut().is_some_and(|(files, _)| files.close(descriptor));
        was_open.then_some(()).ok_or(HostIoError::Errno(HostIoErrno::EBADF))
    }
}

impl HostIoPread for Debugged {
    fn pread(&mut self, descriptor: u32, count: usize, offset: u64, buffer: &mut [u8]) -> HostIoResult<usize, Self> {
        Ok(copy_part(self.file(descriptor)?, offset, count, buffer))
    }
}

impl HostIoFstat for Debugged {
    fn fstat(&mut self, descriptor: u32) -> HostIoResult<HostIoStat, Self> {
        let st_size = self.file(descriptor)?.len() as u64;
        Ok(HostIoStat {
            st_dev: 0,
            st_ino: 0,
            st_mode: HostIoOpenMode::S_IFREG | HostIoOpenMode::S_IRUSR,
            st_nlink: 1,
            st_uid: 0,
            st_gid: 0,
            st_rdev: 0,
            st_size,
            st_blksize: 512,
            st_blocks: st_size.div_ceil(512),
            st_atime: 0,
            st_mtime: 0,
            st_ctime: 0,
        })
    }
}
