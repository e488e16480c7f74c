//! System calls that change or describe a program's mappings.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::ops::Range;

use linux_raw_sys::general::{
    MADV_COLD, MADV_DODUMP, MADV_DOFORK, MADV_DONTDUMP, MADV_DONTFORK, MADV_DONTNEED, MADV_DONTNEED_LOCKED, MADV_FREE,
    MADV_HUGEPAGE, MADV_KEEPONFORK, MADV_NOHUGEPAGE, MADV_NORMAL, MADV_PAGEOUT, MADV_POPULATE_READ,
    MADV_POPULATE_WRITE, MADV_RANDOM, MADV_REMOVE, MADV_SEQUENTIAL, MADV_WILLNEED, MADV_WIPEONFORK, MCL_CURRENT,
    MCL_FUTURE, MCL_ONFAULT, MLOCK_ONFAULT, MREMAP_DONTUNMAP, MREMAP_FIXED, MREMAP_MAYMOVE, MS_ASYNC, MS_INVALIDATE,
    MS_SYNC, PROT_EXEC, PROT_GROWSDOWN, PROT_READ, PROT_SEM, PROT_WRITE,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EACCES, EAGAIN, EBUSY, EFAULT, EINVAL, ENOMEM, ENXIO, EOPNOTSUPP, EPERM};
use crate::exec::{generated, stubs};
use crate::fs::files::MOST_BYTES;
use crate::ipc::shm;
use crate::memory::frames::PAGE;
use crate::memory::page_map::HIGHEST;
use crate::memory::pages::Pages;
use crate::memory::{self, Area, Backing, Code, fallible, fault, user};

/// The pages from `address` on, which must be the start of one.
fn pages_at(address: u64, bytes: u64) -> Answer<Range<u64>> {
    if address.is_multiple_of(PAGE) { Ok(address..memory::end_of(address, bytes)?) } else { Err(EINVAL) }
}

/// The result of calls that fail if a part of the range is not mapped.
fn mapped(range: &Range<u64>) -> Answer {
    if memory::current().borrow().is_covered(range) { Ok(0) } else { Err(ENOMEM) }
}

/// Whether an area in the range has a property.
fn any(range: &Range<u64>, property: impl Fn(&Area) -> bool) -> bool {
    memory::current().borrow().areas_in(range).any(|(_, area)| area.code != Code::Stubs && property(area))
}

/// The files and shared memory that a range shares, each with the numbers of its pages.
fn shared_pages(range: &Range<u64>) -> Answer<Vec<(Rc<Pages>, Range<u64>)>> {
    let part = |(start, area): (u64, &Area)| {
        let Backing::Pages(pages, first) = &area.backing else { return None };
        let index = |address: u64| first + (address.clamp(start, area.end) - start) / PAGE;
        area.shared.then(|| (pages.clone(), index(range.start)..index(range.end)))
    };
    fallible::collect(memory::current().borrow().areas_in(range).filter_map(part))
}

pub fn munmap(r: &mut Registers) -> Answer {
    let [address, bytes, ..] = r.arguments();
    memory::current().borrow_mut().unmap(address, bytes).map(|()| 0)
}

pub fn mprotect(r: &mut Registers) -> Answer {
    let [address, bytes, bits, ..] = r.arguments();
    let mut range = pages_at(address, bytes)?;
    if range.is_empty() {
        return Ok(0);
    }
    if bits & !u64::from(PROT_READ | PROT_WRITE | PROT_EXEC | PROT_SEM | PROT_GROWSDOWN) != 0 {
        return Err(EINVAL);
    }
    let (memory, protection) = (memory::current(), super::mapping::protection_of(bits));
    if bits as u32 & PROT_GROWSDOWN != 0 {
        let memory = memory.borrow();
        let (start, area) = memory.areas_in(&range).next().ok_or(ENOMEM)?;
        range.start = area.traits.grows_down.then_some(start).ok_or(EINVAL)?;
    }
    memory.borrow_mut().protect(&range, protection)?;
    stubs::detach(&range)?;
    if protection.execute {
        generated::announce();
    }
    Ok(0)
}

pub fn brk(r: &mut Registers) -> Answer {
    Ok(memory::current().borrow_mut().set_brk(r.rdi))
}

pub fn mremap(r: &mut Registers) -> Answer {
    let [address, old_bytes, bytes, flags, to, _] = r.arguments();
    let has = |flag: u32| flags & u64::from(flag) != 0;
    let (old, length) = (pages_at(address, old_bytes).or(Err(EINVAL))?, memory::end_of(0, bytes).or(Err(EINVAL))?);
    let is_invalid = flags & !u64::from(MREMAP_MAYMOVE | MREMAP_FIXED | MREMAP_DONTUNMAP) != 0
        || has(MREMAP_FIXED | MREMAP_DONTUNMAP) && !(has(MREMAP_MAYMOVE) && to.is_multiple_of(PAGE))
        || has(MREMAP_DONTUNMAP) && length != old.end - old.start;
    if is_invalid || length == 0 {
        return Err(EINVAL);
    }
    let memory = memory::current();
    let memory = &mut *memory.borrow_mut();
    if !has(MREMAP_FIXED | MREMAP_DONTUNMAP) && memory.resize(&old, length)? {
        return Ok(address);
    }
    if !has(MREMAP_MAYMOVE) {
        return Err(ENOMEM);
    }
    memory.relocate(&old, length, has(MREMAP_FIXED).then_some(to), has(MREMAP_DONTUNMAP))
}

pub fn remap_file_pages(r: &mut Registers) -> Answer {
    let [address, bytes, protection, first, ..] = r.arguments();
    let range = pages_at(address & !(PAGE - 1), bytes & !(PAGE - 1)).or(Err(EINVAL))?;
    if protection != 0 || first.saturating_add(bytes / PAGE) > MOST_BYTES / PAGE {
        return Err(EINVAL);
    }
    memory::current().borrow_mut().rearrange(&range, first)
}

pub fn mseal(r: &mut Registers) -> Answer {
    let range = pages_at(r.rdi, r.rsi).ok().filter(|_| r.rdx == 0).ok_or(EINVAL)?;
    mapped(&range)?;
    memory::current().borrow_mut().update(&range, |area| area.traits.sealed = true).map(|()| 0)
}

pub fn madvise(r: &mut Registers) -> Answer {
    let [address, bytes, advice, ..] = r.arguments();
    let (range, advice) = (pages_at(address, bytes).or(Err(EINVAL))?, advice as u32);
    let is_refused = any(&range, |area| match advice {
        MADV_DONTNEED | MADV_COLD | MADV_PAGEOUT => area.traits.locked,
        MADV_FREE => area.traits.locked || !area.is_anonymous(),
        MADV_REMOVE => area.traits.locked || area.is_anonymous(),
        MADV_WIPEONFORK => !area.is_anonymous(),
        MADV_POPULATE_READ => !area.protection.read,
        MADV_POPULATE_WRITE => !area.protection.write,
        _ => false,
    });
    let memory = memory::current();
    match advice {
        _ if is_refused => return Err(EINVAL),
        MADV_DONTNEED | MADV_DONTNEED_LOCKED | MADV_FREE | MADV_REMOVE | MADV_DONTFORK | MADV_WIPEONFORK
            if any(&range, |area| area.traits.sealed && !area.shared && !area.protection.write) =>
        {
            return Err(EPERM);
        }
        MADV_DONTNEED | MADV_DONTNEED_LOCKED | MADV_FREE => {
            memory.borrow_mut().forget(&range);
            stubs::detach(&range)?;
        }
        MADV_REMOVE if any(&range, |area| !area.shared || !area.may_write) => return Err(EACCES),
        MADV_REMOVE if shared_pages(&range)?.into_iter().all(|(pages, numbers)| pages.remove(numbers)) => {}
        MADV_REMOVE => return Err(EOPNOTSUPP),
        MADV_DONTFORK | MADV_DOFORK => {
            memory.borrow_mut().update(&range, |area| area.traits.not_inherited = advice == MADV_DONTFORK)?;
        }
        MADV_WIPEONFORK | MADV_KEEPONFORK => {
            memory.borrow_mut().update(&range, |area| area.traits.wiped_in_child = advice == MADV_WIPEONFORK)?;
        }
        MADV_DONTDUMP | MADV_DODUMP => {
            memory.borrow_mut().update(&range, |area| area.traits.not_dumped = advice == MADV_DONTDUMP)?;
        }
        MADV_POPULATE_READ | MADV_POPULATE_WRITE => {
            mapped(&range)?;
            let populated = fault::populate(&memory, range.clone(), advice == MADV_POPULATE_WRITE);
            populated.map_err(|error| if error == ENXIO { EFAULT } else { error })?;
        }
        // Hints, which change nothing that a program can see.
        MADV_NORMAL | MADV_RANDOM | MADV_SEQUENTIAL | MADV_WILLNEED | MADV_COLD | MADV_PAGEOUT => {}
        MADV_HUGEPAGE | MADV_NOHUGEPAGE => {}
        _ => return Err(EINVAL),
    }
    mapped(&range)
}

pub fn msync(r: &mut Registers) -> Answer {
    let [address, bytes, flags, ..] = r.arguments();
    let (flags, both) = (flags as u32, MS_SYNC | MS_ASYNC);
    if flags & !(both | MS_INVALIDATE) != 0 || flags & both == both {
        return Err(EINVAL);
    }
    let range = pages_at(address, bytes)?;
    if flags & MS_INVALIDATE != 0 && any(&range, |area| area.traits.locked) {
        return Err(EBUSY);
    }
    if flags & MS_SYNC != 0 {
        shared_pages(&range)?.iter().try_for_each(|(pages, _)| pages.sync())?;
    }
    mapped(&range)
}

pub fn mincore(r: &mut Registers) -> Answer {
    let [address, bytes, result, ..] = r.arguments();
    let range = pages_at(address, bytes)?;
    mapped(&range)?;
    let memory = memory::current();
    for (done, start) in range.clone().step_by((PAGE * PAGE) as usize).enumerate() {
        lockstep_runtime::safepoint();
        let pages = (start..range.end).step_by(PAGE as usize).take(PAGE as usize);
        let part: Vec<u8> = pages.map(|page| memory.borrow().is_in_core(page).into()).collect();
        user::put_bytes(result.wrapping_add(done as u64 * PAGE), part.len(), &part)?;
    }
    Ok(0)
}

/// The pages that contain these bytes.
fn pages_around(address: u64, bytes: u64) -> Answer<Range<u64>> {
    pages_at(address & !(PAGE - 1), bytes.checked_add(address % PAGE).ok_or(EINVAL)?).or(Err(EINVAL))
}

/// Locks the areas in a range, within the process's limit. `now`: also maps their pages.
fn lock(range: Range<u64>, now: bool) -> Answer {
    let (memory, limit) = (memory::current(), memory::limits().locked);
    if limit == 0 {
        return Err(EPERM);
    }
    let new = memory.borrow().bytes_in(&range, |area| !area.traits.locked && area.code != Code::Stubs);
    if memory.borrow().exceeds(limit, new, |area| area.traits.locked) {
        return Err(ENOMEM);
    }
    memory.borrow_mut().update(&range, |area| area.traits.locked = true)?;
    let (mut next, mut answer) = (range.start, Ok(0));
    // Other threads may change the areas while this one waits for the disk.
    let first =
        |from| memory.borrow().areas_in(&(from..range.end)).next().map(|(at, area)| (at, area.end, area.is_data()));
    while now && let Some((start, end, write)) = first(next) {
        let populated = fault::populate(&memory, start.max(next)..end.min(range.end), write);
        answer = answer.and(populated.map(|()| 0).map_err(|error| if error == ENOMEM { EAGAIN } else { ENOMEM }));
        next = end;
    }
    answer
}

pub fn mlock(r: &mut Registers) -> Answer {
    lock_range(r.rdi, r.rsi, 0)
}

pub fn mlock2(r: &mut Registers) -> Answer {
    lock_range(r.rdi, r.rsi, r.rdx)
}

fn lock_range(address: u64, bytes: u64, flags: u64) -> Answer {
    if flags as u32 & !MLOCK_ONFAULT != 0 {
        return Err(EINVAL);
    }
    let range = pages_around(address, bytes)?;
    if memory::limits().locked > 0 {
        mapped(&range)?;
    }
    lock(range, flags as u32 == 0)
}

pub fn munlock(r: &mut Registers) -> Answer {
    let range = pages_around(r.rdi, r.rsi)?;
    memory::current().borrow_mut().update(&range, |area| area.traits.locked = false)?;
    mapped(&range)
}

pub fn mlockall(r: &mut Registers) -> Answer {
    let has = |flag: u32| r.rdi as u32 & flag != 0;
    if has(!(MCL_CURRENT | MCL_FUTURE | MCL_ONFAULT)) || !has(MCL_CURRENT | MCL_FUTURE) {
        return Err(EINVAL);
    }
    let (range, now) = (0..if has(MCL_CURRENT) { HIGHEST } else { 0 }, !has(MCL_ONFAULT));
    lock(range.clone(), false)?;
    memory::current().borrow_mut().locks_new = has(MCL_FUTURE).then_some(now);
    // As on Linux, it is no error that some pages cannot be mapped.
    lock(range, now).or(Ok(0))
}

pub fn munlockall(_: &mut Registers) -> Answer {
    let memory = memory::current();
    let memory = &mut *memory.borrow_mut();
    memory.locks_new = None;
    memory.update(&(0..HIGHEST), |area| area.traits.locked = false).map(|()| 0)
}

pub fn shmget(r: &mut Registers) -> Answer {
    shm::get(r.rdi as u32, r.rsi, r.rdx as u32)
}

pub fn shmat(r: &mut Registers) -> Answer {
    shm::attach(r.rdi as u32, r.rsi, r.rdx as u32)
}

pub fn shmdt(r: &mut Registers) -> Answer {
    shm::detach(r.rdi)
}

pub fn shmctl(r: &mut Registers) -> Answer {
    shm::control(r.rdi as u32, r.rsi as u32, r.rdx)
}
