//! The threads that run the processors of a stock machine. All of them run, or all are parked.
//!
//! To park them, the machine's thread sets `immediate_exit` and sends a signal. The signal ends a `KVM_RUN` in
//! progress, and the flag the next one. So each thread's last `KVM_RUN` has completed the instruction of its last exit.

use std::io;
use std::os::unix::thread::JoinHandleExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU8, Ordering::SeqCst};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use nix::sys::pthread::pthread_kill;

use super::StockError;
use super::devices::{Devices, Request};
use super::state::End;
use super::vcpu::Vcpu;
use crate::machine::memory::Memory;
use crate::machine::vcpu::{self, Exit, KvmError, Vm, failed};
use crate::os::kick::{self, KICK};
use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::priority::set_ordinary_priority;

/// How often a processor that waits for room in the console looks again.
const CONSOLE_PATIENCE: Duration = Duration::from_millis(1);

/// After a panic the machine fails anyway, and must still be able to stop.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The devices, for all threads of a machine.
pub struct Bus {
    pub vm: Arc<Vm>,
    pub memory: Memory,
    devices: Mutex<Devices>,
}

impl Bus {
    pub fn new(vm: Arc<Vm>, memory: Memory, devices: Devices) -> Self {
        Bus { vm, memory, devices: Mutex::new(devices) }
    }

    /// Uses the devices, and passes on the interrupts that they raise.
    pub fn with<T>(&self, action: impl FnOnce(&mut Devices, &Memory) -> T) -> T {
        let devices = &mut *lock(&self.devices);
        let result = action(devices, &self.memory);
        while let Some(irq) = devices.take_interrupt() {
            if let Err(error) = self.interrupt(irq) {
                devices.ask(Request::Fail(error.into()));
            }
        }
        result
    }

    /// Sends an edge to KVM's interrupt controllers.
    pub fn interrupt(&self, irq: u32) -> Result<(), KvmError> {
        [true, false]
            .into_iter()
            .try_for_each(|level| self.vm.fd().set_irq_line(irq, level))
            .map_err(failed("KVM_IRQ_LINE"))
    }
}

/// A processor, and the flag in its `kvm_run`.
struct Slot {
    /// Its thread holds the lock unless it is parked.
    vcpu: Mutex<Vcpu>,
    /// The address of `immediate_exit`.
    flag: usize,
}

impl Slot {
    fn new(mut vcpu: Vcpu) -> Self {
        let flag = (&raw mut vcpu.fd.get_kvm_run().immediate_exit).expose_provenance();
        Slot { vcpu: Mutex::new(vcpu), flag }
    }

    fn immediate_exit(&self) -> &AtomicU8 {
        // SAFETY: the byte is mapped as long as `self.vcpu` lives, and this process accesses it only here.
        unsafe { AtomicU8::from_ptr(std::ptr::with_exposed_provenance_mut(self.flag)) }
    }

    /// Runs the processor until it is to be parked, or has made a request.
    fn run(&self, bus: &Bus, waker: &Waker, is_first: bool) -> Result<(), KvmError> {
        let (vcpu, is_to_park) = (&mut *lock(&self.vcpu), || self.immediate_exit().load(SeqCst) != 0);
        if is_first {
            vcpu::start(&mut vcpu.fd)?;
        }
        loop {
            // The flag is read first: an interruption that KVM reports after that has completed the last access.
            let was_to_park = is_to_park();
            let mut exit = vcpu::run(&mut vcpu.fd)?;
            let request = match exit {
                Exit::Interrupted if was_to_park => return Ok(()),
                Exit::Interrupted | Exit::InterruptWindow | Exit::Halt => continue,
                Exit::Shutdown => End::TripleFault,
                Exit::CannotExecute => End::CannotExecute(vcpu.fd.get_regs().map_or(0, |regs| regs.rip)),
                Exit::PortRead { .. } | Exit::PortWrite { .. } | Exit::MmioRead { .. } | Exit::MmioWrite { .. } => {
                    let mut is_full = self.access(bus, waker, |devices, memory| access(devices, memory, &mut exit));
                    while is_full && !is_to_park() {
                        thread::sleep(CONSOLE_PATIENCE);
                        is_full = bus.with(|devices, _| devices.is_console_full());
                    }
                    continue;
                }
            };
            self.access(bus, waker, |devices, _| devices.ask(Request::End(request)));
        }
    }

    /// Uses the devices, and wakes the machine's thread if that has work now. Returns whether the console is full.
    fn access(&self, bus: &Bus, waker: &Waker, action: impl FnOnce(&mut Devices, &Memory)) -> bool {
        let (wakes, is_full) = bus.with(|devices, memory| {
            let had_work = devices.has_work;
            action(devices, memory);
            if devices.request.is_some() {
                self.immediate_exit().store(1, SeqCst);
            }
            (devices.has_work && !had_work, devices.is_console_full())
        });
        if wakes {
            waker.wake_by_ref();
        }
        is_full
    }
}

/// Carries out the access of an exit. Ports are one byte wide.
fn access(devices: &mut Devices, memory: &Memory, exit: &mut Exit) {
    let port_of = |first: u16, size: usize, index: usize| first.wrapping_add((index % size.max(1)) as u16);
    match exit {
        Exit::PortRead { port, size, data } => data
            .iter_mut()
            .enumerate()
            .for_each(|(index, byte)| *byte = devices.read_port(port_of(*port, *size, index))),
        Exit::PortWrite { port, size, data } => {
            data.iter().enumerate().for_each(|(index, byte)| devices.write_port(port_of(*port, *size, index), *byte))
        }
        Exit::MmioRead { address, data } => devices.read(*address, data),
        Exit::MmioWrite { address, data } => devices.write(*address, data, memory),
        Exit::Halt | Exit::InterruptWindow | Exit::Interrupted | Exit::Shutdown | Exit::CannotExecute => {}
    }
}

#[derive(Default)]
struct Orders {
    /// How often the processors were told to run.
    runs: u64,
    /// Wakes the machine's thread. `None`: the threads are to end.
    waker: Option<Waker>,
    /// The threads that have not finished the current run.
    running: usize,
}

#[derive(Default)]
struct Gate {
    orders: Mutex<Orders>,
    opened: Condvar,
    parked: Condvar,
}

impl Gate {
    /// The life of a processor's thread.
    fn serve(&self, slot: &Slot, bus: &Bus) {
        for run in 1.. {
            let orders = self.opened.wait_while(lock(&self.orders), |orders| orders.runs < run);
            let Some(waker) = orders.unwrap_or_else(PoisonError::into_inner).waker.clone() else { return };
            let run = AssertUnwindSafe(|| slot.run(bus, &waker, run == 1).map_err(StockError::Kvm));
            if let Err(error) = catch_unwind(run).unwrap_or(Err(StockError::Panicked)) {
                slot.access(bus, &waker, |devices, _| devices.ask(Request::Fail(error)));
            }
            let mut orders = lock(&self.orders);
            orders.running -= 1;
            if orders.running == 0 {
                self.parked.notify_one();
            }
        }
    }
}

/// The processors of a machine.
pub struct Vcpus {
    slots: Vec<Arc<Slot>>,
    gate: Arc<Gate>,
    threads: Vec<JoinHandle<()>>,
    are_running: bool,
}

impl Vcpus {
    pub fn new(vcpus: Vec<Vcpu>) -> Self {
        let slots = vcpus.into_iter().map(Slot::new).map(Arc::new).collect();
        Vcpus { slots, gate: Arc::default(), threads: Vec::new(), are_running: false }
    }

    /// Starts the threads, parked.
    pub fn start_threads(&mut self, bus: &Arc<Bus>) -> io::Result<()> {
        kick::install_handler()?;
        for (number, slot) in self.slots.iter().enumerate().skip(self.threads.len()) {
            let (gate, slot, bus) = (self.gate.clone(), slot.clone(), bus.clone());
            self.threads.push(thread::Builder::new().name(format!("vcpu {number}")).spawn(move || {
                set_ordinary_priority();
                confine_thread(ThreadKind::Vcpu);
                gate.serve(&slot, &bus);
            })?);
        }
        Ok(())
    }

    pub fn are_running(&self) -> bool {
        self.are_running
    }

    /// Lets parked processors run. They use `waker` when the devices have work for the machine's thread.
    pub fn resume(&mut self, waker: Waker) {
        assert!(!self.are_running && self.threads.len() == self.slots.len(), "each processor has a parked thread");
        self.slots.iter().for_each(|slot| slot.immediate_exit().store(0, SeqCst));
        self.are_running = true;
        self.order(Some(waker));
    }

    fn order(&self, waker: Option<Waker>) {
        let mut orders = lock(&self.gate.orders);
        *orders = Orders { runs: orders.runs + 1, waker, running: self.threads.len() };
        drop(orders);
        self.gate.opened.notify_all();
    }

    /// Returns when all processors stand between two instructions.
    pub fn park(&mut self) -> Vec<MutexGuard<'_, Vcpu>> {
        if std::mem::take(&mut self.are_running) {
            for (slot, thread) in self.slots.iter().zip(&self.threads) {
                slot.immediate_exit().store(1, SeqCst);
                pthread_kill(thread.as_pthread_t(), KICK).expect("the thread lives until it is joined");
            }
            drop(self.gate.parked.wait_while(lock(&self.gate.orders), |orders| orders.running > 0));
        }
        self.slots.iter().map(|slot| lock(&slot.vcpu)).collect()
    }
}

impl Drop for Vcpus {
    fn drop(&mut self) {
        self.park();
        self.order(None);
        self.threads.drain(..).for_each(|thread| drop(thread.join()));
    }
}
