//! The files in `/proc` that describe the machine and the kernel.

use alloc::format;
use alloc::string::{String, ToString};

use linux_raw_sys::general::CAP_SYS_ADMIN;
use lockstep_runtime::ring0;

use super::Content::{Fixed, Link, LongText, Setting, Text};
use super::{Table, mounts};
use crate::arch::cpu;
use crate::errno::{Answer, EINVAL};
use crate::fs::locks::{self, Lock, Owner};
use crate::fs::{FileId, block_device};
use crate::memory::fallible;
use crate::process::namespace::shown;
use crate::process::usage::{self, Used};
use crate::process::{self, credentials, ids, thread};
use crate::sched::{Task, Waits, load};
use crate::{clock, sched};

/// The Linux version whose interface is implemented, in part.
pub const RELEASE: &str = "5.16.0-lockstep";
/// The unit of times in `/proc`: a hundredth of a second.
pub const TICK_NS: u64 = 10_000_000;

const CGROUPS: &str = "#subsys_name\thierarchy\tnum_cgroups\tenabled\ncpuset\t0\t1\t1\ncpu\t0\t1\t1\ncpuacct\t0\t1\t1\nblkio\t0\t1\t1\nmemory\t0\t1\t1\npids\t0\t1\t1\n";

pub const FILES: Table = &[
    ("cgroups", Fixed(CGROUPS)),
    // The command line has the first program's environment, which other users must not see.
    ("cmdline", Fixed("\n")),
    ("cpuinfo", Text(|| cpu::get().describe())),
    ("devices", Text(devices)),
    ("filesystems", Text(mounts::kinds)),
    ("loadavg", Text(loadavg)),
    ("locks", LongText(locks)),
    ("modules", Fixed("")),
    ("mounts", Link(|| "self/mounts".into())),
    ("provoke-crash", Setting(|| "DEADLOCK\n".into(), provoke_crash)),
    ("self", Link(|| shown(process::current().id).to_string())),
    ("stat", Text(stat)),
    ("thread-self", Link(|| format!("{}/task/{}", shown(process::current().id), shown(thread::current().id)))),
    ("uptime", Text(uptime)),
    ("version", Text(|| format!("Linux version {RELEASE} (lockstep) (rustc) #1\n"))),
];

fn devices() -> String {
    let characters = "Character devices:\n  1 mem\n  4 ttyS\n  5 /dev/tty\n136 pts\n";
    format!("{characters}\nBlock devices:\n{} virtblk\n", block_device::MAJOR)
}

/// The number of the programs' threads whose waits are as wanted.
fn threads(is_wanted: fn(&Waits) -> bool) -> usize {
    ids::all_threads().iter().filter(|thread| is_wanted(thread.waits())).count()
}

fn running() -> usize {
    threads(|waits| !waits.is_waiting())
}

fn loadavg() -> String {
    let (running, all) = (running(), threads(|_| true));
    let hundredths = load::averages().map(|average| (100 * average + load::ONE / 2) / load::ONE);
    let [short, middle, long] = hundredths.map(|load| format!("{}.{:02}", load / 100, load % 100));
    format!("{short} {middle} {long} {running}/{all} {}\n", process::all().last().map_or(0, |process| process.id))
}

fn locks() -> Answer<String> {
    let line = |(index, ((system, number), lock)): (usize, (FileId, Lock))| {
        let (kind, process) = match lock.owner {
            Owner::Process(id) => ("POSIX ", i64::from(id)),
            Owner::Open(_) => ("OFDLCK", -1),
            Owner::Whole(_) => ("FLOCK ", lock.process.into()),
        };
        let access = if lock.exclusive { "WRITE" } else { "READ" };
        let last = if lock.end == locks::ENDLESS { "EOF".into() } else { (lock.end - 1).to_string() };
        format!("{}: {kind} ADVISORY  {access} {process} 00:{system:02x}:{number} {} {last}\n", index + 1, lock.start)
    };
    fallible::text("", locks::all()?.into_iter().enumerate().map(line))
}

fn stat() -> String {
    let Used { user_ns, nice_ns, system_ns, waits, preemptions, .. } = usage::of_all();
    let [user, nice, system] = [user_ns - nice_ns, nice_ns, system_ns].map(|ns| ns / TICK_NS);
    let [idle, iowait] = sched::idle_ns().map(|ns| ns / TICK_NS);
    let times = format!("{user} {nice} {system} {idle} {iowait} 0 0 0 0 0");
    format!(
        "cpu  {times}\ncpu0 {times}\nintr {}\nctxt {}\nbtime {}\nprocesses {}\nprocs_running {}\nprocs_blocked {}\n\
         softirq 0 0 0 0 0 0 0 0 0 0 0\n",
        ring0::interrupts(),
        waits + preemptions,
        clock::boot_s(),
        thread::started(),
        running(),
        threads(Waits::is_waiting_for_disk),
    )
}

fn uptime() -> String {
    let (all, idle) = (clock::now_ns() / TICK_NS, sched::idle_ns()[0] / TICK_NS);
    format!("{}.{:02} {}.{:02}\n", all / 100, all % 100, idle / 100, idle % 100)
}

/// For tests of the watchdog, like Linux's LKDTM.
fn provoke_crash(kind: &str) -> Answer<()> {
    credentials::require(CAP_SYS_ADMIN)?;
    if kind == "DEADLOCK" {
        let lock = sched::Lock::new(());
        let _twice = [lock.lock(), lock.lock()];
    }
    Err(EINVAL)
}
