//! System calls for information about the system, and for limits.

use linux_raw_sys::general::{CAP_SYS_ADMIN, CAP_SYS_RESOURCE, rusage};
use linux_raw_sys::system::{new_utsname, sysinfo};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, EPERM};
use crate::memory::frames::{self, PAGE};
use crate::memory::user;
use crate::net::names;
use crate::process::credentials::{self, may};
use crate::process::{self, thread};
use crate::{clock, random, sched};

fn set_name(name: &names::Name, r: &Registers) -> Answer {
    if !may(CAP_SYS_ADMIN) {
        return Err(EPERM);
    }
    if r.rsi > names::LONGEST as u64 {
        return Err(EINVAL);
    }
    name.set(user::input(r.rdi, r.rsi as usize)?);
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
    set(&mut name.release, crate::procfs::RELEASE.as_bytes());
    set(&mut name.version, b"#1");
    set(&mut name.machine, b"x86_64");
    set(&mut name.domainname, &names::DOMAIN.get());
    user::put(r.rdi, name).map(|()| 0)
}

pub fn sysinfo(r: &mut Registers) -> Answer {
    let (free, total) = frames::usage();
    // SAFETY: integers only.
    let mut info: sysinfo = unsafe { core::mem::zeroed() };
    info.uptime = (clock::now_ns() / 1_000_000_000) as _;
    (info.totalram, info.freeram, info.mem_unit) = ((total * PAGE) as _, (free * PAGE) as _, 1);
    info.procs = process::all().len() as u16;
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
    let process = if id as u32 == 0 { this.clone() } else { process::find_thread(id as u32)?.process.clone() };
    if process.id != this.id && !credentials::current().is_same_as(&process.credentials.borrow()) {
        credentials::require(CAP_SYS_RESOURCE)?;
    }
    let before = process.limits.get(resource as u32)?;
    if let Some(new) = new {
        process.limits.set(resource as u32, new)?;
    }
    user::put_option(old, before).map(|()| 0)
}

/// `struct rusage` for so much processor time.
pub fn usage_of(ns: u64) -> rusage {
    // SAFETY: integers only.
    let mut usage: rusage = unsafe { core::mem::zeroed() };
    let [s, ns] = clock::timespec(ns);
    (usage.ru_utime.tv_sec, usage.ru_utime.tv_usec) = (s as _, (ns / 1000) as _);
    usage
}

pub fn getrusage(r: &mut Registers) -> Answer {
    let thread = thread::current();
    sched::account();
    let (own, children) = thread.process.usage.get();
    let used = match r.rdi as i32 {
        0 => own,
        -1 => children,
        1 => thread.used_ns.get(),
        _ => return Err(EINVAL),
    };
    user::put(r.rsi, usage_of(used)).map(|()| 0)
}

pub fn arch_prctl(r: &mut Registers) -> Answer {
    /// `ARCH_SET_GS`, `ARCH_SET_FS`, `ARCH_GET_FS`, `ARCH_GET_GS`
    const SET_GS: u64 = 0x1001;
    const SET_FS: u64 = 0x1002;
    const GET_FS: u64 = 0x1003;
    const GET_GS: u64 = 0x1004;
    let [code, address, ..] = r.arguments();
    let base: u64;
    // SAFETY: `entry::init` has enabled these instructions; the kernel uses neither segment.
    unsafe {
        match code {
            SET_FS => core::arch::asm!("wrfsbase {}", in(reg) address, options(nomem, nostack)),
            SET_GS => core::arch::asm!("wrgsbase {}", in(reg) address, options(nomem, nostack)),
            GET_FS => {
                core::arch::asm!("rdfsbase {}", out(reg) base, options(nomem, nostack));
                return user::put(address, base).map(|()| 0);
            }
            GET_GS => {
                core::arch::asm!("rdgsbase {}", out(reg) base, options(nomem, nostack));
                return user::put(address, base).map(|()| 0);
            }
            _ => return Err(EINVAL),
        }
    }
    Ok(0)
}

/// For calls that programs try, and can do without.
pub fn not_there(_: &mut Registers) -> Answer {
    Err(crate::errno::ENOSYS)
}
