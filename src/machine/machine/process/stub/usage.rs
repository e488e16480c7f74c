//! What the stubs of this process take of the host. Its own counters do not have that.

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::{AtomicI32, AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use nix::time::ClockId;
use nix::unistd::Pid;

use super::layout::SLOTS;

/// The stubs of one machine.
struct Machine {
    ram: File,
    /// The thread that has last run it.
    thread: AtomicI32,
    /// The stubs, and the processor time that each had used at the last look.
    stubs: Mutex<Vec<(ClockId, u64)>>,
    /// The stub with the newest turn, and those whose turn has ended since the last look, one bit each. Only their
    /// clocks are read: each costs a system call, and the timer thread looks at every tick.
    running: AtomicU64,
    have_run: AtomicU64,
}

const _: () = assert!(SLOTS <= u64::BITS as usize);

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

pub(crate) fn read_ns(clock: ClockId) -> Option<u64> {
    clock.now().ok().map(|time| Duration::from(time).as_nanos() as u64)
}

impl Machine {
    fn used_ns(&self) -> u64 {
        let mut stubs = lock(&self.stubs);
        let changed = self.running.load(SeqCst) | self.have_run.swap(0, SeqCst);
        for (_, (clock, known)) in stubs.iter_mut().enumerate().filter(|(stub, _)| changed >> stub & 1 == 1) {
            *known = read_ns(*clock).unwrap_or(*known);
        }
        stubs.iter().map(|(_, known)| known).sum()
    }
}

/// The processor time of the stubs whose guests this thread runs, in nanoseconds. `None`: of all that there were.
pub fn used_ns(thread: Option<Pid>) -> u64 {
    let all = lock(&ALL);
    let counts = |machine: &&Arc<Machine>| thread.is_none_or(|thread| machine.thread.load(SeqCst) == thread.as_raw());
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
        let (thread, stubs, running, have_run) = Default::default();
        let machine = Arc::new(Machine { ram, thread, stubs, running, have_run });
        lock(&ALL).machines.push(machine.clone());
        Account(machine)
    }

    pub fn add(&self, stub: Pid) {
        lock(&self.0.stubs).push((clock(stub), 0));
    }

    /// The calling thread gives this stub a turn, which ends the one before.
    pub(crate) fn begin_turn(&self, stub: usize) {
        thread_local!(static THREAD: Pid = nix::unistd::gettid());
        self.0.thread.store(THREAD.with(|thread| thread.as_raw()), SeqCst);
        self.0.have_run.fetch_or(self.0.running.swap(1 << stub, SeqCst), SeqCst);
    }
}

impl Drop for Account {
    fn drop(&mut self) {
        let mut all = lock(&ALL);
        all.machines.retain(|machine| !Arc::ptr_eq(machine, &self.0));
        all.past_ns += self.0.used_ns();
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// Has a shell work until its clock has advanced, and returns that clock.
    fn work(shell: &mut Child) -> u64 {
        let clock = clock(Pid::from_raw(shell.id() as i32));
        let before_ns = read_ns(clock).unwrap();
        loop {
            writeln!(shell.stdin.as_mut().unwrap(), "echo").unwrap();
            shell.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
            if let Some(now_ns) = read_ns(clock).filter(|&now_ns| now_ns > before_ns) {
                return now_ns;
            }
        }
    }

    #[test]
    fn the_time_of_every_turn_is_counted_and_no_other_clock_is_read() {
        let account = Account::new(File::open("/dev/null").unwrap());
        let mut shells =
            [(); 3].map(|()| Command::new("sh").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap());
        shells.iter().for_each(|shell| account.add(Pid::from_raw(shell.id() as i32)));
        let known = |stub: usize| lock(&account.0.stubs)[stub].1;
        work(&mut shells[2]);
        for (stub, next) in [(0, 0), (0, 1), (1, 0)] {
            account.begin_turn(stub);
            // A look in the middle of a turn must not hide its rest.
            account.0.used_ns();
            let used_ns = work(&mut shells[stub]);
            account.begin_turn(next);
            assert!(account.0.used_ns() >= used_ns && known(stub) >= used_ns, "{stub}, then {next}");
        }
        assert_eq!(known(2), 0);
        for mut shell in shells {
            assert!(shell.wait().unwrap().success());
        }
    }
}
