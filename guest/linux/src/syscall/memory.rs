//! System calls for memory: a program's own, and mapped files.

use alloc::rc::Rc;
use alloc::vec::Vec;

use linux_raw_sys::general::{
    MADV_DONTNEED, MADV_FREE, MAP_ANONYMOUS, MAP_FIXED, MAP_FIXED_NOREPLACE, MAP_HUGETLB, MAP_NORESERVE, MAP_SHARED,
    MAP_SHARED_VALIDATE, MAP_STACK, MAP_TYPE, MREMAP_DONTUNMAP, MREMAP_FIXED, MREMAP_MAYMOVE, MS_ASYNC, MS_INVALIDATE,
    MS_SYNC,
};
use lockstep_runtime::report;

use crate::arch::entry::Registers;
use crate::errno::{Answer, EACCES, EINVAL, ENODEV, ENOMEM, EOVERFLOW};
use crate::exec::generated;
use crate::exec::load::Elf;
use crate::fs;
use crate::ipc::shm;
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::{Pages, Source};
use crate::memory::{self, Area, Backing, MappedFile, Protection, user};
use crate::process::descriptors::Files;

/// More than the stubs of any library need.
const MOST_STUBS: u64 = 64 << 20;

pub fn mmap(r: &mut Registers) -> Answer {
    let [address, bytes, protection, flags, descriptor, offset] = r.arguments();
    let flags = flags as u32;
    let shared = matches!(flags & MAP_TYPE, MAP_SHARED | MAP_SHARED_VALIDATE);
    if flags & MAP_TYPE == 0 || !offset.is_multiple_of(PAGE) {
        return Err(EINVAL);
    }
    if flags & MAP_HUGETLB != 0 {
        return Err(ENOMEM); // As on a host without reserved huge pages.
    }
    let protection = Protection::of(protection);
    generated::look_at(protection);
    let memory = memory::current();
    let mut area = Area { shared, ..memory.borrow().anonymous(protection) };
    let mut library = None;
    if flags & MAP_ANONYMOUS == 0 {
        let open = Files::get(descriptor)?;
        offset.checked_add(bytes).ok_or(EOVERFLOW)?;
        let access = open.flags.get() & 3;
        if access == 1 || shared && protection.write && access == 0 {
            return Err(EACCES);
        }
        area.may_write = !shared || access != 0;
        let pages = open.file.pages().ok_or(ENODEV)?;
        pages.hold()?;
        if shared && protection.write {
            fs::volume::changed();
        }
        // An ELF file is probably a library, which the program maps piece by piece. All other files are data.
        if !shared
            && let Some(size) = open.file.size()
            && let Ok(elf) = Elf::read(&pages, size)
        {
            library = Some((elf, offset));
        }
        area.backing = Backing::Pages(pages, offset / PAGE);
        let sized = open.dentry.as_ref().filter(|_| open.file.size().is_some());
        area.file = sized.map(|dentry| Rc::new(dentry.node.clone()) as Rc<dyn MappedFile>);
        area.name = open.dentry.as_ref().map_or_else(|| area.name.clone(), |dentry| dentry.path().into());
    } else if shared {
        area.backing = Backing::Pages(Rc::new(Pages::new(Source::Zero)), 0);
    }
    // Like Linux, refuse at once what exceeds all memory. Programs that use it up in smaller steps are killed.
    let reserves = matches!(area.backing, Backing::Zero) && protection.write && flags & MAP_NORESERVE == 0;
    if reserves && bytes.div_ceil(PAGE) > frames::usage().1 {
        return Err(ENOMEM);
    }
    let mut memory = memory.borrow_mut();
    let spare = match &library {
        Some((elf, _)) => elf.spare(),
        // For a library that is aligned to more than a page, `ld.so` first reserves a range without naming the file.
        None if !protection.read && flags & (MAP_STACK | MAP_NORESERVE) == 0 => bytes.min(MOST_STUBS),
        None => 0,
    };
    // Without MAP_FIXED, the address is only a hint.
    let wish = address & !(PAGE - 1);
    let (start, replace) = if flags & (MAP_FIXED | MAP_FIXED_NOREPLACE) != 0 {
        (address, flags & MAP_FIXED_NOREPLACE == 0)
    } else if wish != 0 && memory.is_free(wish, bytes.saturating_add(spare)) {
        (wish, false)
    } else {
        (memory.find_room(bytes, spare)?, false)
    };
    let mut code = library.as_ref().filter(|_| protection.execute).and_then(|(elf, offset)| elf.code_at(*offset));
    let end = start.saturating_add(bytes);
    if code.take_if(|(text, belongs)| !text.fits(&memory, start.wrapping_sub(*belongs), end)).is_some() {
        report!("linux: {} is not rewritten: the addresses after it are in use", user::text(&area.name));
    }
    if let Some((text, _)) = code {
        area.backing = Backing::Pages(text.pages.clone(), offset / PAGE);
    }
    memory.map(Some((start, replace)), bytes, area)?;
    if let Some((text, belongs)) = code {
        text.map_stubs(&mut memory, start.wrapping_sub(belongs), false).or_else(|error| {
            memory.unmap(start, bytes)?;
            Err(error)
        })?;
    }
    Ok(start)
}

pub fn munmap(r: &mut Registers) -> Answer {
    let [address, bytes, ..] = r.arguments();
    memory::current().borrow_mut().unmap(address, bytes).map(|()| 0)
}

pub fn mprotect(r: &mut Registers) -> Answer {
    let [address, bytes, protection, ..] = r.arguments();
    if bytes == 0 {
        return Ok(0);
    }
    let protection = Protection::of(protection);
    generated::look_at(protection);
    memory::current().borrow_mut().protect(address, bytes, protection).map(|()| 0)
}

pub fn brk(r: &mut Registers) -> Answer {
    Ok(memory::current().borrow_mut().set_brk(r.rdi))
}

pub fn mremap(r: &mut Registers) -> Answer {
    let [address, old_bytes, bytes, flags, to, _] = r.arguments();
    let flags = flags as u32;
    if flags & MREMAP_DONTUNMAP != 0 || flags & (MREMAP_FIXED | MREMAP_MAYMOVE) == MREMAP_FIXED {
        return Err(EINVAL);
    }
    let to = (flags & MREMAP_FIXED != 0).then_some(to);
    memory::current().borrow_mut().remap(address, old_bytes, bytes, flags & MREMAP_MAYMOVE != 0, to)
}

pub fn madvise(r: &mut Registers) -> Answer {
    let [address, bytes, advice, ..] = r.arguments();
    if !address.is_multiple_of(PAGE) {
        return Err(EINVAL);
    }
    match advice as u32 {
        MADV_DONTNEED | MADV_FREE if bytes > 0 => memory::current().borrow_mut().forget(address, bytes)?,
        // The other advice values of Linux are ignored.
        0..=4 | 8..=25 => {}
        _ => return Err(EINVAL),
    }
    mapped(address, bytes)
}

/// The result of calls that fail if a part of the range is not mapped.
fn mapped(address: u64, bytes: u64) -> Answer {
    if memory::current().borrow().is_covered(address, bytes) { Ok(0) } else { Err(ENOMEM) }
}

pub fn msync(r: &mut Registers) -> Answer {
    let [address, bytes, flags, ..] = r.arguments();
    let both = MS_SYNC | MS_ASYNC;
    if !address.is_multiple_of(PAGE) || flags as u32 & !(both | MS_INVALIDATE) != 0 || flags as u32 & both == both {
        return Err(EINVAL);
    }
    if flags as u32 & MS_SYNC != 0 {
        let end = address.saturating_add(bytes);
        let memory = memory::current();
        let files: Vec<Rc<Pages>> = memory
            .borrow()
            .areas()
            .filter(|(start, area)| area.shared && *start < end && address < area.end)
            .filter_map(
                |(_, area)| if let Backing::Pages(pages, _) = &area.backing { Some(pages.clone()) } else { None },
            )
            .collect();
        files.iter().try_for_each(|pages| pages.sync())?;
    }
    mapped(address, bytes)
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
