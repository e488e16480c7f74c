//! System calls that reach into another process.

use alloc::rc::Rc;
use alloc::vec::Vec;
use core::cell::RefCell;

use linux_raw_sys::general::O_CLOEXEC;
use lockstep_runtime::safepoint;

use crate::arch::entry::Registers;
use crate::errno::{Answer, EINVAL, ESRCH};
use crate::event::pidfd::ProcessFile;
use crate::fs::files::Open;
use crate::memory::frames::PAGE;
use crate::memory::{self, Memory, user};
use crate::process::descriptors::Files;
use crate::process::namespace::meant;
use crate::process::{self, Process};

fn open_file(process: &Process, descriptor: u64) -> Answer<Rc<Open>> {
    process.files.borrow().open(descriptor)
}

pub fn pidfd_getfd(r: &mut Registers) -> Answer {
    let [descriptor, wanted, flags, ..] = r.arguments();
    if flags as u32 != 0 {
        return Err(EINVAL);
    }
    let process = ProcessFile::get(descriptor)?;
    if process.status.get().is_some() {
        return Err(ESRCH);
    }
    process.permit_inspection()?;
    Files::current().add_from(0, open_file(&process, wanted)?, O_CLOEXEC)
}

pub fn kcmp(r: &mut Registers) -> Answer {
    let [first, second, kind, first_file, second_file, _] = r.arguments();
    let threads = [process::find_thread(meant(first as u32))?, process::find_thread(meant(second as u32))?];
    threads.iter().try_for_each(|thread| thread.process.permit_inspection())?;
    // The kernel's addresses are the same in a replay.
    let address = |index: usize, descriptor: u64| {
        let (thread, process) = (&threads[index], &threads[index].process);
        Ok(match kind as u32 {
            0 => Rc::as_ptr(&open_file(process, descriptor)?).addr(),
            1 => Rc::as_ptr(&process.memory()).addr(),
            2 => Rc::as_ptr(&process.files.borrow()).addr(),
            3 => Rc::as_ptr(&process.context.borrow()).addr(),
            4 => Rc::as_ptr(&process.actions.borrow()).addr(),
            // No thread has an I/O context.
            5 => 0,
            6 => Rc::as_ptr(&thread.semaphore_undo.borrow()).addr(),
            _ => return Err(EINVAL),
        })
    };
    let (first, second) = (address(0, first_file)?, address(1, second_file)?);
    Ok(u64::from(first < second) | u64::from(first > second) << 1)
}

/// One side of a copy between processes.
struct Party {
    memory: Rc<RefCell<Memory>>,
    /// The buffers that are left, the next one last.
    buffers: Vec<(u64, usize)>,
}

impl Party {
    fn new(memory: Rc<RefCell<Memory>>, vector: u64, count: u64) -> Answer<Self> {
        let buffers = user::vector(vector, count)?.into_iter().filter(|&(_, bytes)| bytes != 0).rev().collect();
        Ok(Party { memory, buffers })
    }

    /// The next bytes that lie in one page.
    fn next(&self) -> Option<(u64, usize)> {
        self.buffers.last().map(|&(at, bytes)| (at, bytes.min((PAGE - at % PAGE) as usize)))
    }

    fn advance(&mut self, done: usize) {
        if let Some((at, bytes)) = self.buffers.pop().filter(|&(_, bytes)| bytes > done) {
            self.buffers.push((at + done as u64, bytes - done));
        }
    }
}

/// Copies until a side ends or has a bad address.
fn copy(mut from: Party, mut to: Party) -> Answer {
    let (own, mut buffer, mut total) = (memory::current(), alloc::vec![0; PAGE as usize], 0);
    while let Some(((source, left), (target, room))) = from.next().zip(to.next()) {
        safepoint();
        let part = &mut buffer[..left.min(room)];
        memory::enter(&from.memory);
        let copied = user::input(source, part.len()).map(|bytes| part.copy_from_slice(bytes)).and_then(|()| {
            memory::enter(&to.memory);
            user::put_bytes(target, part.len(), part)
        });
        memory::enter(&own);
        match copied {
            Ok(bytes) => [&mut from, &mut to].into_iter().for_each(|side| side.advance(bytes)),
            Err(error) if total == 0 => return Err(error),
            Err(_) => break,
        }
        total += part.len() as u64;
    }
    Ok(total)
}

/// The caller's side and that of the other process.
fn sides(r: &Registers) -> Answer<(Party, Party)> {
    let [id, own, own_count, other, other_count, flags] = r.arguments();
    if flags != 0 {
        return Err(EINVAL);
    }
    let own = Party::new(memory::current(), own, own_count)?;
    let mut other = Party::new(memory::current(), other, other_count)?;
    let process = process::find_by_thread(meant(id as u32))?;
    other.memory = process.try_memory().ok_or(ESRCH)?;
    process.permit_inspection().map(|()| (own, other))
}

pub fn process_vm_readv(r: &mut Registers) -> Answer {
    sides(r).and_then(|(own, other)| copy(other, own))
}

pub fn process_vm_writev(r: &mut Registers) -> Answer {
    sides(r).and_then(|(own, other)| copy(own, other))
}
