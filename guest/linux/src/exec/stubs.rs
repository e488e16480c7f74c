//! Keeps the rewriter's stubs out of a program's sight: its signal handlers see its own addresses and registers, it can
//! jump to any of its instructions, and it can change its code.

use alloc::rc::Rc;
use core::ops::Range;

use lockstep_rewriter::{Origins, Trapped, scratch};
use lockstep_runtime::single::Single;

use crate::arch::entry::{self, Registers};
use crate::errno::{Answer, ENOEXEC};
use crate::memory::frames::PAGE;
use crate::memory::{self, Area, Backing, Code, Memory, user};

/// The start of the stubs that contain an address, and their origins.
pub fn at(memory: &Memory, address: u64) -> Option<(u64, Rc<Origins>)> {
    let (start, area) = memory.area_at(address).filter(|(_, area)| area.code == Code::Stubs)?;
    let Backing::Pages(stubs, _) = &area.backing else { return None };
    Some((start, stubs.derived(|| Err(ENOEXEC)).ok()?))
}

/// An address as [`Origins`] has it.
pub fn distance(stubs: u64, address: u64) -> Option<i32> {
    (address.wrapping_sub(stubs) as i64).try_into().ok()
}

/// Turns the registers of an exception in a stub into those that the original instruction would have had. Returns where
/// the instruction is best repeated. Must come before any switch of threads, which share the scratch words.
pub fn leave(registers: &mut Registers) -> u64 {
    let rip = registers.rip;
    let Some((start, origins)) = at(&memory::current().borrow(), rip) else { return rip };
    let offset = (rip - start) as u32;
    registers.rip = origins.origin(offset).map_or(rip, |origin| start.wrapping_add_signed(origin.into()));
    if !origins.borrows_registers(offset) {
        return rip;
    }
    [registers.rax, registers.rcx, registers.rdx] = scratch::BORROWED.map(entry::safepoint_word);
    registers.rip
}

/// The copy of the instruction at an address, if a patch has covered that with an invalid opcode.
pub fn copy_of(address: u64) -> Option<u64> {
    user::get(address).ok().filter(|&opcode| Origins::is_cover(opcode))?;
    let memory = memory::current();
    let memory = memory.borrow();
    // The area may not name its stubs: some programs move their code to anonymous memory at the same address.
    let (stubs, _) = memory.areas_in(&(address..address + (1 << 31))).find(|(_, area)| area.code == Code::Stubs)?;
    Some(stubs + u64::from(at(&memory, stubs)?.1.copy(distance(stubs, address)?)?))
}

/// Whether a program at this address is in the middle of its way into a stub, on a bridge in a function's padding.
pub fn is_on_bridge(rip: u64) -> bool {
    let (memory, padding) = (memory::current(), rip - 2);
    let is_readable = padding % PAGE + 7 <= PAGE && memory.borrow().is_present(padding, false);
    let Some(Ok([0xeb, _, 0xe9, distance @ ..])) = is_readable.then(|| user::get::<[u8; 7]>(padding)) else {
        return false;
    };
    memory.borrow().code_at((padding + 7).wrapping_add_signed(i32::from_le_bytes(distance).into())) == Code::Stubs
}

static DETACHED: Single<u64> = Single::new(0);

/// The number of jumps that were [taken back](detach). If it has grown, a thread must not return to a stub.
pub fn detached() -> u64 {
    *DETACHED.borrow_mut()
}

/// Takes back the jumps to stubs in those of these pages that are writable, since the copies there would miss any change.
pub fn detach(pages: &Range<u64>) -> Answer<()> {
    let memory = memory::current();
    let rewritten = |(start, area): (u64, &Area)| {
        let (Code::Rewritten(stubs), Backing::Pages(patched, _)) = (area.code, &area.backing) else { return None };
        let (file, (_, origins)) = (patched.original()?, at(&memory.borrow(), stubs)?);
        let range = distance(stubs, start.max(pages.start))?..distance(stubs, area.end.min(pages.end))?;
        Some((stubs, origins, range, [patched.clone(), file], start.wrapping_sub(area.file_offset())))
    };
    let is_writable = |(_, area): &(u64, &Area)| area.protection.write;
    let areas = memory::fallible::collect(memory.borrow().areas_in(pages).filter(is_writable).filter_map(rewritten))?;
    for (stubs, origins, range, [patched, file], file_start) in areas {
        for patch in origins.optional_patches(range) {
            lockstep_runtime::safepoint();
            let address = stubs.wrapping_add_signed(patch.start.into());
            let [mut new, mut old] = [(); 2].map(|()| alloc::vec![0; patch.len()]);
            patched.fetch(address.wrapping_sub(file_start), &mut new)?;
            file.fetch(address.wrapping_sub(file_start), &mut old)?;
            Trapped::replace_clock(&mut old);
            // The page may have been writable before.
            let bytes = user::output(address, patch.len())?;
            if *bytes == *new {
                bytes.copy_from_slice(&old);
                *DETACHED.borrow_mut() += 1;
            }
        }
    }
    Ok(())
}
