//! `seccomp`: installs filters, and applies them to system calls. They catch a program's mistakes, but confine no
//! attacker, because any program can write the kernel's memory.

use alloc::rc::Rc;
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use linux_raw_sys::general::{CAP_SYS_ADMIN, SIGKILL, SIGSYS};
use linux_raw_sys::ptrace::{
    AUDIT_ARCH_X86_64, SECCOMP_FILTER_FLAG_LOG, SECCOMP_FILTER_FLAG_SPEC_ALLOW, SECCOMP_FILTER_FLAG_TSYNC,
    SECCOMP_FILTER_FLAG_TSYNC_ESRCH, SECCOMP_GET_ACTION_AVAIL, SECCOMP_RET_ALLOW, SECCOMP_RET_ERRNO,
    SECCOMP_RET_KILL_PROCESS, SECCOMP_RET_KILL_THREAD, SECCOMP_RET_LOG, SECCOMP_RET_TRACE, SECCOMP_RET_TRAP,
    SECCOMP_RET_USER_NOTIF, SECCOMP_SET_MODE_FILTER, SECCOMP_SET_MODE_STRICT,
};
use lockstep_runtime::report;

use crate::arch::entry::Registers;
use crate::errno::{Answer, EACCES, EINVAL, ENOSYS, EOPNOTSUPP, ESRCH};
use crate::memory::user;
use crate::process::credentials::{self, Credentials};
use crate::process::filter::{ACTION, Call, Confinement, Instruction, MOST_INSTRUCTIONS};
use crate::process::thread;
use crate::signal::{self, Sent};

/// Until a thread has confined itself, a call costs only a look at this.
static IS_USED: AtomicBool = AtomicBool::new(false);

pub fn seccomp(r: &mut Registers) -> Answer {
    const KNOWN: [u32; 7] = [
        SECCOMP_RET_KILL_PROCESS,
        SECCOMP_RET_KILL_THREAD,
        SECCOMP_RET_TRAP,
        SECCOMP_RET_ERRNO,
        SECCOMP_RET_TRACE,
        SECCOMP_RET_LOG,
        SECCOMP_RET_ALLOW,
    ];
    match (r.rdi as u32, r.rsi as u32, r.rdx) {
        (SECCOMP_SET_MODE_STRICT, 0, 0) => set_strict(),
        (SECCOMP_SET_MODE_FILTER, flags, program) => add_filter(flags, program),
        (SECCOMP_GET_ACTION_AVAIL, 0, action) => KNOWN.contains(&user::get(action)?).then_some(0).ok_or(EOPNOTSUPP),
        _ => Err(EINVAL),
    }
}

pub(super) fn set_strict() -> Answer {
    if credentials::current().confinement.mode() == 2 {
        return Err(EINVAL);
    }
    confine(Confinement::Strict)
}

/// Installs the `struct sock_fprog` at `at`.
pub(super) fn add_filter(flags: u32, at: u64) -> Answer {
    const FLAGS: u32 = SECCOMP_FILTER_FLAG_TSYNC
        | SECCOMP_FILTER_FLAG_TSYNC_ESRCH
        | SECCOMP_FILTER_FLAG_LOG
        | SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    if flags & !FLAGS != 0 {
        return Err(EINVAL);
    }
    let [length, start]: [u64; 2] = user::get(at)?;
    let length =
        Some(length as u16).filter(|&length| (1..=MOST_INSTRUCTIONS).contains(&length.into())).ok_or(EINVAL)?;
    if !credentials::current().no_new_privileges && !credentials::may(CAP_SYS_ADMIN) {
        return Err(EACCES);
    }
    let read = |index: u16| user::get::<Instruction>(start.wrapping_add(8 * u64::from(index)));
    let program = (0..length).map(read).collect::<Answer<_>>()?;
    let (this, own) = (thread::current(), credentials::current());
    let confinement = own.confinement.with(program, flags & SECCOMP_FILTER_FLAG_LOG != 0)?;
    if flags & SECCOMP_FILTER_FLAG_TSYNC != 0 {
        let threads = this.process.threads.borrow();
        if let Some(other) = threads.iter().find(|one| !one.credentials.borrow().confinement.leads_to(&confinement)) {
            return if flags & SECCOMP_FILTER_FLAG_TSYNC_ESRCH != 0 { Err(ESRCH) } else { Ok(other.id.into()) };
        }
        for held in threads.iter().map(|one| &one.credentials).chain([&this.process.credentials]) {
            let who = Credentials::clone(&held.borrow());
            let no_new_privileges = who.no_new_privileges || own.no_new_privileges;
            held.replace(Rc::new(Credentials { confinement: confinement.clone(), no_new_privileges, ..who }));
        }
    }
    confine(confinement)
}

fn confine(confinement: Confinement) -> Answer {
    IS_USED.store(true, Relaxed);
    credentials::replace(Credentials { confinement, ..Credentials::clone(&credentials::current()) });
    Ok(0)
}

/// The value of `rax` if the running thread may not make the call with these registers.
#[inline]
pub(super) fn refusal(registers: &Registers) -> Option<u64> {
    if IS_USED.load(Relaxed) { judge(registers) } else { None }
}

fn judge(registers: &Registers) -> Option<u64> {
    /// `SYS_SECCOMP`
    const FROM_FILTER: i32 = 1;
    let (number, error) = (registers.number, |error: u32| Some(u64::from(error).wrapping_neg()));
    let (verdict, logs) = match &credentials::current().confinement {
        Confinement::None => return None,
        // read, write, rt_sigreturn, exit
        Confinement::Strict if matches!(number, 0 | 1 | 15 | 60) => return None,
        Confinement::Strict => return kill(number, SIGKILL, false),
        Confinement::Filter(filter) => {
            let first = [number & 0xffff_ffff | u64::from(AUDIT_ARCH_X86_64) << 32, registers.rip];
            let arguments = registers.arguments();
            let word = |index: usize| if index < 2 { first[index] } else { arguments[index - 2] };
            let call: Call = core::array::from_fn(|half| (word(half / 2) >> (half % 2 * 32)) as u32);
            filter.verdict(&call)
        }
    };
    // A kill has a report of its own.
    let is_refusal = matches!(verdict & ACTION, SECCOMP_RET_ERRNO | SECCOMP_RET_TRACE | SECCOMP_RET_TRAP);
    if verdict & ACTION == SECCOMP_RET_LOG || logs && is_refusal {
        let this = thread::current();
        let name = this.name();
        report!("linux: seccomp: {}[{}], system call {number}: {verdict:#x}", user::text(&name), this.id);
    }
    match verdict & ACTION {
        SECCOMP_RET_ALLOW | SECCOMP_RET_LOG => None,
        SECCOMP_RET_ERRNO => error((verdict & !ACTION).min(4095)),
        // Nobody traces or supervises it.
        SECCOMP_RET_TRACE | SECCOMP_RET_USER_NOTIF => error(ENOSYS.0),
        SECCOMP_RET_TRAP => {
            let words = [registers.rip, number & 0xffff_ffff | u64::from(AUDIT_ARCH_X86_64) << 32, 0, 0];
            signal::force(Sent { error: verdict & !ACTION, ..Sent::new(SIGSYS, FROM_FILTER, words) }, registers);
            Some(number)
        }
        action => kill(number, SIGSYS, action != SECCOMP_RET_KILL_THREAD),
    }
}

/// Ends the running thread, or with `all` its process.
fn kill(number: u64, signal: u32, all: bool) -> Option<u64> {
    let this = thread::current();
    report!(
        "linux: {}[{}] is killed by its seccomp filter for system call {number}",
        user::text(&this.name()),
        this.id
    );
    if all || this.process.threads.borrow().len() == 1 {
        this.process.end(signal);
    } else {
        this.ask_to_end();
    }
    Some(number)
}
