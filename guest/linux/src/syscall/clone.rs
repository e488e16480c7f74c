//! System calls that start processes and threads, and that decide what these share.

use alloc::rc::Rc;
use core::cell::RefCell;

use linux_raw_sys::general::{
    CAP_CHECKPOINT_RESTORE, CAP_SYS_ADMIN, CLONE_CHILD_CLEARTID, CLONE_CHILD_SETTID, CLONE_CLEAR_SIGHAND,
    CLONE_DETACHED, CLONE_FILES, CLONE_FS, CLONE_NEWCGROUP, CLONE_NEWIPC, CLONE_NEWNET, CLONE_NEWNS, CLONE_NEWPID,
    CLONE_NEWTIME, CLONE_NEWUSER, CLONE_NEWUTS, CLONE_PARENT, CLONE_PARENT_SETTID, CLONE_PIDFD, CLONE_SETTLS,
    CLONE_SIGHAND, CLONE_SYSVSEM, CLONE_THREAD, CLONE_VFORK, CLONE_VM, CSIGNAL, O_CLOEXEC, O_RDWR, SIGCHLD,
};

use crate::arch::entry::Registers;
use crate::arch::segments;
use crate::errno::{Answer, EFAULT, EINVAL, ENOMEM, EPERM};
use crate::event::pidfd::ProcessFile;
use crate::fs::files::Open;
use crate::memory::page_map::HIGHEST;
use crate::memory::{mapped_cache, user};
use crate::process::credentials::{self, may};
use crate::process::descriptors::Files;
use crate::process::thread::{self, Thread};
use crate::process::{Process, Resources, ids};
use crate::signal::stack::SignalStack;
use crate::{sched, signal};

/// There are no namespaces, so these flags are refused.
const NAMESPACES: u32 = CLONE_NEWNS
    | CLONE_NEWCGROUP
    | CLONE_NEWUTS
    | CLONE_NEWIPC
    | CLONE_NEWUSER
    | CLONE_NEWPID
    | CLONE_NEWNET
    | CLONE_NEWTIME;

/// About how much of the kernel's memory a new process takes.
const THREAD_BYTES: u64 = 64 << 10;

/// The arguments of `clone`, `clone3`, `fork` and `vfork`.
#[derive(Default)]
struct Request {
    flags: u32,
    clears_handlers: bool,
    exit_signal: u32,
    stack: u64,
    /// Addresses for the descriptor and the number of the new process.
    descriptor: u64,
    parent_id: u64,
    child_id: u64,
    thread_local: u64,
    wanted_id: Option<u32>,
}

impl Request {
    fn has(&self, flags: u32) -> bool {
        self.flags & flags != 0
    }
}

pub fn clone(r: &mut Registers) -> Answer {
    let [flags, stack, parent_id, child_id, thread_local, _] = r.arguments();
    let (flags, exit_signal) = (flags as u32 & !CSIGNAL, flags as u32 & CSIGNAL);
    let descriptor = parent_id;
    let request =
        Request { flags, exit_signal, stack, descriptor, parent_id, child_id, thread_local, ..Request::default() };
    if request.has(CLONE_PIDFD) && request.has(CLONE_PARENT_SETTID | CLONE_DETACHED) {
        return Err(EINVAL);
    }
    make(r, request)
}

pub fn clone3(r: &mut Registers) -> Answer {
    let [flags, descriptor, child_id, parent_id, exit_signal, stack, stack_bytes, thread_local, ids, id_count, _] =
        user::get_extensible::<11>(r.rdi, r.rsi, 64)?;
    let mut request = Request {
        flags: flags as u32,
        clears_handlers: flags & CLONE_CLEAR_SIGHAND != 0,
        exit_signal: exit_signal as u32,
        stack: stack.checked_add(stack_bytes).filter(|&top| top <= HIGHEST).ok_or(EINVAL)?,
        descriptor,
        parent_id,
        child_id,
        thread_local,
        wanted_id: None,
    };
    let invalid = (flags & !CLONE_CLEAR_SIGHAND) >> 32 != 0
        || request.has(CSIGNAL | CLONE_DETACHED)
        || request.clears_handlers && request.has(CLONE_SIGHAND)
        || exit_signal > signal::LAST.into()
        || exit_signal != 0 && request.has(CLONE_THREAD | CLONE_PARENT)
        || (stack == 0) != (stack_bytes == 0)
        || id_count != u64::from(ids != 0)
        || request.has(CLONE_PIDFD) && request.has(CLONE_PARENT_SETTID) && descriptor == parent_id;
    if invalid {
        return Err(EINVAL);
    }
    request.wanted_id = user::get_option(ids)?;
    if request.wanted_id.is_some() && !may(CAP_SYS_ADMIN) {
        credentials::require(CAP_CHECKPOINT_RESTORE)?;
    }
    make(r, request)
}

pub fn fork(r: &mut Registers) -> Answer {
    make(r, Request { exit_signal: SIGCHLD, ..Request::default() })
}

pub fn vfork(r: &mut Registers) -> Answer {
    make(r, Request { flags: CLONE_VM | CLONE_VFORK, exit_signal: SIGCHLD, ..Request::default() })
}

/// Checks all that can fail before anything is created.
fn check(this: &Thread, request: &Request) -> Answer<()> {
    let has = |flags: u32| request.has(flags);
    if has(NAMESPACES) {
        super::dispatch::report_missing("namespaces");
    }
    let invalid = has(NAMESPACES)
        || has(CLONE_THREAD) && (!has(CLONE_SIGHAND) || has(CLONE_PIDFD))
        || has(CLONE_SIGHAND) && !has(CLONE_VM)
        || has(CLONE_PARENT) && this.process.is_first();
    if invalid {
        return Err(EINVAL);
    }
    if has(CLONE_SETTLS) && request.thread_local >= HIGHEST {
        return Err(EPERM);
    }
    if has(CLONE_PIDFD) {
        user::check(request.descriptor, 4, true).map_err(|_| EFAULT)?;
    }
    if !mapped_cache::make_room(THREAD_BYTES) {
        return Err(ENOMEM);
    }
    // A new thread would not know that its process ends. The caller never sees this error.
    if this.is_ending() { Err(EINVAL) } else { Ok(()) }
}

fn make(r: &mut Registers, request: Request) -> Answer {
    let (this, has) = (thread::current(), |flags: u32| request.has(flags));
    check(&this, &request)?;
    let id = ids::new(request.wanted_id)?;
    let mut registers = Registers { rax: 0, number: u64::MAX, ..r.copy_with_logged_flags() };
    if request.stack != 0 {
        registers.rsp = request.stack;
    }
    let mut descriptor = None;
    let copies_files = has(CLONE_THREAD) && !has(CLONE_FILES);
    let copied_files = copies_files.then(|| Files::current().copy()).transpose()?;
    let process = if has(CLONE_THREAD) {
        this.process.clone()
    } else {
        let child = Process::child(&this, id, resources(&this.process, &request)?);
        if has(CLONE_PIDFD) {
            descriptor = Some(Files::add(Open::new(Rc::new(ProcessFile(child.clone())), O_RDWR | O_CLOEXEC))?);
        }
        introduce(&this, &child, &request);
        child
    };
    let thread = Thread::new(&process, id, registers, Some(&this));
    if has(CLONE_THREAD) {
        thread.separate(&this, copied_files, !has(CLONE_FS));
    }
    if has(CLONE_VM) && !has(CLONE_VFORK) {
        thread.signal_stack.set(SignalStack::default());
    }
    if has(CLONE_SYSVSEM) {
        thread.semaphore_undo.replace(this.semaphore_undo.borrow().clone());
    }
    if has(CLONE_SETTLS) {
        thread.bases.set(segments::Bases { fs: request.thread_local, ..thread.bases.get() });
    }
    thread.clear_at_exit.set(if has(CLONE_CHILD_CLEARTID) { request.child_id } else { 0 });
    thread.set_at_start.set(if has(CLONE_CHILD_SETTID) { request.child_id } else { 0 });
    // The child exists now, so a bad address no longer fails the call.
    if has(CLONE_PARENT_SETTID) {
        let _ = user::put(request.parent_id, id);
    }
    if let Some(descriptor) = descriptor {
        let _ = user::put(request.descriptor, descriptor as u32);
    }
    sched::make_ready(thread.clone());
    if has(CLONE_VFORK) {
        sched::wait_uninterrupted(&thread.ended, || (thread.has_left.get() || this.is_ending()).then_some(()));
    }
    Ok(id.into())
}

/// What a new process shares with its parent, and copies of the rest.
fn resources(parent: &Process, request: &Request) -> Answer<Resources> {
    let memory = parent.memory();
    let memory = if request.has(CLONE_VM) { memory } else { Rc::new(RefCell::new(memory.borrow().fork()?)) };
    let files = parent.files.borrow().clone();
    let files = if request.has(CLONE_FILES) { files } else { files.copy()? };
    let context = parent.context.borrow().clone();
    let context = if request.has(CLONE_FS) { context } else { Rc::new((*context).clone()) };
    let actions = parent.actions.borrow().clone();
    let actions = if request.has(CLONE_SIGHAND) { actions } else { Rc::new((*actions).clone()) };
    if request.clears_handlers {
        actions.borrow_mut().reset();
    }
    Ok(Resources { memory: Some(memory), files, context, actions })
}

/// Makes a new process known, and gives it its parent.
fn introduce(this: &Thread, child: &Rc<Process>, request: &Request) {
    child.register();
    if request.has(CLONE_PARENT) {
        child.exit_signal.set(this.process.exit_signal.get());
        child.parent_thread.set(this.process.parent_thread.get());
        this.process.parent().iter().for_each(|parent| child.adopt(parent));
    } else {
        child.exit_signal.set(request.exit_signal);
        child.parent_thread.set(this.id);
        child.adopt(&this.process);
    }
}

pub fn unshare(r: &mut Registers) -> Answer {
    /// These can only confirm that nothing is shared.
    const FIXED: u32 = CLONE_THREAD | CLONE_SIGHAND | CLONE_VM;
    let (this, has) = (thread::current(), |flags: u32| r.rdi & u64::from(flags) != 0);
    let process = &this.process;
    if has(NAMESPACES) {
        super::dispatch::report_missing("namespaces");
    }
    if has(NAMESPACES & !CLONE_NEWUSER) {
        credentials::require(CAP_SYS_ADMIN)?;
    }
    let invalid = r.rdi & !u64::from(CLONE_FILES | CLONE_FS | CLONE_SYSVSEM | FIXED) != 0
        || has(FIXED) && process.threads.borrow().len() > 1
        || has(CLONE_SIGHAND | CLONE_VM) && Rc::strong_count(&process.actions.borrow()) > 1;
    if invalid {
        return Err(EINVAL);
    }
    this.unshare(has(CLONE_FILES), has(CLONE_FS))?;
    if has(CLONE_SYSVSEM) {
        this.semaphore_undo.take();
    }
    Ok(0)
}
