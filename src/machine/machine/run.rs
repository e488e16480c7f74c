//! The machine: runs the guest from one execution point to the next, and calls [`Inputs`] and [`Outputs`] there.
//!
//! ```text
//!          ┌────────────────────── settle at an execution point ─────────────────────┐
//!          │  set the limit → next event? ──yes──► deliver it ──► again              │
//!          │                      │ no                                               │
//!          │                      ▼                                                  │
//!          │  inject a pending interrupt, or have the next safepoint stop            │
//!          └──────────────────────┬──────────────────────────────────────────────────┘
//!                                 ▼
//!                              KVM_RUN ──► exit: exits += 1, devices act  ──► settle
//!                                      ──► doorbell: nothing counted      ──► settle
//!                                      ──► interrupt window: inject       ──► KVM_RUN (guests without safepoints)
//!                                      ──► signal: call `interrupted`     ──► KVM_RUN
//!                                      ──► signal, and an event is overdue: log the state, exits += 1 ──► settle
//! ```
//!
//! In [safe mode](super::safe_mode), the state is also logged before each exit and doorbell is handled.

use std::sync::Arc;

use super::blank::Blank;
use super::blocks::Requests;
use super::boot::BootError;
use super::execution_point::ExecutionPoint;
use super::interface::{Control, EndReason, Event, Halt, Inputs, Outputs, Readiness, Until};
use super::memory::{Memory, MemoryError};
use super::memory_digest::MemoryDigest;
use super::packets::Packets;
use super::pages::Pages;
use super::processors;
use super::revision::Revision;
use super::root_image::RootImageError;
use super::safe_mode::SafeMode;
use super::safepoint::{NO_LIMIT, Safepoints};
use super::snapshot::{Boot, StateError};
use super::system_calls::{CallNames, Tracer};
use super::threads::Shown;
use super::vcpu::{Exit, KvmError, RepeatedExit, Vcpu, traps};
use super::vcpu_state::VcpuState;
use super::watchdog::Watchdog;
use crate::machine::devices::pv::describe_cpu;
use crate::machine::devices::{Devices, streams};
use lockstep_abi::{port, pv, safepoint, virtio};

pub mod debug;
mod discard;
mod flags;
mod hang;
mod images;
mod incident;
mod preempt;
mod state;

pub use hang::PANIC_STATUS;
use preempt::Next;

/// Why a machine cannot be created.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// KVM.
    #[error(transparent)]
    Kvm(#[from] KvmError),
    /// The guest image or its boot.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The memory.
    #[error(transparent)]
    Memory(#[from] MemoryError),
    /// The root image.
    #[error(transparent)]
    RootImage(#[from] RootImageError),
    /// The state to continue from.
    #[error(transparent)]
    State(#[from] StateError),
}

/// Whether a machine can take digests. Tracking costs a page fault for each page written between two digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tracking {
    /// No digests: an unprotected run.
    Off,
    /// Digests.
    On,
}

/// State of the last exit's device access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// There is none, or it is complete.
    None,
    /// The next `KVM_RUN` completes it.
    Pending,
    /// It is complete, and the same instruction makes another access.
    Another,
}

const VIRTIO_BASE: u64 = virtio::MMIO_BASE;
const VIRTIO_SIZE: u64 = virtio::MMIO_STRIDE * virtio::SLOTS;

/// Offset of `address` in the `size` bytes from `base`, if it lies there.
fn offset_in(address: u64, base: u64, size: u64) -> Option<u64> {
    address.checked_sub(base).filter(|&offset| offset < size)
}

/// The deterministic machine: one vCPU, its memory, its devices.
pub struct Machine {
    pub(super) vcpu: Vcpu,
    pub(super) memory: Memory,
    pub(super) devices: Devices,
    pub(super) safepoints: Safepoints,
    pub(super) safe_mode: SafeMode,
    pub(super) at: ExecutionPoint,
    /// The last exit was `hlt` and no interrupt has come since.
    pub(super) halted: bool,
    /// The last exit was a write to the waiting port and no event has come since.
    pub(super) waiting: bool,
    pub(super) access: Access,
    /// With tracking: the digest of memory.
    pub(super) digest: Option<MemoryDigest>,
    /// What it boots from, also after every reset.
    pub(super) boot: Arc<Boot>,
    pub(super) revision: Revision,
    /// The processor state after power-on, for resets.
    pub(super) power_on_state: VcpuState,
    pub(super) pages: Pages,
    /// The operator has paused the machine. The machine itself ignores this flag; it is part of the state that it hands
    /// out.
    pub(super) paused: bool,
    /// A capture was requested in the middle of an instruction. It is due at the next execution point between two
    /// instructions.
    pub(super) capture_due: bool,
    /// Outgoing packets; a field only to reuse the allocation.
    pub(super) packets: Packets,
    /// Outgoing disk requests; a field only to reuse the allocation.
    pub(super) requests: Requests,
    /// Shows the system calls of Linux programs.
    pub(super) tracer: Option<Tracer>,
    /// The state of a debugger's replay.
    pub(super) debug: Option<debug::Debug>,
    /// The last run has ended between two execution points.
    pub(super) between_points: bool,
    pub(super) watchdog: Watchdog,
}

impl Machine {
    /// Makes the machine that `boot` describes, ready to run its first instruction.
    pub fn new(boot: &Boot, tracking: Tracking) -> Result<Self, MachineError> {
        Self::of_revision(Revision::of(boot), boot, tracking)
    }

    /// The same for the replay of a log that this revision of the machine has recorded.
    pub fn of_revision(revision: Revision, boot: &Boot, tracking: Tracking) -> Result<Self, MachineError> {
        Blank::new(boot, tracking)?.boot(revision)
    }

    /// Makes a machine that was restored from a state behave as this revision, to replay the log after that state.
    pub fn with_revision(self, revision: Revision) -> Self {
        Machine { revision, ..self }
    }

    /// The revision as which it behaves.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Sets the wall clock at boot, which the guest can read, in nanoseconds since 1970 UTC. Call it before the first
    /// run.
    pub fn set_boot_time(&mut self, boot_time_ns: u64) {
        assert_eq!(self.at, ExecutionPoint::BOOT, "the boot time is part of what the guest boots with");
        Arc::make_mut(&mut self.boot).boot_time_ns = boot_time_ns;
        self.devices.pv.set_wall_offset(boot_time_ns, &self.memory);
    }

    /// The handle to the guest's pages.
    pub fn pages(&self) -> Pages {
        self.pages.clone()
    }

    /// What it has booted from.
    pub fn boot(&self) -> &Arc<Boot> {
        &self.boot
    }

    /// Whether the operator has paused the machine.
    pub fn paused(&self) -> bool {
        self.paused
    }

    /// The handle to the guest's safepoint page.
    pub fn safepoints(&self) -> Safepoints {
        self.safepoints.clone()
    }

    /// The handle to its safe mode.
    pub fn safe_mode(&self) -> SafeMode {
        self.safe_mode.clone()
    }

    /// The current execution point.
    pub fn at(&self) -> ExecutionPoint {
        self.at
    }

    /// The disk requests that have not completed, in the order in which the guest made them. The host of a machine that
    /// was made from a state must carry them out (again).
    pub fn disk_in_flight(&self) -> Requests {
        self.devices.disk_in_flight(&self.memory)
    }

    /// Passes these system calls of Linux programs to [`Outputs::report`] from now on; `None`: none. This does not
    /// change the execution.
    pub fn show_system_calls(&mut self, names: Option<CallNames>) {
        match &names {
            Some(names) => self.safepoints.show_only(safepoint::CALLS, u64::MAX, &names.subjects()),
            None => self.safepoints.show(0),
        }
        self.tracer = names.map(Tracer::new);
    }

    /// Runs the guest until it ends. After an error, do not run the machine again, except after [`Halt::Requested`].
    pub fn run<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<EndReason, Halt> {
        let result = self.run_to_end(interface);
        processors::pin(None);
        self.tracer.iter_mut().flat_map(Tracer::unfinished).for_each(|line| interface.report(&line));
        result
    }

    fn run_to_end<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<EndReason, Halt> {
        if self.devices.pv.new_code || processors::is_hybrid() {
            self.vcpu.set_new_code(self.devices.pv.new_code);
        }
        let reason = loop {
            if !std::mem::take(&mut self.between_points)
                && let Some(reason) = self.settle(interface)?
            {
                break reason;
            }
            if let Some(reason) = self.execute(interface)? {
                break reason;
            }
        };
        interface.ended(self.at, &reason)?;
        Ok(reason)
    }

    /// Delivers all events that are due at this execution point, and an interrupt if the guest can take one.
    fn settle<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        if std::mem::take(&mut self.capture_due) {
            self.capture(interface)?;
        }
        loop {
            self.debugger_settles()?;
            // Set the limit before asking for events: an event that arrives in between moves the limit again.
            let until = interface.run_until(self.at)?;
            self.safepoints.set_limit(match until {
                Until::Exit => NO_LIMIT,
                Until::Poll(count) => count,
            });
            let pending = self.devices.pic.pending();
            if self.halted && !self.vcpu.interrupts_on() {
                return Ok(Some(EndReason::HaltedForever));
            }
            let ready = Readiness {
                idle: (self.halted || self.waiting) && !pending,
                console_room: self.devices.console_room(&self.memory),
                packet_room: self.devices.packet_room(&self.memory),
                offloads: self.devices.offloads(),
                timer_period_ns: self.devices.pit.period_ns(),
                time_record: self.devices.pv.has_time_record(),
                wall_offset_ns: self.devices.pv.wall_offset_ns(),
            };
            if ready.idle {
                self.watchdog.reset();
                // No tick may follow for hours.
                self.devices.streams.vitals(&self.memory).inspect(|vitals| interface.observe_vitals(vitals));
            }
            let (streams, memory) = (&self.devices.streams, &self.memory);
            interface.observe(streams.kernel_state(memory));
            interface.observe_containers(streams.containers_version(memory), &|| streams.containers(memory));
            let event = interface.event(self.at, ready)?;
            // A waiting guest does not wait for these: digests, captures, operator's commands, the time.
            self.waiting &= match event {
                None | Some(Event::Digest | Event::Capture | Event::Control(_)) => true,
                Some(Event::Clock(_) | Event::WallClock(_) | Event::Preemption(_)) => true,
                Some(Event::Tick | Event::Console(_) | Event::Packets(_) | Event::Disk(_) | Event::Stop) => false,
            };
            match event {
                Some(Event::Tick) => {
                    self.devices.tick();
                    transmit(&mut self.devices, &self.memory, self.at, interface)?;
                    if let Some(reason) = self.check_vitals(interface)? {
                        return Ok(Some(reason));
                    }
                }
                Some(Event::Console(input)) => self.devices.receive_input(&input, &self.memory),
                Some(Event::Packets(packets)) => self.devices.receive_packets(&self.memory, &packets),
                Some(Event::Disk(completions)) => self.devices.complete_requests(&self.memory, completions),
                Some(Event::Clock(ns)) => self.devices.pv.write_clock(ns, &self.memory),
                Some(Event::WallClock(offset_ns)) => self.devices.pv.set_wall_offset(offset_ns, &self.memory),
                Some(Event::Control(Control::Reset)) => {
                    transmit(&mut self.devices, &self.memory, self.at, interface)?;
                    self.reset()?;
                    self.tell_of_forgotten(interface);
                }
                Some(Event::Control(Control::Pause)) => self.paused = true,
                Some(Event::Control(Control::Resume)) => self.paused = false,
                Some(Event::Control(Control::Switch)) => {}
                Some(Event::Control(Control::Attach(image))) => self.attach(image)?,
                Some(Event::Control(Control::PowerButton)) => {
                    if !self.devices.pv.press_power_button(&self.memory) {
                        return Ok(Some(EndReason::Stopped));
                    }
                }
                Some(Event::Preemption(parts)) => {
                    if !self.has_other_pages_of(&parts)? {
                        interface.refuse_preemption(self.at)?;
                    } else if self.skip_to_preemption(&parts)? == Next::Exit {
                        return Ok(None);
                    }
                }
                Some(Event::Capture) => self.capture(interface)?,
                Some(Event::Digest) => {
                    let digest = self.digest().map_err(failed("take a digest"))?;
                    interface.digest(self.at, digest)?;
                }
                Some(Event::Stop) => return Ok(Some(EndReason::Stopped)),
                None if ready.idle => {} // no event yet: ask again
                None => break,
            }
        }
        self.waiting = false;
        self.deliver_interrupt().map_err(failed("inject an interrupt"))?;
        Ok(None)
    }

    /// Injects a pending interrupt here if the guest can take it. Otherwise the guest takes it at its next safepoint,
    /// or at an exit before that.
    ///
    /// For a guest without safepoints, this requests KVM's interrupt window instead. Guests with safepoints do not use
    /// it, because KVM's software virtualisation (PVM) can report the window late: if the guest opens it for only a few
    /// instructions at ring 0, PVM emulates them in runs whose length depends on the host. In 2 of 100,000 interrupts,
    /// a second interrupt that was pending at a `hlt` came one instruction later in the replay.
    fn deliver_interrupt(&mut self) -> Result<(), KvmError> {
        let mut pending = self.devices.pic.pending();
        if pending {
            // The current instruction must be complete before the guest takes the interrupt. Always completing it here
            // also makes the result independent of earlier register reads, which complete it too.
            if self.complete_access()? && self.vcpu.accepts_interrupt() {
                let vector = self.devices.pic.acknowledge();
                self.vcpu.inject(vector)?;
                self.halted = false;
                pending = self.devices.pic.pending();
            }
        }
        if (pending || self.devices.preemption.is_preempted) && self.safepoints.page().is_some() {
            self.safepoints.stop_at_next();
            pending = false;
        }
        self.vcpu.request_window(pending);
        Ok(())
    }

    /// Completes the last exit's access. False: the instruction makes another access, which is the next exit.
    fn complete_access(&mut self) -> Result<bool, KvmError> {
        if self.access == Access::Pending {
            let whole = self.vcpu.complete_access()?;
            self.access = if whole { Access::None } else { Access::Another };
        }
        Ok(self.access == Access::None)
    }

    /// Runs the guest to its next execution point. `Some` if it has ended.
    fn execute<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<Option<EndReason>, Halt> {
        let least_count = self.least_count();
        let description = *self.vcpu.description();
        let watched_vm = self.debug.is_some().then(|| self.vcpu.vm().clone());
        self.devices.preemption.is_preempted = false;
        let mut is_safe = self.begin_in_safe_mode(interface)?;
        let mut deferred_until = None;
        loop {
            self.set_traps().map_err(failed("set breakpoints"))?;
            let exit = self.vcpu.run();
            let was_protected = match (&mut self.debug, &watched_vm) {
                (Some(debug), Some(vm)) => debug.has_run(vm).map_err(failed("watch memory"))?,
                _ => false,
            };
            let exit = match exit {
                Ok(exit) => exit,
                Err(error) => {
                    let is_watched = was_protected && self.vcpu.is_memory_fault(&error);
                    return Err(if is_watched { self.writes_watched() } else { failed("run the vCPU")(error) });
                }
            };
            match exit {
                Exit::Interrupted => {
                    interface.interrupted(self.at).inspect_err(|_| self.between_points = true)?;
                    if interface.is_overdue() {
                        if self.preempt(interface, is_safe, &mut deferred_until)? {
                            return Ok(None);
                        }
                        if let Some(reason) = self.end_if_stuck(interface, is_safe)? {
                            return Ok(Some(reason));
                        }
                    }
                    continue;
                }
                Exit::InterruptWindow => {
                    self.access = Access::None;
                    self.deliver_interrupt().map_err(failed("inject an interrupt"))?;
                    continue;
                }
                // This is no execution point, because it depends on what the host wants to see.
                Exit::MmioWrite { address, data }
                    if address == pv::BASE + pv::THREAD && self.revision >= Revision::V4 =>
                {
                    let shown = data.try_into().map_or(0, u64::from_le_bytes);
                    self.access = Access::Pending;
                    if self.debug.is_some() {
                        return Err(self.debugger_sees(shown));
                    }
                    if let Some(line) = self.thread_shown(shown) {
                        interface.report(&line);
                    }
                    continue;
                }
                _ if is_safe => {
                    is_safe = false;
                    let exit = RepeatedExit::of(&exit);
                    self.log_exit(interface, exit, least_count)?;
                    continue;
                }
                Exit::MmioWrite { address, .. } if address == pv::BASE + pv::DOORBELL => {
                    self.access = Access::Pending;
                    let count = self.safepoints.count_or(least_count);
                    if count < self.at.polls {
                        return Ok(Some(self.safepoints_went_back()));
                    }
                    if count > self.at.polls {
                        self.at.polls = count;
                    } else {
                        // The guest rang the doorbell without passing a safepoint: count it like any other access.
                        self.at.exits += 1;
                    }
                    self.safepoints.set_exits(self.at.exits);
                    return Ok(None);
                }
                // A debugger's breakpoint is no execution point.
                Exit::PortWrite { port: traps::PORT, .. } if self.debug.is_some() => return Err(self.trapped()),
                _ => {}
            }
            let count = self.safepoints.count_or(least_count);
            if count < self.at.polls {
                return Ok(Some(self.safepoints_went_back()));
            }
            self.at = ExecutionPoint::new(self.at.exits + 1, count);
            self.safepoints.set_exits(self.at.exits);
            let at = self.at;
            self.access = Access::None;
            if !matches!(exit, Exit::PortWrite { port: port::COM1, .. }) {
                // The guest does something else now, so the console output so far is complete.
                transmit(&mut self.devices, &self.memory, at, interface)?;
            }
            match exit {
                Exit::PortRead { port, size, data } => {
                    self.access = Access::Pending;
                    for element in data.chunks_mut(size.max(1)) {
                        for (i, byte) in element.iter_mut().enumerate() {
                            *byte = self.devices.read_port(at, port.wrapping_add(i as u16), interface)?;
                        }
                    }
                }
                Exit::PortWrite { port, size, data } => {
                    self.access = Access::Pending;
                    for element in data.chunks(size.max(1)) {
                        for (i, &byte) in element.iter().enumerate() {
                            self.devices.write_port(at, port.wrapping_add(i as u16), byte, interface)?;
                        }
                    }
                    if self.devices.uart.transmitted_enough() {
                        transmit(&mut self.devices, &self.memory, at, interface)?;
                    }
                    if matches!(port, port::VIRTIO_SYNC | port::WAIT) {
                        self.waiting = port == port::WAIT;
                        self.send_out(interface)?;
                    }
                    if let Some(code) = self.devices.exit_code {
                        return Ok(Some(EndReason::Exit(code)));
                    }
                }
                Exit::MmioRead { address, data } => {
                    self.access = Access::Pending;
                    match (offset_in(address, pv::BASE, pv::SIZE), offset_in(address, VIRTIO_BASE, VIRTIO_SIZE)) {
                        (Some(offset), _) => {
                            self.devices.pv.read(at, offset, data, &self.memory, interface)?;
                            describe_cpu(&description, offset, data);
                            if (offset, data.len()) == (pv::STREAMS, 8) && self.revision >= Revision::V5 {
                                data.copy_from_slice(&self.devices.streams.address().to_le_bytes());
                            }
                            discard::describe(self.revision, offset, data);
                            images::describe(&self.devices.images, offset, data);
                        }
                        (_, Some(offset)) => self.devices.read_virtio(offset, data),
                        (None, None) => data.fill(0xff),
                    }
                }
                Exit::MmioWrite { address, data } => {
                    self.access = Access::Pending;
                    if let Some(offset) = offset_in(address, VIRTIO_BASE, VIRTIO_SIZE) {
                        if self.devices.write_virtio(offset, data, &self.memory) {
                            self.send_out(interface)?;
                        }
                        self.tell_of_forgotten(interface);
                    } else if let Some(offset) = offset_in(address, pv::BASE, pv::SIZE) {
                        if let Some(page) = self.devices.pv.new_safepoint_page(offset, data) {
                            self.name_safepoint_page(page);
                        } else if let (pv::DISCARD, Ok(pages)) = (offset, data.try_into()) {
                            self.discard(u64::from_le_bytes(pages))?;
                        } else if let (pv::DETACH, Ok(slot)) = (offset, data.try_into()) {
                            self.detach(u64::from_le_bytes(slot))?;
                        } else if let (pv::LOG_FLAGS, Ok(address)) = (offset, data.try_into()) {
                            self.log_flags(u64::from_le_bytes(address), interface)?;
                        } else if let (pv::INCIDENT, Ok(address)) = (offset, data.try_into()) {
                            self.incident_told(u64::from_le_bytes(address), interface);
                        } else if let (pv::LONG_LOOP, Ok(resumes)) = (offset, data.try_into()) {
                            self.before_long_loop(u64::from_le_bytes(resumes) != 0, interface)?;
                        } else if self.revision >= Revision::V4 {
                            if let Some(text) = self.devices.pv.report_text(offset, data, &self.memory) {
                                interface.report(&text);
                            }
                            self.devices.pv.write(at, offset, data, &self.memory, interface)?;
                            match (offset, data.try_into().map(u64::from_le_bytes)) {
                                _ if self.revision < Revision::V5 => {}
                                (pv::NO_PREEMPTION, Ok(range)) => self.devices.preemption.excluded = range,
                                (pv::STREAMS, Ok(address)) => self.devices.streams.register(address, &self.memory),
                                _ => {}
                            }
                            if offset == pv::NEW_CODE {
                                self.vcpu.set_new_code(self.devices.pv.new_code);
                            }
                        }
                    }
                }
                Exit::Halt => {
                    self.halted = true;
                    self.send_out(interface)?;
                }
                Exit::Shutdown => return Ok(Some(EndReason::TripleFault)),
                Exit::CannotExecute => return Ok(Some(EndReason::CannotExecute(self.vcpu.instruction_pointer()))),
                Exit::Interrupted | Exit::InterruptWindow => unreachable!("handled above"),
            }
            return Ok(None);
        }
    }

    /// The guest's kernel shows a thread. Returns a line for the operator when a system call is complete.
    fn thread_shown(&mut self, address: u64) -> Option<String> {
        let shown = Shown::read(address, |address, bytes| self.vcpu.read_virtual(address, bytes))?;
        let clock_ns = self.devices.pv.clock_ns(&self.memory);
        let read = |address, bytes: &mut [u8]| self.vcpu.read_also_hidden(address, bytes);
        self.tracer.as_mut()?.show(&shown, clock_ns, &read)
    }

    /// Called after whatever may have reset the disk.
    fn tell_of_forgotten(&mut self, interface: &mut impl Outputs) {
        if self.devices.blk.as_mut().is_some_and(|blk| blk.take_has_forgotten()) {
            interface.disk_has_forgotten();
        }
    }

    /// Hands out what the guest has queued at its network card and its disk.
    fn send_out(&mut self, interface: &mut impl Outputs) -> Result<(), Halt> {
        loop {
            self.packets.clear();
            self.devices.transmit_packets(&self.memory, &mut self.packets);
            if self.packets.is_empty() {
                break;
            }
            interface.network(self.at, &mut self.packets)?;
        }
        loop {
            self.requests.clear();
            // The guest may be waiting for a request that was answered at once, and then no event will wake it.
            self.waiting &= !self.devices.take_requests(&self.memory, &mut self.requests);
            if self.requests.is_empty() {
                return Ok(());
            }
            interface.disk(self.at, &mut self.requests)?;
        }
    }

    /// Ends the guest, because it has set its safepoint count back. The guest has run since the last execution point,
    /// so this one counts one exit more; the safepoint count is the last valid one.
    fn safepoints_went_back(&mut self) -> EndReason {
        self.at.exits += 1;
        self.safepoints.set_exits(self.at.exits);
        EndReason::SafepointsWentBack
    }

    /// The safepoint count of a guest without a safepoint page, and the least one in a new page.
    fn least_count(&self) -> u64 {
        if self.revision >= Revision::V4 { self.at.polls } else { 0 }
    }

    /// The guest sets its safepoint page. Any address that is not a page of guest memory is ignored.
    fn name_safepoint_page(&mut self, page: u64) {
        if self.safepoints.set_page(page, self.least_count()) {
            // Digests include the old page again, and exclude the new one.
            self.pages.mark([self.devices.pv.safepoint_page, page]);
            self.devices.pv.safepoint_page = page;
        }
    }
}

/// Hands out what the guest has written to the console.
///
/// KVM exits once for every byte of a `rep outsb`. One log entry and frame per byte would cost more than the bytes, so
/// they go out together: at the end of a line, when the transmitter would be full, at any other exit of the guest, and
/// at the latest with the next tick. All of these are part of the guest's execution, so a replay writes the same
/// outputs.
///
/// A doorbell is not part of it, so nothing goes out there. Nothing goes out at a digest or a stop either: no other
/// entry may come between their entry and the one before at the same execution point.
fn transmit(
    devices: &mut Devices,
    memory: &Memory,
    at: ExecutionPoint,
    interface: &mut impl Outputs,
) -> Result<(), Halt> {
    for (stream, bytes) in streams::records(&devices.streams.take_output(memory)) {
        interface.stream(at, stream, bytes)?;
    }
    let messages = devices.streams.exec(memory).map(|exec| exec.take_output(memory));
    if let Some(messages) = messages.filter(|messages| !messages.is_empty()) {
        interface.exec(at, &messages)?;
    }
    let sent = devices.uart.transmitted();
    if !sent.is_empty() {
        interface.console(at, sent)?;
        sent.clear();
    }
    Ok(())
}

fn failed(what: &'static str) -> impl FnOnce(KvmError) -> Halt {
    move |source| Halt::Failed { what, source: Box::new(source) }
}
