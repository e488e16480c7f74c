//! `mmap`

use alloc::rc::Rc;

use linux_raw_sys::general::{
    F_SEAL_FUTURE_WRITE, F_SEAL_WRITE, MAP_32BIT, MAP_ANONYMOUS, MAP_DENYWRITE, MAP_EXECUTABLE, MAP_FIXED,
    MAP_FIXED_NOREPLACE, MAP_GROWSDOWN, MAP_HUGETLB, MAP_LOCKED, MAP_NONBLOCK, MAP_NORESERVE, MAP_POPULATE,
    MAP_PRIVATE, MAP_SHARED, MAP_SHARED_VALIDATE, MAP_STACK, MAP_TYPE, O_ACCMODE, O_RDONLY, O_WRONLY,
};
use lockstep_runtime::report;

use crate::arch::entry::Registers;
use crate::errno::{Answer, EACCES, EINVAL, ENODEV, ENOEXEC, ENOMEM, EOPNOTSUPP, EOVERFLOW, EPERM};
use crate::exec::elf::Elf;
use crate::exec::{generated, stubs};
use crate::fs::files::{MOST_BYTES, Open};
use crate::fs::{TYPE, mode};
use crate::memory::frames::{self, PAGE};
use crate::memory::pages::{Pages, Source};
use crate::memory::{self, Area, Backing, Memory, Protection, fault, user};
use crate::process::{descriptors::Files, personality};

/// More than the stubs of any library need.
const MOST_STUBS: u64 = 64 << 20;
/// The flags that `MAP_SHARED_VALIDATE` accepts. Linux ignores unknown ones otherwise.
const KNOWN: u32 = MAP_TYPE
    | MAP_FIXED
    | MAP_32BIT
    | MAP_GROWSDOWN
    | MAP_DENYWRITE
    | MAP_EXECUTABLE
    | MAP_LOCKED
    | MAP_NORESERVE
    | MAP_POPULATE
    | MAP_NONBLOCK
    | MAP_STACK
    | MAP_FIXED_NOREPLACE;

/// An ELF file that a program maps piece by piece, and the address of this piece in it.
type Library = (Elf, u64);

/// The protection for the bits of `mmap` and `mprotect`.
pub fn protection_of(bits: u64) -> Protection {
    let protection = Protection::of(bits);
    let is_implied = protection.read && personality::has(personality::READ_IMPLIES_EXEC);
    Protection { execute: protection.execute || is_implied, ..protection }
}

pub fn mmap(r: &mut Registers) -> Answer {
    let [address, bytes, protection, flags, descriptor, offset] = r.arguments();
    let has = |flag: u32| flags as u32 & flag != 0;
    if !offset.is_multiple_of(PAGE) {
        return Err(EINVAL);
    }
    let open = (!has(MAP_ANONYMOUS)).then(|| Files::get(descriptor)).transpose()?;
    let shared = match flags as u32 & MAP_TYPE {
        _ if bytes == 0 => return Err(EINVAL),
        MAP_PRIVATE => false,
        MAP_SHARED => true,
        MAP_SHARED_VALIDATE if open.is_some() && has(!KNOWN) => return Err(EOPNOTSUPP),
        MAP_SHARED_VALIDATE if open.is_some() => true,
        _ => return Err(EINVAL),
    };
    if has(MAP_GROWSDOWN) && (shared || open.is_some()) || has(MAP_HUGETLB) && open.is_some() {
        return Err(EINVAL);
    }
    if has(MAP_LOCKED) && memory::limits().locked == 0 {
        return Err(EPERM);
    }
    let (length, protection) = (memory::end_of(0, bytes)?, protection_of(protection));
    let memory = memory::current();
    let mut area = Area { shared, ..memory.borrow().anonymous(protection) };
    area.traits.grows_down = has(MAP_GROWSDOWN);
    area.traits.locked |= has(MAP_LOCKED);
    let mut library = None;
    match &open {
        Some(open) => {
            back_with_file(&mut area, open, offset, length)?;
            library = as_library(&area, open, has(MAP_DENYWRITE))?;
        }
        None if shared => area.backing = Backing::Pages(Rc::new(Pages::new(Source::Zero)), 0),
        None => {}
    }
    // Like Linux, refuse at once what exceeds all memory. Programs that use it up in smaller steps are killed. And like
    // a host without reserved huge pages, refuse those.
    let reserves = area.file.is_none() && (protection.write || shared) && !has(MAP_NORESERVE);
    if reserves && length / PAGE > frames::usage().1 || has(MAP_HUGETLB) {
        return Err(ENOMEM);
    }
    let room = match &library {
        Some((elf, at)) if elf.text.is_some() => length.max(elf.end().saturating_sub(*at)),
        Some((elf, _)) => length.saturating_add(elf.room_for_stubs()),
        // For a library that is aligned to more than a page, `ld.so` first reserves a range without naming the file.
        None if protection == Protection::NONE && !has(MAP_STACK | MAP_NORESERVE | MAP_32BIT) => {
            length.saturating_add(length.min(MOST_STUBS))
        }
        None => length,
    };
    // Without MAP_FIXED, the address is only a hint.
    let wish = address & !(PAGE - 1);
    let start = match () {
        () if has(MAP_FIXED | MAP_FIXED_NOREPLACE) => address,
        () if memory.borrow().is_free(wish, if library.is_some() { room } else { length }) => wish,
        () if has(MAP_32BIT) => memory.borrow().find_room_below(room, 2 << 30)?,
        () => memory.borrow_mut().find_room(room)?,
    };
    let place = (start, has(MAP_FIXED) && !has(MAP_FIXED_NOREPLACE));
    let is_locked_now = has(MAP_LOCKED) || memory.borrow().locks_new == Some(true);
    let writes = area.is_data();
    map(&mut memory.borrow_mut(), place, length, area, library, has(MAP_DENYWRITE))?;
    if protection.write && protection.execute {
        stubs::detach(&(start..start + length))?;
    }
    if is_locked_now || has(MAP_POPULATE) && !has(MAP_NONBLOCK) {
        // As on Linux, the pages that are missing after an error come at their first access.
        let _ = fault::populate(&memory, start..start + length, writes);
    }
    Ok(start)
}

fn back_with_file(area: &mut Area, open: &Open, offset: u64, length: u64) -> Answer<()> {
    offset.checked_add(length).filter(|&end| end <= MOST_BYTES).ok_or(EOVERFLOW)?;
    let access = open.flags.get() & O_ACCMODE;
    area.may_write = !area.shared || access != O_RDONLY;
    if access == O_WRONLY || area.protection.write && !area.may_write {
        return Err(EACCES);
    }
    let seals = open.dentry.as_ref().and_then(|dentry| dentry.node.seals()).map_or(0, |seals| seals.get());
    if area.shared && seals & (F_SEAL_WRITE | F_SEAL_FUTURE_WRITE) != 0 {
        area.may_write = if area.protection.write { return Err(EPERM) } else { false };
    }
    let pages = open.file.pages().ok_or(ENODEV)?;
    let Some(dentry) = &open.dentry else { return Err(ENODEV) };
    area.name = dentry.path().into();
    // The only device with pages is `/dev/zero`, which is anonymous memory.
    if dentry.node.attributes().mode & TYPE == mode::REGULAR {
        area.file = Some(Rc::new(dentry.node.clone()));
    }
    if area.file.is_some() || area.shared {
        area.backing = Backing::Pages(pages, offset / PAGE);
    }
    Ok(())
}

/// Finds out whether this mapping is a library's first piece or its code. Rewrites the library unless it may be only
/// data, as for a linker. `is_loader`: glibc's `ld.so` has marked the call as its own.
fn as_library(area: &Area, open: &Open, is_loader: bool) -> Answer<Option<Library>> {
    let (offset, is_code) = (area.file_offset(), area.protection.execute);
    let is_candidate = area.file.is_some() && !area.shared && (is_code || offset == 0);
    let elf = match open.dentry.as_ref().filter(|_| is_candidate).map(|dentry| Elf::open(dentry)) {
        None | Some(Err(ENOEXEC)) => return Ok(None),
        Some(elf) => elf?,
    };
    let Some(address) = elf.address_of(offset, is_code) else { return Ok(None) };
    Ok(Some((if is_code || is_loader { elf.rewrite()? } else { elf }, address)))
}

/// Maps an area, and a library's stubs with its first piece, before another mapping can take their place.
fn map(
    memory: &mut Memory,
    place: (u64, bool),
    length: u64,
    mut area: Area,
    library: Option<Library>,
    is_loader: bool,
) -> Answer<()> {
    let (start, is_code) = (place.0, area.protection.execute);
    let is_library = library.is_some();
    let mut text = library.and_then(|(elf, at)| Some((elf.text?, start.wrapping_sub(at))));
    let end = start.saturating_add(length);
    if text.take_if(|(text, moved)| !text.fits(memory, *moved, end, is_loader)).is_some() && is_code {
        report!("linux: {} is not rewritten: the addresses after it are in use", user::text(&area.name));
    }
    let Some((text, moved)) = text else {
        area.traits.not_rewritten = is_library && is_code;
        return memory.map(Some(place), length, area).map(|_| is_code.then(generated::announce)).map(drop);
    };
    area.code = text.code(moved);
    if is_code {
        area.backing = Backing::Pages(text.pages.clone(), area.file_offset() / PAGE);
    }
    memory.map(Some(place), length, area)?;
    text.map_stubs(memory, moved).or_else(|error| memory.unmap(start, length).and(Err(error)))
}
