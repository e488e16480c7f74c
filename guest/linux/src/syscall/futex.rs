//! System calls for futexes.

use alloc::vec::Vec;

use linux_raw_sys::general::{
    CLOCK_MONOTONIC, CLOCK_REALTIME, FUTEX_CLOCK_REALTIME, FUTEX_CMP_REQUEUE, FUTEX_CMP_REQUEUE_PI, FUTEX_LOCK_PI,
    FUTEX_LOCK_PI2, FUTEX_PRIVATE_FLAG, FUTEX_REQUEUE, FUTEX_TRYLOCK_PI, FUTEX_UNLOCK_PI, FUTEX_WAIT,
    FUTEX_WAIT_BITSET, FUTEX_WAIT_REQUEUE_PI, FUTEX_WAITV_MAX, FUTEX_WAKE, FUTEX_WAKE_BITSET, FUTEX_WAKE_OP,
    FUTEX2_SIZE_U32,
};

use crate::arch::entry::Registers;
use crate::clock::Deadline;
use crate::errno::{Answer, EFAULT, EINVAL, ENOSYS};
use crate::memory::user;
use crate::process::futex::{self, ANY};
use crate::process::namespace::meant;
use crate::process::{self, thread};
use crate::{clock, signal};

/// The deadline for a time of a clock. A null pointer means none.
fn deadline(clock: u32, time: u64) -> Answer<Option<Deadline>> {
    (time != 0).then(|| clock::deadline(clock.into(), user::get_timespec(time)?)).transpose()
}

/// Linux wakes one thread even if it is asked for fewer.
fn at_least_one(count: u64) -> usize {
    (count as i32).max(1) as usize
}

pub fn futex(r: &mut Registers) -> Answer {
    let [address, operation, value, time, address2, value3] = r.arguments();
    let (flags, bits) = (operation as u32, value3 as u32);
    let operation = flags & !(FUTEX_PRIVATE_FLAG | FUTEX_CLOCK_REALTIME);
    let clock = match operation {
        _ if flags & FUTEX_CLOCK_REALTIME == 0 => CLOCK_MONOTONIC,
        FUTEX_WAIT_BITSET | FUTEX_WAIT_REQUEUE_PI | FUTEX_LOCK_PI2 => CLOCK_REALTIME,
        _ => return Err(ENOSYS),
    };
    let wake = |bits| match futex::wake(address, bits, at_least_one(value)) {
        // C libraries wake after they unlock, when another thread may have unmapped the lock.
        Err(EFAULT) if flags & FUTEX_PRIVATE_FLAG != 0 && (address as i64) >= 0 => Ok(0),
        Ok(woken @ 1..) => {
            crate::sched::give_way();
            Ok(woken)
        }
        woken => woken,
    };
    // Calls that wake have a second count in place of the time.
    let count = |count: u64| usize::try_from(count as i32).map_err(|_| EINVAL);
    // Signals never make a lock fail.
    let lock = |address, deadline| signal::always_restarted(futex::lock(address, true, deadline));
    match operation {
        FUTEX_WAIT => futex::wait(address, value as u32, ANY, user::after_timespec(time)?.map(Deadline::monotonic))?,
        FUTEX_WAIT_BITSET | FUTEX_WAKE_BITSET if bits == 0 => return Err(EINVAL),
        FUTEX_WAIT_BITSET => futex::wait(address, value as u32, bits, deadline(clock, time)?)?,
        FUTEX_WAKE => return wake(ANY),
        FUTEX_WAKE_BITSET => return wake(bits),
        FUTEX_REQUEUE => return futex::requeue(address, None, address2, count(value)?, count(time)?),
        FUTEX_CMP_REQUEUE => return futex::requeue(address, Some(bits), address2, count(value)?, count(time)?),
        FUTEX_WAKE_OP => {
            let second = if operate(address2, bits)? { futex::wake(address2, ANY, at_least_one(time))? } else { 0 };
            return Ok(wake(ANY)? + second);
        }
        FUTEX_LOCK_PI => lock(address, deadline(CLOCK_REALTIME, time)?)?,
        FUTEX_LOCK_PI2 => lock(address, deadline(clock, time)?)?,
        FUTEX_TRYLOCK_PI => futex::lock(address, false, None)?,
        FUTEX_UNLOCK_PI => futex::unlock(address)?,
        FUTEX_WAIT_REQUEUE_PI | FUTEX_CMP_REQUEUE_PI if address == address2 => return Err(EINVAL),
        // The waiters are woken, and queue for the lock themselves.
        FUTEX_WAIT_REQUEUE_PI => {
            let deadline = deadline(clock, time)?;
            futex::wait(address, value as u32, ANY, deadline)?;
            lock(address2, deadline)?;
        }
        FUTEX_CMP_REQUEUE_PI if value as u32 != 1 => return Err(EINVAL),
        FUTEX_CMP_REQUEUE_PI => return futex::requeue(address, Some(bits), address2, 1 + count(time)?, 0),
        _ => return Err(ENOSYS),
    }
    Ok(0)
}

/// Changes a word as `FUTEX_WAKE_OP` encodes it, and returns the result of the comparison with its old value.
fn operate(address: u64, code: u32) -> Answer<bool> {
    if !address.is_multiple_of(4) {
        return Err(EINVAL);
    }
    user::check(address, 4, true)?;
    let old: i32 = user::get(address)?;
    // Two signed fields of twelve bits.
    let [argument, against] = [12, 0].map(|shift| (code << (20 - shift)) as i32 >> 20);
    let argument = if code >> 31 != 0 { 1 << (argument & 31) } else { argument };
    let results = [argument, old.wrapping_add(argument), old | argument, old & !argument, old ^ argument];
    user::put(address, *results.get(code as usize >> 28 & 7).ok_or(ENOSYS)?)?;
    let comparisons = [old == against, old != against, old < against, old <= against, old > against, old >= against];
    comparisons.get(code as usize >> 24 & 15).copied().ok_or(ENOSYS)
}

pub fn futex_waitv(r: &mut Registers) -> Answer {
    let [list, count, flags, time, clock, _] = r.arguments();
    let is_known = time == 0 || matches!(clock as u32, CLOCK_REALTIME | CLOCK_MONOTONIC);
    if list == 0 || !(1..=FUTEX_WAITV_MAX).contains(&(count as u32)) || flags as u32 != 0 || !is_known {
        return Err(EINVAL);
    }
    let deadline = deadline(clock as u32, time)?;
    let word = |index: u32| {
        let [value, address, flags]: [u64; 3] = user::get(list.wrapping_add(24 * u64::from(index)))?;
        let value =
            u32::try_from(value).ok().filter(|_| flags & !u64::from(FUTEX_PRIVATE_FLAG) == FUTEX2_SIZE_U32.into());
        Ok((address, value.ok_or(EINVAL)?))
    };
    futex::wait_for_any(&(0..count as u32).map(word).collect::<Answer<Vec<_>>>()?, deadline)
}

/// Bytes of `struct robust_list_head`.
const ROBUST_HEAD: u64 = 24;

pub fn set_robust_list(r: &mut Registers) -> Answer {
    if r.rsi != ROBUST_HEAD {
        return Err(EINVAL);
    }
    thread::current().robust_list.set(r.rdi);
    Ok(0)
}

pub fn get_robust_list(r: &mut Registers) -> Answer {
    let [id, head, bytes, ..] = r.arguments();
    let thread = if id as u32 == 0 { thread::current() } else { process::find_thread(meant(id as u32))? };
    thread.process.permit_inspection()?;
    user::put(bytes, ROBUST_HEAD)?;
    user::put(head, thread.robust_list.get()).map(|()| 0)
}
