//! What the stubs of this process take of the host. Its own counters do not have that.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicI32, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::time::ClockId;
use nix::unistd::Pid;

/// The stubs of one machine.
struct Machine {
    ram: File,
    /// The thread that has last run it.
    thread: AtomicI32,
    /// The stubs, and the processor time that each had used at the last look.
    stubs: Mutex<Vec<(ClockId, u64)>>,
}

struct All {
    machines: Vec<Arc<Machine>>,
    /// The processor time of the machines that are gone.
    past_ns: u64,
}

static ALL: Mutex<All> = Mutex::new(All { machines: Vec::new(), past_ns: 0 });

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // A panic elsewhere cannot leave a partial entry.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The clock of a process's processor time, as `clock_getcpuclockid` makes it.
pub fn clock(process: Pid) -> ClockId {
    ClockId::from_raw(!process.as_raw() << 3 | 2)
}

pub fn read_ns(clock: ClockId) -> Option<u64> {
    clock.now().ok().map(|time| Duration::from(time).as_nanos() as u64)
}

impl Machine {
    fn used_ns(&self) -> u64 {
        let read = |(clock, known): &mut (ClockId, u64)| {
            *known = read_ns(*clock).unwrap_or(*known);
            *known
        };
        lock(&self.stubs).iter_mut().map(read).sum()
    }
}

/// The processor time of the stubs whose guests this thread runs, in nanoseconds. `None`: of all that there were.
pub fn used_ns(thread: Option<Pid>) -> u64 {
    let all = lock(&ALL);
    let counts = |machine: &&Arc<Machine>| thread.is_none_or(|thread| machine.thread.load(Relaxed) == thread.as_raw());
    all.machines.iter().filter(counts).map(|machine| machine.used_ns()).sum::<u64>() + thread.map_or(all.past_ns, |_| 0)
}

/// The bytes of guest RAM that have memory or swap, in all machines with stubs. `None`: there is no such machine.
pub fn ram_bytes() -> Option<u64> {
    let bytes = |machine: &Arc<Machine>| machine.ram.metadata().map_or(0, |file| file.blocks() * 512);
    lock(&ALL).machines.iter().map(bytes).reduce(|sum, bytes| sum + bytes)
}

/// Counts a machine until it is dropped.
pub struct Account(Arc<Machine>);

impl Account {
    pub fn new(ram: File) -> Self {
        let machine = Arc::new(Machine { ram, thread: AtomicI32::new(0), stubs: Mutex::default() });
        lock(&ALL).machines.push(machine.clone());
        Account(machine)
    }

    pub fn add(&self, stub: Pid) {
        lock(&self.0.stubs).push((clock(stub), 0));
    }

    /// The calling thread runs the machine.
    pub fn is_run_here(&self) {
        thread_local!(static THREAD: Pid = nix::unistd::gettid());
        self.0.thread.store(THREAD.with(|thread| thread.as_raw()), Relaxed);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut all = lock(&ALL);
        all.machines.retain(|machine| !Arc::ptr_eq(machine, &self.0));
        all.past_ns += self.0.used_ns();
    }
}
