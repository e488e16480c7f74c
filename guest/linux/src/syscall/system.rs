//! System calls for information about the system, and for limits.

use linux_raw_sys::general::{CAP_SYS_ADMIN, CAP_SYS_BOOT, CAP_SYS_RESOURCE, SIGHUP, SIGINT, rusage};
use linux_raw_sys::system::{new_utsname, sysinfo};

use crate::arch::entry::Registers;
use crate::arch::segments::Bases;
use crate::errno::{Answer, EINVAL, ENODEV, EPERM};
use crate::memory::frames::{self, PAGE};
use crate::memory::page_map::HIGHEST;
use crate::memory::user;
use crate::net::names;
use crate::process::credentials::{self, may};
use crate::process::namespace::meant;
use crate::process::usage::Used;
use crate::process::{self, personality, thread};
use crate::{clock, random, sched};

fn set_name(name: &names::Name, r: &Registers) -> Answer {
    if !may(CAP_SYS_ADMIN) {
        return Err(EPERM);
    }
    if r.rsi as u32 as usize > names::LONGEST {
        return Err(EINVAL);
    }
    name.set(user::input(r.rdi, r.rsi as u32 as usize)?);
    Ok(0)
}

pub fn sethostname(r: &mut Registers) -> Answer {
    set_name(&names::HOST, r)
}

pub fn setdomainname(r: &mut Registers) -> Answer {
    set_name(&names::DOMAIN, r)
}

pub fn uname(r: &mut Registers) -> Answer {
    // SAFETY: characters only.
    let mut name: new_utsname = unsafe { core::mem::zeroed() };
    let set = |field: &mut [core::ffi::c_char; 65], text: &[u8]| {
        field.iter_mut().zip(text.iter().copied()).for_each(|(place, byte)| *place = byte as core::ffi::c_char);
    };
    set(&mut name.sysname, b"Linux");
    set(&mut name.nodename, &names::HOST.get());
    let release = if personality::has(personality::UNAME26) { "2.6.76-lockstep" } else { crate::procfs::RELEASE };
    set(&mut name.release, release.as_bytes());
    set(&mut name.version, b"#1");
    set(&mut name.machine, if personality::is_linux32() { b"i686" } else { b"x86_64" });
    set(&mut name.domainname, &names::DOMAIN.get());
    user::put(r.rdi, name).map(|()| 0)
}

pub fn sysinfo(r: &mut Registers) -> Answer {
    let (free, total) = frames::usage();
    // SAFETY: integers only.
    let mut info: sysinfo = unsafe { core::mem::zeroed() };
    info.uptime = (clock::now_ns() / 1_000_000_000) as _;
    (info.totalram, info.freeram, info.mem_unit) = ((total * PAGE) as _, (free * PAGE) as _, 1);
    info.loads = crate::sched::load::averages();
    info.procs = process::ids::all_threads().len().min(u16::MAX.into()) as u16;
    // SAFETY: the whole structure, which has only integers. (It is not `Copy`.)
    let bytes = unsafe { core::slice::from_raw_parts((&raw const info).cast::<u8>(), size_of::<sysinfo>()) };
    user::put_bytes(r.rdi, bytes.len(), bytes).map(|_| 0)
}

pub fn getrandom(r: &mut Registers) -> Answer {
    use linux_raw_sys::general::{GRND_INSECURE, GRND_NONBLOCK, GRND_RANDOM};
    const EXCLUSIVE: u32 = GRND_RANDOM | GRND_INSECURE;
    let [buffer, bytes, flags, ..] = r.arguments();
    if flags as u32 & !(GRND_NONBLOCK | EXCLUSIVE) != 0 || flags as u32 & EXCLUSIVE == EXCLUSIVE {
        return Err(EINVAL);
    }
    let bytes = bytes.min(32 << 20) as usize;
    random::fill(user::output(buffer, bytes)?);
    Ok(bytes as u64)
}

pub fn getrlimit(r: &mut Registers) -> Answer {
    user::put(r.rsi, process::current().limits.get(r.rdi as u32)?).map(|()| 0)
}

pub fn setrlimit(r: &mut Registers) -> Answer {
    process::current().limits.set(r.rdi as u32, user::get(r.rsi)?).map(|()| 0)
}

pub fn prlimit64(r: &mut Registers) -> Answer {
    let [id, resource, new, old, ..] = r.arguments();
    let (new, this) = (user::get_option(new)?, process::current());
    let process = if id as u32 == 0 { this.clone() } else { process::find_by_thread(meant(id as u32))? };
    if process.id != this.id && !credentials::current().is_same_as(&process.credentials.borrow()) {
        credentials::require(CAP_SYS_RESOURCE)?;
    }
    let before = process.limits.get(resource as u32)?;
    if let Some(new) = new {
        process.limits.set(resource as u32, new)?;
    }
    user::put_option(old, before).map(|()| 0)
}

/// Converts it to `struct rusage`.
pub fn usage_of(used: Used) -> rusage {
    // SAFETY: integers only.
    let mut usage: rusage = unsafe { core::mem::zeroed() };
    for (time, ns) in [(&mut usage.ru_utime, used.user_ns), (&mut usage.ru_stime, used.system_ns)] {
        let [s, ns] = clock::timespec(ns);
        (time.tv_sec, time.tv_usec) = (s as _, (ns / 1000) as _);
    }
    (usage.ru_nvcsw, usage.ru_nivcsw) = (used.waits as _, used.preemptions as _);
    (usage.ru_minflt, usage.ru_maxrss) = (used.faults as _, (used.most_pages * PAGE / 1024) as _);
    usage.ru_majflt = used.major_faults as _;
    [usage.ru_inblock, usage.ru_oublock] = [used.disk.read, used.disk.dirtied].map(|bytes| (bytes / 512) as _);
    usage
}

pub fn getrusage(r: &mut Registers) -> Answer {
    let thread = thread::current();
    sched::account();
    thread.process.note_memory();
    let own = thread.process.usage.own.get();
    let used = match r.rdi as i32 {
        0 => own,
        -1 => thread.process.usage.children.get(),
        1 => Used { most_pages: own.most_pages, ..thread.used.get() },
        _ => return Err(EINVAL),
    };
    user::put(r.rsi, usage_of(used)).map(|()| 0)
}

pub fn times(r: &mut Registers) -> Answer {
    const TICK_NS: u64 = 10_000_000;
    let usage = &process::current().usage;
    sched::account();
    let ticks = |used: Used| [used.user_ns / TICK_NS, used.system_ns / TICK_NS];
    user::put_option(r.rdi, [usage.own.get(), usage.children.get()].map(ticks))?;
    Ok(clock::now_ns() / TICK_NS)
}

pub fn personality(r: &mut Registers) -> Answer {
    personality::replace(r.rdi as u32).map(u64::from)
}

/// With one processor, every switch between threads is a barrier. So this only checks the command.
pub fn membarrier(r: &mut Registers) -> Answer {
    const QUERY: u32 = 0;
    /// The barriers among all processes, and the registration for them.
    const GLOBAL: u32 = 0b111;
    /// The barriers within a process. The next higher bit registers for each.
    const PRIVATE: u32 = 0b10_1000;
    let (command, registered) = (r.rdi as u32, &process::current().barriers);
    match command {
        _ if r.rsi as u32 != 0 || command.count_ones() > 1 => return Err(EINVAL),
        QUERY => return Ok((GLOBAL | PRIVATE | PRIVATE << 1).into()),
        _ if command & GLOBAL != 0 => {}
        _ if command & PRIVATE << 1 != 0 => registered.update(|bits| bits | command >> 1),
        _ if command & PRIVATE == 0 => return Err(EINVAL),
        _ if command & registered.get() == 0 => return Err(EPERM),
        _ => {}
    }
    Ok(0)
}

/// As in a container, ending the system kills the first process.
pub fn reboot(r: &mut Registers) -> Answer {
    const MAGIC: (u32, [u32; 4]) = (0xfee1_dead, [0x2812_1969, 0x0512_1996, 0x1604_1998, 0x2011_2000]);
    const RESTART: [u32; 2] = [0x0123_4567, 0xa1b2_c3d4];
    const HALT_OR_POWER_OFF: [u32; 2] = [0xcdef_0123, 0x4321_fedc];
    /// These choose what Ctrl-Alt-Del does. The machine has no keyboard.
    const KEYS: [u32; 2] = [0x89ab_cdef, 0];
    credentials::require(CAP_SYS_BOOT)?;
    let signal = match r.rdx as u32 {
        _ if r.rdi as u32 != MAGIC.0 || !MAGIC.1.contains(&(r.rsi as u32)) => return Err(EINVAL),
        command if KEYS.contains(&command) => return Ok(0),
        command if RESTART.contains(&command) => SIGHUP,
        command if HALT_OR_POWER_OFF.contains(&command) => SIGINT,
        _ => return Err(EINVAL),
    };
    process::find(meant(process::FIRST))?.end(signal);
    process::current().end(0);
    Ok(0)
}

pub fn arch_prctl(r: &mut Registers) -> Answer {
    const SET_GS: u32 = 0x1001;
    const SET_FS: u32 = 0x1002;
    const GET_FS: u32 = 0x1003;
    const GET_GS: u32 = 0x1004;
    const GET_CPUID: u32 = 0x1011;
    const SET_CPUID: u32 = 0x1012;
    let (address, bases) = (r.rsi, Bases::read());
    match r.rdi as u32 {
        SET_FS | SET_GS if address >= HIGHEST => return Err(EPERM),
        SET_FS => Bases { fs: address, ..bases }.load(),
        SET_GS => Bases { gs: address, ..bases }.load(),
        GET_FS => user::put(address, bases.fs)?,
        GET_GS => user::put(address, bases.gs)?,
        // `cpuid` cannot be made to fault.
        GET_CPUID => return Ok(1),
        SET_CPUID => return Err(ENODEV),
        _ => return Err(EINVAL),
    }
    Ok(0)
}

/// For calls that programs try, and can do without.
pub fn not_there(_: &mut Registers) -> Answer {
    Err(crate::errno::ENOSYS)
}
