//! System calls that start, end and wait for processes and threads.

use alloc::rc::Rc;
use core::cell::RefCell;

use linux_raw_sys::general::{
    AT_EMPTY_PATH, AT_FDCWD, AT_SYMLINK_NOFOLLOW, CLONE_CHILD_CLEARTID, CLONE_CHILD_SETTID, CLONE_FILES, CLONE_FS,
    CLONE_PARENT_SETTID, CLONE_SETTLS, CLONE_SIGHAND, CLONE_THREAD, CLONE_VFORK, CLONE_VM, O_CLOEXEC, O_NONBLOCK,
    O_RDWR, SIGCHLD, WCONTINUED, WEXITED, WNOHANG, WNOWAIT, WSTOPPED, WUNTRACED, clone_args,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, ECHILD, EINVAL, ELOOP, ENOENT};
use crate::event::pidfd::ProcessFile;
use crate::exec::load;
use crate::fs::files::Open;
use crate::fs::{TYPE, mode};
use crate::memory::{self, user};
use crate::process::descriptors::Files;
use crate::process::thread::{self, Thread};
use crate::process::{self, Process};
use crate::signal::Sent;
use crate::syscall::{signals, system};
use crate::{paths, sched};

/// The arguments of `clone`, `clone3`, `fork` and `vfork`.
#[derive(Default)]
struct Request {
    flags: u32,
    exit_signal: u32,
    stack: u64,
    parent_id: u64,
    child_id: u64,
    thread_local: u64,
}

pub fn clone(r: &mut Registers) -> Answer {
    let [flags, stack, parent_id, child_id, thread_local, _] = r.arguments();
    let request = Request {
        flags: flags as u32 & !0xff,
        exit_signal: flags as u32 & 0xff,
        stack,
        parent_id,
        child_id,
        thread_local,
    };
    make(r, request)
}

pub fn clone3(r: &mut Registers) -> Answer {
    let [at, bytes, ..] = r.arguments();
    if bytes < 64 {
        return Err(EINVAL);
    }
    // SAFETY: integers only.
    let mut arguments: clone_args = unsafe { core::mem::zeroed() };
    let known: [u64; 8] = user::get(at)?;
    [
        arguments.flags,
        arguments.pidfd,
        arguments.child_tid,
        arguments.parent_tid,
        arguments.exit_signal,
        arguments.stack,
        arguments.stack_size,
        arguments.tls,
    ] = known;
    if arguments.flags >> 32 != 0 {
        return Err(EINVAL);
    }
    let request = Request {
        flags: arguments.flags as u32,
        exit_signal: arguments.exit_signal as u32,
        stack: if arguments.stack == 0 { 0 } else { arguments.stack + arguments.stack_size },
        parent_id: arguments.parent_tid,
        child_id: arguments.child_tid,
        thread_local: arguments.tls,
    };
    make(r, request)
}

pub fn fork(r: &mut Registers) -> Answer {
    make(r, Request { exit_signal: SIGCHLD, ..Request::default() })
}

pub fn vfork(r: &mut Registers) -> Answer {
    make(r, Request { flags: CLONE_VM | CLONE_VFORK, exit_signal: SIGCHLD, ..Request::default() })
}

fn make(r: &Registers, request: Request) -> Answer {
    let has = |flag: u32| request.flags & flag != 0;
    if has(CLONE_THREAD) && !has(CLONE_SIGHAND) || has(CLONE_SIGHAND) && !has(CLONE_VM) {
        return Err(EINVAL);
    }
    let this = thread::current();
    let parent = this.process.clone();
    let process = if has(CLONE_THREAD) { parent.clone() } else { child_of(&parent, &request)? };

    let mut registers = Registers { rax: 0, number: u64::MAX, ..*r };
    if request.stack != 0 {
        registers.rsp = request.stack;
    }
    let thread = Thread::new(&process, registers, Some(&this));
    let id = thread.id;
    thread.fs.set(if has(CLONE_SETTLS) { request.thread_local } else { fs_base() });
    if has(CLONE_CHILD_CLEARTID) {
        thread.clear_at_exit.set(request.child_id);
    }
    if has(CLONE_PARENT_SETTID) {
        user::put(request.parent_id, id)?;
    }
    if has(CLONE_CHILD_SETTID) {
        // Write to the child's memory, which may be a copy.
        let here = memory::current();
        memory::enter(&process.memory());
        let told = user::put(request.child_id, id);
        memory::enter(&here);
        told?;
    }
    sched::make_ready(thread);
    if has(CLONE_VFORK) {
        sched::wait_uninterrupted(&process.released, || (!process.borrowed.get()).then_some(()));
    }
    Ok(id.into())
}

fn fs_base() -> u64 {
    let base;
    // SAFETY: `entry::init` has enabled the instruction.
    unsafe { core::arch::asm!("rdfsbase {}", out(reg) base, options(nomem, nostack)) };
    base
}

fn child_of(parent: &Rc<Process>, request: &Request) -> Answer<Rc<Process>> {
    let has = |flag: u32| request.flags & flag != 0;
    let memory = parent.memory();
    let memory = if has(CLONE_VM) { memory } else { Rc::new(RefCell::new(memory.borrow().fork()?)) };
    let files = parent.files.borrow().clone();
    let files = if has(CLONE_FILES) { files } else { Rc::new(files.copy()) };
    let context = parent.context.borrow().clone();
    let context = if has(CLONE_FS) { context } else { Rc::new((*context).clone()) };
    let actions = parent.actions.borrow().clone();
    let actions = if has(CLONE_SIGHAND) { actions } else { Rc::new((*actions).clone()) };
    Ok(parent.child(memory, files, context, actions, request.exit_signal))
}

fn run(r: &mut Registers, path: &[u8], arguments: u64, environment: u64) -> Answer {
    let (mut arguments, environment) = (user::strings(arguments)?, user::strings(environment)?);
    if arguments.is_empty() {
        arguments.push(alloc::vec::Vec::new());
    }
    let process = process::current();
    *r = load::execute(&process, path, arguments, environment)?;
    load::begin(&process);
    Ok(0)
}

pub fn execve(r: &mut Registers) -> Answer {
    let [path, arguments, environment, ..] = r.arguments();
    run(r, &user::path(path)?, arguments, environment)
}

pub fn execveat(r: &mut Registers) -> Answer {
    let [directory, path, arguments, environment, flags, _] = r.arguments();
    let path = user::path(path)?;
    if path.is_empty() && flags as u32 & AT_EMPTY_PATH == 0 {
        return Err(ENOENT);
    }
    if flags as u32 & !(AT_EMPTY_PATH | AT_SYMLINK_NOFOLLOW) != 0 {
        return Err(EINVAL);
    }
    if flags as u32 & AT_SYMLINK_NOFOLLOW != 0
        && paths::find(&paths::start(directory, &path)?, &path, false)?.node.attributes().mode & TYPE == mode::LINK
    {
        return Err(ELOOP);
    }
    if directory as i32 == AT_FDCWD || path.starts_with(b"/") {
        return run(r, &path, arguments, environment);
    }
    // Linux gives the program the same name.
    let mut name = alloc::format!("/dev/fd/{}", directory as i32).into_bytes();
    if !path.is_empty() {
        name.push(b'/');
        name.extend(path);
    }
    Files::get(directory)?;
    run(r, &name, arguments, environment)
}

pub fn exit(r: &mut Registers) -> Answer {
    let process = process::current();
    if process.threads.borrow().len() == 1 {
        process.end((r.rdi as u32 & 0xff) << 8);
    }
    drop(process);
    Thread::exit()
}

pub fn exit_group(r: &mut Registers) -> Answer {
    process::current().end((r.rdi as u32 & 0xff) << 8);
    Thread::exit()
}

/// The children that a call waits for.
#[derive(Clone, Copy)]
enum Which {
    Any,
    Process(u32),
    Group(u32),
}

impl Which {
    fn matches(self, process: &Process) -> bool {
        match self {
            Which::Any => true,
            Which::Process(id) => process.id == id,
            Which::Group(group) => process.group.get() == group,
        }
    }
}

pub fn pidfd_open(r: &mut Registers) -> Answer {
    let [id, flags, ..] = r.arguments();
    if id as i32 <= 0 || flags as u32 & !O_NONBLOCK != 0 {
        return Err(EINVAL);
    }
    let process =
        process::find_thread(id as u32).map(|thread| thread.process.clone()).or_else(|_| process::find(id as u32))?;
    if process.id != id as u32 {
        return Err(EINVAL); // a thread that is not the first of its process
    }
    Files::add(Open::new(Rc::new(ProcessFile(process)), flags as u32 | O_RDWR | O_CLOEXEC))
}

pub fn pidfd_send_signal(r: &mut Registers) -> Answer {
    let [descriptor, signal, info, flags, ..] = r.arguments();
    if flags != 0 {
        return Err(EINVAL);
    }
    let process = ProcessFile::get(descriptor)?;
    process::find(process.id)?; // Another process may have waited for it already.
    signals::queue(&process, signal, info)
}

/// Flags of waits that are ignored: `__WNOTHREAD`, `__WALL`, `__WCLONE`.
const WAIT_KINDS: u32 = 0xe000_0000;

/// Waits for a child that has ended, stopped or continued. Returns its process and status, or `None` if there is none
/// yet and the caller does not wait.
fn wait_for_child(which: Which, options: u32) -> Answer<Option<(Rc<Process>, u32)>> {
    let this = process::current();
    let look = || {
        let children = this.children.borrow().clone();
        let mut any = false;
        for child in children.iter().filter(|child| which.matches(child)) {
            any = true;
            if let Some(status) = child.status.get()
                && options & WEXITED != 0
            {
                if options & WNOWAIT == 0 {
                    this.children.borrow_mut().retain(|other| !Rc::ptr_eq(other, child));
                    child.forget();
                    this.usage.add_child(&child.usage);
                }
                return Some(Ok((child.clone(), status)));
            }
            let told = if options & WNOWAIT == 0 { child.news.take() } else { child.news.get() };
            match told {
                Some(status) if options & if status == 0xffff { WCONTINUED } else { WSTOPPED } != 0 => {
                    return Some(Ok((child.clone(), status)));
                }
                told => child.news.set(told),
            }
        }
        if any { None } else { Some(Err(ECHILD)) }
    };
    if options & WNOHANG != 0 {
        return look().transpose();
    }
    sched::wait(&[&this.child_changed], None, look)?.transpose()
}

pub fn wait4(r: &mut Registers) -> Answer {
    let [id, result, options, usage, ..] = r.arguments();
    let which = match id as i32 {
        -1 => Which::Any,
        0 => Which::Group(process::current().group.get()),
        id if id > 0 => Which::Process(id as u32),
        id => Which::Group(id.unsigned_abs()),
    };
    const { assert!(WUNTRACED == WSTOPPED) };
    if options as u32 & !(WNOHANG | WUNTRACED | WCONTINUED | WAIT_KINDS) != 0 {
        return Err(EINVAL);
    }
    let Some((child, status)) = wait_for_child(which, options as u32 | WEXITED)? else { return Ok(0) };
    user::put_option(result, status)?;
    let (own, children) = child.usage.get();
    user::put_option(usage, system::usage_of(own + children))?;
    Ok(child.id.into())
}

pub fn waitid(r: &mut Registers) -> Answer {
    let [kind, id, info, options, ..] = r.arguments();
    let which = match kind {
        0 => Which::Any,
        1 => Which::Process(id as u32),
        2 => Which::Group(id as u32),
        3 => Which::Process(ProcessFile::get(id)?.id),
        _ => return Err(EINVAL),
    };
    let (options, news) = (options as u32, WEXITED | WSTOPPED | WCONTINUED);
    if options & !(news | WNOHANG | WNOWAIT | WAIT_KINDS) != 0 || options & news == 0 {
        return Err(EINVAL);
    }
    let found = wait_for_child(which, options)?;
    if info != 0 {
        let told = found.map_or([0; 16], |(child, status)| Sent::child(&child, status, SIGCHLD).info());
        user::put(info, told)?;
    }
    Ok(0)
}

pub fn set_tid_address(r: &mut Registers) -> Answer {
    let thread = thread::current();
    thread.clear_at_exit.set(r.rdi);
    Ok(thread.id.into())
}

pub fn set_robust_list(r: &mut Registers) -> Answer {
    let [head, bytes, ..] = r.arguments();
    if bytes != 24 {
        return Err(EINVAL);
    }
    thread::current().robust_list.set(head);
    Ok(0)
}

/// For calls that have no effect here and return 0.
pub fn nothing(_: &mut Registers) -> Answer {
    Ok(0)
}
