//! Creates files in memory and starts stubs, which the hypervisor's confined threads may not do.
//!
//! A hypervisor has one *spawner*. That starts a *parent* for each machine, and the parent starts the machine's stubs.
//! Spawner and parents end when their socket to the hypervisor closes, and stubs end with their parent. All are forks of
//! a process that may have several threads, so they allocate nothing and take no lock.
//!
//! A parent shares its table of descriptors with its stubs. So it can give them an attached image, although they have no
//! call that receives or closes a file. They have none that uses its socket either.

use std::ffi::{CStr, c_int, c_void};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::sync::{Mutex, PoisonError};

use nix::errno::Errno;
use nix::libc;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::prctl;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use nix::sys::wait::waitpid;
use nix::unistd::{self, ForkResult, Gid, Pid, Uid};

use super::messages::{FILES, Message, answer, answered, receive, receive_number, send, send_number, socket_pair};
use super::sandbox::{self, CodePage};

/// The descriptor of the socket, in the spawner and in a parent.
const SOCKET: RawFd = FILES as RawFd - 1;

/// The socket to the spawner.
static SPAWNER: Mutex<Option<OwnedFd>> = Mutex::new(None);

/// Starts the process that will start this one's stubs, as `user` or else as the present one. A process that is going to
/// confine its threads must call this before. Others need not.
pub fn start_spawner(user: Option<(Uid, Gid)>) -> io::Result<()> {
    *SPAWNER.lock().unwrap_or_else(PoisonError::into_inner) = Some(start(user)?);
    Ok(())
}

fn ask(value: i64, files: &[RawFd]) -> io::Result<Message> {
    let mut spawner = SPAWNER.lock().unwrap_or_else(PoisonError::into_inner);
    let socket = match &*spawner {
        Some(socket) => socket.as_raw_fd(),
        None => spawner.insert(start(None)?).as_raw_fd(),
    };
    send(socket, value, files)?;
    let message = receive(socket)?;
    Ok(answered(message.value).map(|_| message)?)
}

/// A file of zeros in memory.
pub(crate) fn create_file(bytes: u64) -> io::Result<File> {
    let [file, ..] = ask(bytes as i64, &[])?.files;
    Ok(file.ok_or(Errno::EMFILE)?.into())
}

/// The parent of one machine's stubs. They all end when this is dropped, or when one of them ends.
pub struct Parent(OwnedFd);

impl Parent {
    /// Its stubs have these files, in the order of their descriptors.
    pub fn start([ram, root_image, extra]: [&File; FILES - 1]) -> io::Result<Self> {
        let (ours, theirs) = socket_pair()?;
        ask(0, &[ram.as_raw_fd(), root_image.as_raw_fd(), extra.as_raw_fd(), theirs.as_raw_fd()])?;
        Ok(Parent(ours))
    }

    pub(crate) fn start_stub(&self, slot: usize) -> io::Result<Pid> {
        send_number(self.0.as_raw_fd(), slot as i64)?;
        Ok(Pid::from_raw(answered(receive_number(self.0.as_raw_fd())?)? as i32))
    }

    /// Opens a file under this descriptor in all stubs, or closes the one that has it.
    pub(crate) fn set_file(&self, descriptor: u32, file: Option<&File>) -> io::Result<()> {
        send(self.0.as_raw_fd(), -i64::from(descriptor), file.map(AsRawFd::as_raw_fd).as_slice())?;
        Ok(answered(receive_number(self.0.as_raw_fd())?).map(drop)?)
    }

    /// If the stubs have ended: the status of the first one, as a shell shows it.
    pub fn end(&self) -> Option<u64> {
        let has_ended = poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], PollTimeout::ZERO) == Ok(1);
        has_ended.then(|| receive_number(self.0.as_raw_fd()).map_or(128 + libc::SIGKILL as u64, i64::unsigned_abs))
    }
}

/// What the spawner gets from the hypervisor.
struct Inheritance {
    socket: RawFd,
    user: Option<(Uid, Gid)>,
    /// The addresses of the command line and the environment.
    strings: Option<Range<usize>>,
    code: CodePage,
}

/// Fields 48 and 51 in proc_pid_stat(5).
fn strings() -> Option<Range<usize>> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let fields: Vec<usize> =
        stat.rsplit_once(')')?.1.split_whitespace().skip(48 - 3).map_while(|it| it.parse().ok()).collect();
    let &[start, arguments_end, environment_start, end, ..] = fields.as_slice() else { return None };
    (start != 0 && arguments_end == environment_start).then_some(start..end)
}

fn start(user: Option<(Uid, Gid)>) -> io::Result<OwnedFd> {
    let (ours, theirs) = socket_pair()?;
    let inheritance = Inheritance { socket: theirs.as_raw_fd(), user, strings: strings(), code: CodePage::new() };
    let mut stack = vec![0_u128; 16 << 10];
    // SAFETY: the child only makes system calls. Its own child shares its memory, on a stack that nothing else uses.
    match unsafe { unistd::fork() }? {
        ForkResult::Parent { child } => while waitpid(child, None) == Err(Errno::EINTR) {},
        // SAFETY: see above.
        ForkResult::Child => unsafe {
            let _ = SigSet::all().thread_block();
            // A fork keeps the C library's `rseq` area, to which the kernel would write in a stub. This clone has none.
            let (top, flags) =
                (stack.as_mut_ptr_range().end.cast(), libc::CLONE_VM | libc::CLONE_PARENT | libc::SIGCHLD);
            libc::clone(run_spawner, top, flags, (&raw const inheritance).cast_mut().cast());
            libc::_exit(0)
        },
    }
    drop(theirs);
    answered(receive_number(ours.as_raw_fd())?)?;
    Ok(ours)
}

fn exit(status: c_int) -> ! {
    // SAFETY: ends the process.
    unsafe { libc::_exit(status) }
}

/// A fork without the C library's handlers, with these flags of `clone`. `None`: this is the child.
fn fork(flags: c_int) -> nix::Result<Option<Pid>> {
    // SAFETY: the process has one thread.
    let child = Errno::result(unsafe { libc::syscall(libc::SYS_clone, flags | libc::SIGCHLD, 0, 0, 0, 0) })?;
    Ok((child != 0).then(|| Pid::from_raw(child as i32)))
}

/// Gives these files the descriptors from `first` on, and closes all others.
fn keep_only<const N: usize>(files: [RawFd; N], first: RawFd) -> nix::Result<()> {
    let end = first + N as RawFd;
    // SAFETY: this process uses no other descriptor from now on.
    unsafe {
        for (number, copy) in (first..).zip(files.map(|file| libc::fcntl(file, libc::F_DUPFD, end))) {
            Errno::result(libc::dup2(Errno::result(copy)?, number))?;
        }
        if libc::syscall(libc::SYS_close_range, end, u32::MAX, 0) != 0 {
            // An older container's filter refuses that call.
            (end..libc::sysconf(libc::_SC_OPEN_MAX).min(1 << 20) as RawFd).for_each(|file| _ = libc::close(file));
        }
        (0..first).for_each(|file| _ = libc::close(file));
    }
    Ok(())
}

fn on_child(handler: SigHandler) -> nix::Result<()> {
    // SAFETY: the only handler makes two system calls.
    unsafe { sigaction(Signal::SIGCHLD, &SigAction::new(handler, SaFlags::SA_NOCLDSTOP, SigSet::all())) }.map(drop)
}

/// Leaves the spawner nothing of the hypervisor's but a copy of its memory.
fn detach(inheritance: &Inheritance) -> nix::Result<()> {
    const NAME: &CStr = c"lockstep-spawn";
    // The terminal's signals are for the hypervisor. Another session would also be another group for the scheduler.
    unistd::setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
    unistd::chdir(c"/")?;
    if let Some(place) = &inheritance.strings {
        // Agents and operators find a VM's process by these.
        // SAFETY: the kernel has put them into writable memory, and this process does not read them.
        let strings = unsafe { std::slice::from_raw_parts_mut(place.start as *mut u8, place.len()) };
        strings.fill(0);
        strings.iter_mut().zip(NAME.to_bytes()).for_each(|(to, from)| *to = *from);
    }
    prctl::set_name(NAME)?;
    let (user, group) = inheritance.user.unwrap_or((unistd::getuid(), unistd::getgid()));
    let (user, group, (version, nothing)) = (user.as_raw(), group.as_raw(), ([0x2008_0522_u32, 0], [0_u32; 6]));
    // SAFETY: the calls only read these two arrays. The C library's own would wait for threads that are not here.
    unsafe {
        // Only a privileged process can have groups that its user has not.
        libc::syscall(libc::SYS_setgroups, 0, 0);
        if inheritance.user.is_some() {
            Errno::result(libc::syscall(libc::SYS_setresgid, group, group, group))?;
            Errno::result(libc::syscall(libc::SYS_setresuid, user, user, user))?;
        }
        libc::syscall(libc::SYS_setfsgid, group);
        libc::syscall(libc::SYS_setfsuid, user);
        Errno::result(libc::syscall(libc::SYS_capset, &raw const version, &raw const nothing))?;
    }
    // A core dump or a debugger would have the guest's memory.
    prctl::set_dumpable(false)?;
    // The stubs of a parent that has ended come here, and leave no zombies.
    prctl::set_child_subreaper(true)?;
    on_child(SigHandler::SigIgn)
}

extern "C" fn run_spawner(inheritance: *mut c_void) -> c_int {
    // SAFETY: `start` passes this, and its memory stays.
    let inheritance = unsafe { &*inheritance.cast::<Inheritance>() };
    if keep_only([inheritance.socket], SOCKET).is_err() {
        exit(1);
    }
    let mut sent = send_number(SOCKET, answer(detach(inheritance).map(|()| 0)));
    while let Ok(Message { value, files }) = sent.and_then(|()| receive(SOCKET)) {
        sent = match files {
            [Some(ram), Some(root_image), Some(extra), Some(socket)] => match fork(0) {
                Ok(None) => run_parent([&ram, &root_image, &extra, &socket].map(AsRawFd::as_raw_fd), &inheritance.code),
                forked => send(SOCKET, answer(forked.map(|_| 0)), &[]),
            },
            _ => match memfd_create(c"lockstep-guest", MFdFlags::empty())
                .and_then(|file| unistd::ftruncate(&file, value).map(|()| file))
            {
                Ok(file) => send(SOCKET, 0, &[file.as_raw_fd()]),
                Err(error) => send(SOCKET, answer(Err(error)), &[]),
            },
        };
    }
    exit(0)
}

/// Tells the hypervisor how a stub has ended, and ends the others.
extern "C" fn on_end_of_stub(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: the kernel passes the details of SIGCHLD.
    let (code, status) = unsafe { ((*info).si_code, (*info).si_status()) };
    let _ = send_number(SOCKET, -i64::from(if code == libc::CLD_EXITED { status } else { 128 + status }));
    exit(1)
}

fn run_parent(files: [RawFd; FILES], code: &CodePage) -> ! {
    let (parent, ends) = (unistd::getpid(), SigSet::from(Signal::SIGCHLD));
    let mut ready = keep_only(files, 0).and_then(|()| on_child(SigHandler::SigAction(on_end_of_stub)));
    while let Ok(message) = ready.and_then(|()| ends.thread_unblock()).and_then(|()| receive(SOCKET)) {
        let Message { value, files: [file, ..] } = message;
        // The answer comes before the news of a stub's end.
        ready = ends.thread_block().and_then(|()| {
            let result = match usize::try_from(value) {
                Ok(slot) => {
                    fork(libc::CLONE_FILES).map(|it| it.unwrap_or_else(|| run_stub(parent, slot, code)).as_raw())
                }
                Err(_) => set_file(-value as RawFd, file),
            };
            send_number(SOCKET, answer(result.map(i64::from)))
        });
    }
    exit(0)
}

fn set_file(descriptor: RawFd, file: Option<OwnedFd>) -> nix::Result<c_int> {
    // SAFETY: no value of this process owns such a descriptor.
    Errno::result(unsafe {
        match file {
            Some(file) => libc::dup2(file.as_raw_fd(), descriptor),
            None => libc::close(descriptor),
        }
    })
}

fn run_stub(parent: Pid, slot: usize, code: &CodePage) -> ! {
    let result = prctl::set_pdeathsig(Signal::SIGKILL).and_then(|()| {
        prctl::set_name(c"lockstep-stub")?;
        match unistd::getppid() == parent {
            // SAFETY: it is a fork of a parent, which has no `rseq` area and blocks all signals here.
            true => unsafe { sandbox::become_stub(code, slot) },
            false => Err(Errno::ESRCH),
        }
    });
    let Err(error) = result;
    exit(error as c_int)
}
