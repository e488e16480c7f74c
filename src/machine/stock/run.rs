//! The stock machine, and the thread that connects it with its host: it hands out what the guest has queued at the
//! devices, and delivers the host's events to them.
//!
//! While the processors are parked, the machine is deterministic. So a backup can replay the few entries after the last
//! checkpoint, with which the guest ends or moves to that backup. Processors run only on the live host, and only after
//! all events that were due.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvm_bindings::{KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE, kvm_irqchip};
use kvm_ioctls::{Cap, VmFd};
use vm_memory::{Bytes, GuestAddress};

use super::devices::{Devices, Request};
use super::kernel::Header;
use super::state::{Chips, Clocks, End, State};
use super::vcpu::Vcpu;
use super::vcpus::{Bus, Vcpus};
use super::{StockError, acpi, check_host, cpuid, layout, loader, panic};
use crate::machine::blocks::Requests;
use crate::machine::execution_point::ExecutionPoint;
use crate::machine::interface::{Control, EndReason, Event, Halt, Inputs, Outputs, Readiness};
use crate::machine::memory::MAX_LOW;
use crate::machine::packets::Packets;
use crate::machine::pages::Pages;
use crate::machine::ram::Ram;
use crate::machine::safe_mode::SafeMode;
use crate::machine::safepoint::Safepoints;
use crate::machine::snapshot::{Boot, MachineState};
use crate::machine::vcpu::{self, KvmError, Vm, failed};

/// This machine counts no execution points, so all its entries are at the first.
const AT: ExecutionPoint = ExecutionPoint::BOOT;

/// A machine for a stock kernel.
pub struct StockMachine {
    vcpus: Vcpus,
    bus: Arc<Bus>,
    /// Without the kernel's files.
    boot: Arc<Boot>,
    header: Header,
    pages: Pages,
    /// The guest never sets a safepoint page.
    safepoints: Safepoints,
    power_on_state: Chips,
    paused: bool,
    was_asked_to_end: bool,
    end: Option<End>,
}

fn halt<E: std::error::Error + Send + Sync + 'static>(what: &'static str) -> impl FnOnce(E) -> Halt {
    move |source| Halt::Failed { what, source: Box::new(source) }
}

/// Creates KVM's interrupt controllers. No firmware sets up the PICs, so their lines are masked here.
fn create_controllers(vm: &VmFd) -> Result<(), KvmError> {
    vm.set_tss_address(layout::TSS).map_err(failed("KVM_SET_TSS_ADDR"))?;
    vm.create_irq_chip().map_err(failed("KVM_CREATE_IRQCHIP"))?;
    [KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE].into_iter().try_for_each(|chip_id| {
        let mut chip = kvm_irqchip { chip_id, ..Default::default() };
        chip.chip.pic.imr = 0xff;
        vm.set_irqchip(&chip).map_err(failed("KVM_SET_IRQCHIP"))
    })
}

impl StockMachine {
    /// The machine that `boot` describes, ready to run the kernel's first instruction.
    pub fn new(boot: &Boot) -> Result<Self, StockError> {
        let (mut machine, (header, files)) = (Self::blank(boot, None)?, Header::split(&boot.image)?);
        if files.len() as u64 != header.file_bytes() {
            return Err(StockError::InvalidBoot);
        }
        machine.bus.memory.write_slice(files, machine.files_address()).map_err(|_| StockError::InvalidBoot)?;
        machine.load_kernel(files)?;
        Ok(machine)
    }

    /// A machine that is to get its memory and then its [state](Self::set_state). It has the memory `ram`, or zeros.
    pub(crate) fn blank(boot: &Boot, ram: Option<Ram>) -> Result<Self, StockError> {
        let (header, files) = Header::split(&boot.image)?;
        check_host()?;
        let ram = ram.map_or_else(|| Ram::map_with_gap(boot.memory_bytes, header.file_bytes()), Ok)?;
        let kvm = vcpu::open()?;
        for (cap, name) in [
            (Cap::ImmediateExit, "KVM_CAP_IMMEDIATE_EXIT"),
            (Cap::Irqchip, "KVM_CAP_IRQCHIP"),
            (Cap::TscDeadlineTimer, "KVM_CAP_TSC_DEADLINE_TIMER"),
            (Cap::Xcrs, "KVM_CAP_XCRS"),
        ] {
            kvm.check_extension(cap).then_some(()).ok_or(KvmError::Missing(name))?;
        }
        cpuid::check(&boot.cpuid, &vcpu::host_cpuid()?).map_err(KvmError::Cpu)?;
        let vm = Arc::new(Vm::new(kvm.create_vm().map_err(failed("KVM_CREATE_VM"))?, ram.clone())?);
        create_controllers(vm.fd())?;
        let msrs = kvm.get_msr_index_list().map_err(failed("KVM_GET_MSR_INDEX_LIST"))?;
        let leaves = |number| cpuid::of_processor(&boot.cpuid, number, header.cpus);
        let vcpu = |number| Vcpu::new(vm.fd(), number, &leaves(number), msrs.as_slice());
        let mut vcpus = Vcpus::new((0..header.cpus).map(vcpu).collect::<Result<_, _>>()?);
        let power_on_state = Chips::of(vm.fd(), &vcpus.park())?;
        let (memory, image) = (ram.low().clone(), boot.image[..boot.image.len() - files.len()].to_vec());
        let Boot { name, command_line, cpuid, .. } = boot;
        let (name, command_line, cpuid) = (name.clone(), command_line.clone(), cpuid.clone());
        let safepoints = Safepoints::new(memory.clone());
        Ok(StockMachine {
            vcpus,
            pages: Pages::new(ram, vm.clone(), safepoints.clone(), false),
            bus: Arc::new(Bus::new(vm, memory, Devices::new(boot))),
            boot: Arc::new(Boot { name, command_line, cpuid, image, ..*boot }),
            header,
            safepoints,
            power_on_state,
            paused: false,
            was_asked_to_end: false,
            end: None,
        })
    }

    /// Where the host keeps the kernel's files: behind the RAM below 4 GiB.
    fn files_address(&self) -> GuestAddress {
        GuestAddress(self.boot.memory_bytes.min(MAX_LOW))
    }

    /// Loads the kernel into a machine whose processors and devices are as after power-on.
    fn load_kernel(&mut self, files: &[u8]) -> Result<(), StockError> {
        let (memory, files) = (&self.bus.memory, files.split_at(self.header.kernel_bytes as usize));
        let entry = loader::load(memory, self.boot.memory_bytes, files, &self.header.command_line)?;
        let tables = acpi::tables(self.header.cpus, &self.bus.with(|devices, _| devices.slots()));
        memory.write_slice(&tables, GuestAddress(layout::ACPI)).expect("every guest has its first MiB");
        Ok(self.vcpus.park()[0].enter_at(entry)?)
    }

    /// Boots the guest again. As on a real machine, the memory keeps its contents, and the clocks go on.
    fn reset(&mut self) -> Result<(), StockError> {
        self.power_on_state.set(self.bus.vm.fd(), &self.vcpus.park())?;
        self.bus.with(|devices, _| devices.reset(&self.boot));
        self.was_asked_to_end = false;
        let mut files = vec![0; self.header.file_bytes() as usize];
        self.bus.memory.read_slice(&mut files, self.files_address()).map_err(|_| StockError::InvalidBoot)?;
        self.load_kernel(&files)?;
        Ok(self.bus.vm.forget_translations()?)
    }

    /// Continues from a state that was captured `age` ago. This does not touch the memory.
    pub(crate) fn set_state(&mut self, packed: &MachineState, age: Duration) -> Result<(), StockError> {
        let State { chips, clocks, devices, was_asked_to_end, end } = State::unpack(packed)?;
        let (vm, vcpus) = (self.bus.vm.fd(), self.vcpus.park());
        clocks.set(vm, &vcpus, age)?;
        chips.set(vm, &vcpus)?;
        drop(vcpus);
        let restored = Devices::from_state(&devices, &self.boot)?;
        self.bus.with(|devices, _| *devices = restored);
        (self.paused, self.was_asked_to_end, self.end) = (packed.paused, was_asked_to_end, end);
        self.tell_of_pause();
        Ok(())
    }

    /// Tells the guest's watchdogs that it is not to blame for the time that has passed.
    fn tell_of_pause(&mut self) {
        // This fails for a processor that does not use KVM's clock yet.
        self.vcpus.park().iter().for_each(|vcpu| _ = vcpu.fd.kvmclock_ctrl());
    }

    fn state(&mut self) -> Result<MachineState, KvmError> {
        let (vm, vcpus) = (self.bus.vm.fd(), self.vcpus.park());
        let (chips, clocks) = (Chips::of(vm, &vcpus)?, Clocks::of(vm, &vcpus[0])?);
        let devices = self.bus.with(|devices, _| devices.state());
        Ok(State { chips, clocks, devices, was_asked_to_end: self.was_asked_to_end, end: self.end }.pack(self.paused))
    }

    /// What it has booted from, without the kernel's files.
    pub fn boot(&self) -> &Arc<Boot> {
        &self.boot
    }

    pub(crate) fn set_boot_time(&mut self, boot_time_ns: u64) {
        Arc::make_mut(&mut self.boot).boot_time_ns = boot_time_ns;
    }

    /// The handle to its pages: the guest's, and those with the kernel's files.
    pub fn pages(&self) -> Pages {
        self.pages.clone()
    }

    pub(crate) fn safepoints(&self) -> Safepoints {
        self.safepoints.clone()
    }

    /// A handle without an effect.
    pub(crate) fn safe_mode(&self) -> SafeMode {
        SafeMode::new(self.bus.memory.clone())
    }

    /// Whether the operator has paused the machine.
    pub fn paused(&self) -> bool {
        self.paused
    }

    /// Whether the power button was pressed since the last reset, on whichever host.
    pub fn was_asked_to_end(&self) -> bool {
        self.was_asked_to_end
    }

    /// See [`Machine::disk_in_flight`](crate::machine::Machine::disk_in_flight).
    pub fn disk_in_flight(&self) -> Requests {
        self.bus.with(|devices, memory| devices.blk.as_ref().map(|blk| blk.in_flight(memory))).unwrap_or_default()
    }

    /// Starts the processors' threads. Call it before [`run`](Self::run), whose thread may not start any.
    pub fn start_threads(&mut self) -> io::Result<()> {
        self.vcpus.start_threads(&self.bus)
    }

    /// Runs the guest until it ends. After an error, do not run the machine again.
    pub fn run<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<EndReason, Halt> {
        let end = loop {
            match self.end.map_or_else(|| self.step(interface).map(|()| None), |end| Ok(Some(end))) {
                Ok(None) => {}
                Ok(Some(end)) => break end,
                Err(halt) => {
                    self.vcpus.park();
                    return Err(halt);
                }
            }
        };
        // No backup can replay the way to the end.
        while interface.awaits_state() {
            self.capture(interface)?;
        }
        interface.ended(AT, &end.into()).map(|()| end.into())
    }

    /// Does the devices' work, and then handles one event.
    fn step<D: Inputs + Outputs>(&mut self, interface: &mut D) -> Result<(), Halt> {
        if self.bus.with(|devices, _| devices.request.is_some()) {
            return self.stand_still(interface);
        }
        let is_running = self.vcpus.are_running();
        let idle = is_running && !self.send_out(interface)?;
        let Some(ready) = self.readiness(idle) else { return Ok(()) };
        let Some(event) = interface.event(AT, ready)? else {
            if let Some(waker) = interface.waker().filter(|_| !is_running) {
                self.vcpus.resume(waker);
            }
            return Ok(());
        };
        match event {
            Event::Console(input) => self.bus.with(|devices, _| devices.uart.receive(&input.bytes)),
            Event::Packets(packets) => {
                self.bus.with(|devices, memory| devices.nic.iter_mut().for_each(|nic| nic.receive(memory, &packets)));
            }
            Event::Disk(done) => {
                self.bus.with(|devices, memory| devices.blk.as_mut().map(|blk| blk.complete_requests(memory, done)));
            }
            Event::Control(control) => self.obey(control, interface)?,
            Event::Capture => {
                self.stand_still(interface)?;
                self.capture(interface)?;
            }
            Event::Stop => {
                self.stand_still(interface)?;
                self.end.get_or_insert(End::Stopped);
            }
            // A tick comes from the waker. The guest has clocks of its own.
            Event::Tick | Event::Clock(_) | Event::WallClock(_) => {}
            Event::Digest | Event::Preemption(_) => return Err(halt("follow the log")(StockError::NoReplay)),
        }
        Ok(())
    }

    /// `None`: a processor has made a request meanwhile.
    fn readiness(&self, idle: bool) -> Option<Readiness> {
        self.bus.with(|devices, memory| {
            let mut packet_room = devices.nic.as_ref().map_or(0, |nic| nic.room(memory));
            if let Some(nic) = devices.nic.as_mut().filter(|_| idle && packet_room == 0) {
                packet_room = nic.await_room(memory);
            }
            devices.request.is_none().then(|| Readiness {
                idle,
                console_room: devices.uart.room(),
                packet_room,
                offloads: devices.nic.as_ref().map(|nic| nic.offloads()).unwrap_or_default(),
                timer_period_ns: 0,
                time_record: false,
                wall_offset_ns: 0,
            })
        })
    }

    fn obey(&mut self, control: Control, interface: &mut impl Outputs) -> Result<(), Halt> {
        match control {
            Control::Pause => {
                self.paused = true;
                self.stand_still(interface)?;
            }
            Control::Resume if std::mem::take(&mut self.paused) => self.tell_of_pause(),
            Control::Resume => {}
            Control::Reset => {
                self.stand_still(interface)?;
                self.reset().map_err(halt("boot the guest again"))?;
            }
            // They are parked already, unless the backup was lost before its last checkpoint.
            Control::Switch => drop(self.vcpus.park()),
            // Its host refuses the request.
            Control::Attach(_) => {}
            Control::PowerButton => {
                self.was_asked_to_end = true;
                self.bus.interrupt(layout::POWER_BUTTON_IRQ).map_err(halt("press the power button"))?;
            }
        }
        Ok(())
    }

    /// Parks the processors, and finishes what they have left to do.
    fn stand_still(&mut self, interface: &mut impl Outputs) -> Result<(), Halt> {
        self.vcpus.park();
        while self.send_out(interface)? {}
        match self.bus.with(|devices, _| devices.request.take()) {
            None => {}
            Some(Request::Reset) if panic::has_happened(&self.header.command_line, &self.bus.memory) => {
                self.end = Some(End::Panic);
            }
            Some(Request::Reset) => self.reset().map_err(halt("boot the guest again"))?,
            Some(Request::End(end)) => self.end = Some(end),
            Some(Request::Fail(error)) => return Err(halt("run the guest")(error)),
        }
        Ok(())
    }

    fn capture(&mut self, interface: &mut impl Outputs) -> Result<(), Halt> {
        let state = self.state().map_err(halt("capture the machine's state"))?;
        interface.captured(AT, Box::new(state))
    }

    /// Hands out what the guest has queued. True: there may be more. A running guest can add to a queue before it sees
    /// that the device wants a notification, so only a look that finds nothing is final.
    fn send_out(&mut self, interface: &mut impl Outputs) -> Result<bool, Halt> {
        let (mut packets, mut requests) = (Packets::new(), Requests::new());
        // The interface may block, so it is not called with the devices locked.
        let (text, has_answered) = self.bus.with(|devices, memory| {
            devices.has_work = false;
            devices.nic.iter_mut().for_each(|nic| nic.transmit(memory, &mut packets));
            let has_answered = devices.blk.as_mut().is_some_and(|blk| blk.take_requests(memory, &mut requests));
            (std::mem::take(devices.uart.transmitted()), has_answered)
        });
        let may_have_more = has_answered || !packets.is_empty() || !requests.is_empty();
        if !text.is_empty() {
            interface.console(AT, &text)?;
        }
        if !packets.is_empty() {
            interface.network(AT, &mut packets)?;
        }
        if !requests.is_empty() {
            interface.disk(AT, &mut requests)?;
        }
        Ok(may_have_more)
    }
}
