//! System calls that run programs, and that end and wait for processes and threads.

use alloc::rc::Rc;

use linux_raw_sys::general::{
    __WALL, __WCLONE, __WNOTHREAD, AT_EMPTY_PATH, AT_FDCWD, AT_SYMLINK_NOFOLLOW, O_CLOEXEC, O_NONBLOCK, O_RDWR, P_ALL,
    P_PGID, P_PID, P_PIDFD, SIGCHLD, WCONTINUED, WEXITED, WNOHANG, WNOWAIT, WSTOPPED, WUNTRACED,
};

use crate::arch::entry::Registers;
use crate::errno::{Answer, EAGAIN, ECHILD, EINVAL, ELOOP, ENOENT, ESRCH};
use crate::event::pidfd::ProcessFile;
use crate::exec::load;
use crate::fs::files::Open;
use crate::fs::{TYPE, mode};
use crate::memory::user;
use crate::process::descriptors::Files;
use crate::process::namespace::{meant, shown};
use crate::process::thread::{self, Thread};
use crate::process::{self, Process, family};
use crate::signal::Sent;
use crate::syscall::system;
use crate::{paths, sched};

fn run(r: &mut Registers, path: &[u8], arguments: u64, environment: u64) -> Answer {
    let (mut arguments, environment) = (user::strings(arguments)?, user::strings(environment)?);
    if arguments.is_empty() {
        arguments.push(alloc::vec::Vec::new());
    }
    let process = process::current();
    *r = load::execute(&process, path, arguments, environment)?;
    thread::current().begin_program(r);
    if process.begin_program().is_err() {
        // The old program is gone, so nobody can take the error.
        process.end(linux_raw_sys::general::SIGSEGV);
    }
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
    Files::get_any(directory)?;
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
    let process = process::find_by_thread(meant(id as u32))?;
    if process.id != meant(id as u32) {
        return Err(EINVAL); // a thread that is not the first of its process
    }
    Files::add(Open::new(Rc::new(ProcessFile(process)), flags as u32 | O_RDWR | O_CLOEXEC))
}

/// The options that choose children by their exit signal and their creator.
const WAIT_KINDS: u32 = __WNOTHREAD | __WALL | __WCLONE;

/// Whether a wait of the running thread with these options is for this kind of child.
fn is_of_kind(child: &Process, options: u32) -> bool {
    let creator = child.parent_thread.get();
    let is_own = || creator == thread::current().id || process::find_thread(creator).is_err();
    (options & __WALL != 0 || (child.exit_signal.get() != SIGCHLD) == (options & __WCLONE != 0))
        && (options & __WNOTHREAD == 0 || is_own())
}

/// The `wait` status that a child has for a wait with these options.
fn status_for(child: &Process, options: u32) -> Option<u32> {
    let wanted = |&news: &u32| options & if news == family::CONTINUED { WCONTINUED } else { WSTOPPED } != 0;
    child.status.get().filter(|_| options & WEXITED != 0).or(child.news.get().filter(wanted))
}

/// Waits for a child that has ended, stopped or continued. Returns its process and status, or `None` if there is none
/// yet and the caller does not wait.
fn wait_for_child(which: Which, options: u32) -> Answer<Option<(Rc<Process>, u32)>> {
    let this = process::current();
    let look = || {
        let children = this.children.borrow();
        let may_change = |child: &Process| child.status.get().is_none() || options & WEXITED != 0;
        let chosen = |child: &&Rc<Process>| which.matches(child) && is_of_kind(child, options) && may_change(child);
        let mut chosen = children.iter().filter(chosen).peekable();
        if chosen.peek().is_none() {
            return Some(Err(ECHILD));
        }
        chosen.find_map(|child| Some(Ok((child.clone(), status_for(child, options)?))))
    };
    let found = if options & WNOHANG != 0 { look() } else { sched::wait(&[&this.child_changed], None, look)? };
    if let Some(Ok((child, _))) = &found
        && options & WNOWAIT == 0
    {
        child.news.set(None);
        if child.status.get().is_some() {
            child.forget();
            this.usage.children.update(|used| used + child.usage.total());
        }
    }
    found.transpose()
}

pub fn wait4(r: &mut Registers) -> Answer {
    let [id, result, options, usage, ..] = r.arguments();
    const { assert!(WUNTRACED == WSTOPPED) };
    if options as u32 & !(WNOHANG | WUNTRACED | WCONTINUED | WAIT_KINDS) != 0 {
        return Err(EINVAL);
    }
    let which = match id as i32 {
        i32::MIN => return Err(ESRCH),
        -1 => Which::Any,
        0 => Which::Group(process::current().group.get()),
        id @ 1.. => Which::Process(id as u32),
        id => Which::Group(id.unsigned_abs()),
    };
    let Some((child, status)) = wait_for_child(which, options as u32 | WEXITED)? else { return Ok(0) };
    user::put_option(result, status)?;
    user::put_option(usage, system::usage_of(child.usage.total()))?;
    Ok(child.id.into())
}

pub fn waitid(r: &mut Registers) -> Answer {
    let [kind, id, info, options, usage, _] = r.arguments();
    let (options, news) = (options as u32, WEXITED | WSTOPPED | WCONTINUED);
    if options & !(news | WNOHANG | WNOWAIT | WAIT_KINDS) != 0 || options & news == 0 {
        return Err(EINVAL);
    }
    let (which, waits) = match (kind as u32, id as i32) {
        (P_ALL, _) => (Which::Any, true),
        (P_PID, id @ 1..) => (Which::Process(id as u32), true),
        (P_PGID, 0) => (Which::Group(process::current().group.get()), true),
        (P_PGID, id @ 1..) => (Which::Group(meant(id as u32)), true),
        (P_PIDFD, 0..) => {
            let child = Some(ProcessFile::get(id)?).filter(process::ids::is_listed).ok_or(ECHILD)?;
            (Which::Process(child.id), Files::get(id)?.waits())
        }
        _ => return Err(EINVAL),
    };
    let found = wait_for_child(which, if waits { options } else { options | WNOHANG })?;
    match &found {
        Some((child, _)) => user::put_option(usage, system::usage_of(child.usage.total()))?,
        None if options & WNOHANG == 0 => return Err(EAGAIN),
        None => {}
    }
    let told = found.map_or([0; 16], |(child, status)| Sent::child(&child, status, SIGCHLD).info());
    user::put_option(info, told).map(|()| 0)
}

pub fn set_tid_address(r: &mut Registers) -> Answer {
    let thread = thread::current();
    thread.clear_at_exit.set(r.rdi);
    Ok(shown(thread.id).into())
}
