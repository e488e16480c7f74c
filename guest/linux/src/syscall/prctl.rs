//! `prctl`: settings of the running thread and its process.

use alloc::vec::Vec;

use linux_raw_sys::general::{CAP_LAST_CAP, CAP_SETPCAP};
use linux_raw_sys::prctl::{
    PR_CAP_AMBIENT, PR_CAP_AMBIENT_CLEAR_ALL, PR_CAP_AMBIENT_IS_SET, PR_CAP_AMBIENT_LOWER, PR_CAP_AMBIENT_RAISE,
    PR_CAPBSET_DROP, PR_CAPBSET_READ, PR_GET_CHILD_SUBREAPER, PR_GET_DUMPABLE, PR_GET_KEEPCAPS, PR_GET_NAME,
    PR_GET_NO_NEW_PRIVS, PR_GET_PDEATHSIG, PR_GET_SECCOMP, PR_GET_SECUREBITS, PR_GET_THP_DISABLE, PR_GET_TID_ADDRESS,
    PR_GET_TIMERSLACK, PR_GET_TIMING, PR_GET_TSC, PR_SET_CHILD_SUBREAPER, PR_SET_DUMPABLE, PR_SET_KEEPCAPS,
    PR_SET_NAME, PR_SET_NO_NEW_PRIVS, PR_SET_PDEATHSIG, PR_SET_SECCOMP, PR_SET_SECUREBITS, PR_SET_THP_DISABLE,
    PR_SET_TIMERSLACK, PR_SET_TIMING, PR_SET_TSC, PR_TSC_ENABLE,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, EPERM};
use crate::memory::user;
use crate::process::credentials::{self, Credentials, secure};
use crate::process::scheduling::Scheduling;
use crate::process::thread;

pub fn prctl(r: &mut Registers) -> Answer {
    let [option, a, b, c, d, _] = r.arguments();
    let thread = thread::current();
    let process = &thread.process;
    match (option as u32, [a, b, c, d]) {
        (PR_SET_NAME, _) => {
            let bytes = (0..15).map(|index| user::get::<u8>(a.wrapping_add(index)));
            thread.set_name(&bytes.take_while(|byte| *byte != Ok(0)).collect::<Answer<Vec<u8>>>()?);
        }
        (PR_GET_NAME, _) => {
            let mut name = thread.name();
            name.resize(16, 0);
            user::put_bytes(a, 16, &name)?;
        }
        (PR_GET_DUMPABLE, _) => return Ok(process.dumpable.get().into()),
        (PR_SET_DUMPABLE, [0 | 1, ..]) => process.dumpable.set(a == 1),
        (PR_GET_PDEATHSIG, _) => user::put(a, process.orphaned_signal.get())?,
        (PR_SET_PDEATHSIG, [0..=64, ..]) => process.orphaned_signal.set(a as u32),
        (PR_GET_CHILD_SUBREAPER, _) => user::put(a, u32::from(process.subreaper.get()))?,
        (PR_SET_CHILD_SUBREAPER, _) => process.subreaper.set(a != 0),
        (PR_GET_TIMERSLACK, _) => return Ok(thread.scheduling.get().slack_ns[0]),
        (PR_SET_TIMERSLACK, _) => thread.scheduling.update(|old| {
            let [_, first] = old.slack_ns;
            Scheduling { slack_ns: [if a == 0 { first } else { a.min(i64::MAX as u64) }, first], ..old }
        }),
        (PR_GET_THP_DISABLE, [0, 0, 0, 0]) => return Ok(process.no_huge_pages.get().into()),
        (PR_SET_THP_DISABLE, [_, 0, 0, 0]) => process.no_huge_pages.set(a != 0),
        (PR_GET_SECCOMP, _) => return Ok(credentials::current().confinement.mode().into()),
        (PR_SET_SECCOMP, [1, ..]) => return super::seccomp::set_strict(),
        (PR_SET_SECCOMP, [2, program, ..]) => return super::seccomp::add_filter(0, program),
        (PR_GET_TID_ADDRESS, _) => user::put(a, thread.clear_at_exit.get())?,
        // Time is sampled, and `rdtsc` always works.
        (PR_GET_TIMING, _) | (PR_SET_TIMING, [0, ..]) | (PR_SET_TSC, [1, ..]) => {}
        (PR_GET_TSC, _) => user::put(a, PR_TSC_ENABLE)?,
        (option, arguments) => return credentials::change(|who| of_credentials(who, option, arguments)),
    }
    Ok(0)
}

/// The bit of a capability that a program names.
fn capability(number: u64) -> Answer {
    if number <= CAP_LAST_CAP.into() { Ok(1 << number) } else { Err(EINVAL) }
}

/// The options that concern credentials.
fn of_credentials(who: &mut Credentials, option: u32, arguments: [u64; 4]) -> Answer {
    const LOCKS: u32 = 0xaa;
    let (privileged, bits) = (who.may(CAP_SETPCAP), who.secure_bits);
    let sets = &mut who.capabilities;
    match (option, arguments) {
        (PR_CAPBSET_READ, [number, ..]) => return Ok((sets.bounding & capability(number)? != 0).into()),
        (PR_CAPBSET_DROP | PR_SET_SECUREBITS, _) if !privileged => return Err(EPERM),
        (PR_CAPBSET_DROP, [number, ..]) => sets.bounding &= !capability(number)?,
        (PR_CAP_AMBIENT, [operation, number, 0, 0]) => match u32::try_from(operation).map_err(|_| EINVAL)? {
            PR_CAP_AMBIENT_CLEAR_ALL if number == 0 => sets.ambient = 0,
            PR_CAP_AMBIENT_IS_SET => return Ok((sets.ambient & capability(number)? != 0).into()),
            PR_CAP_AMBIENT_LOWER => sets.ambient &= !capability(number)?,
            PR_CAP_AMBIENT_RAISE => {
                let bit = capability(number)?;
                if sets.permitted & sets.inheritable & bit == 0 || bits & secure::NO_AMBIENT_RAISE != 0 {
                    return Err(EPERM);
                }
                sets.ambient |= bit;
            }
            _ => return Err(EINVAL),
        },
        (PR_GET_SECUREBITS, _) => return Ok(bits.into()),
        (PR_SET_SECUREBITS, [new, ..]) => {
            let locked = bits & LOCKS | (bits & LOCKS) >> 1;
            if new > 0xff || (new as u32 ^ bits) & locked != 0 {
                return Err(EPERM);
            }
            who.secure_bits = new as u32;
        }
        (PR_GET_KEEPCAPS, _) => return Ok((bits & secure::KEEP_CAPS != 0).into()),
        (PR_SET_KEEPCAPS, [0 | 1, ..]) if bits & secure::KEEP_CAPS << 1 != 0 => return Err(EPERM),
        (PR_SET_KEEPCAPS, [0, ..]) => who.secure_bits &= !secure::KEEP_CAPS,
        (PR_SET_KEEPCAPS, [1, ..]) => who.secure_bits |= secure::KEEP_CAPS,
        (PR_GET_NO_NEW_PRIVS, [0, 0, 0, 0]) => return Ok(who.no_new_privileges.into()),
        (PR_SET_NO_NEW_PRIVS, [1, 0, 0, 0]) => who.no_new_privileges = true,
        _ => return Err(EINVAL),
    }
    Ok(0)
}
