//! Limits what the threads of a VM's process may do, in case a guest or a peer takes control of one: each kind of
//! thread has a list of the system calls that it needs, and keeps only the capabilities that it needs.
//!
//! A thread inherits the limits of the thread that starts it, and adds its own. All threads of a process share their
//! memory, so the longest list, [`ThreadKind::General`], is what holds against an attacker who controls one of them. It
//! has no call that starts a program, traces a process or changes the system.
//!
//! Besides its own needs, each list has what the C library and Rust's runtime use by themselves: glibc reads a file in
//! /proc when it returns memory, for example, and musl uses older calls than glibc. The lists come from a trace of the
//! tests (docs/reference/security.md). A newer library may try other calls. They fail with `ENOSYS`, as on an older
//! kernel.

mod files;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{LazyLock, Once};

use caps::{CapSet, Capability, CapsHashSet};
pub use files::allow_writes_only_in;
use nix::libc;
use nix::sys::signal::{SaFlags, SigAction, SigHandler, SigSet, Signal, sigaction};
use seccompiler::{
    BpfProgram, SeccompAction, SeccompCmpArgLen::Dword, SeccompCmpOp, SeccompCondition, SeccompFilter, SeccompRule,
    TargetArch,
};
use syscalls::Sysno;

/// The kinds of threads in a VM's process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ThreadKind {
    /// Runs the guest and its devices. It opens no file for writing, no socket, and starts no thread.
    Vcpu,
    /// Ticks.
    Timer,
    /// Carries out the guest's disk requests, on image files or an NBD server.
    Disk,
    /// Everything else: the protocol, connections, the network card, the console, snapshots.
    General,
}

/// Why a thread cannot be confined.
#[derive(Debug, thiserror::Error)]
pub enum ConfinementError {
    /// The kernel takes no filter of system calls.
    #[error("cannot limit this process's system calls (--no-seccomp goes without the limit)")]
    Seccomp(#[source] seccompiler::Error),
    /// The kernel takes no rules for files.
    #[error("cannot limit where this process writes (--no-seccomp goes without the limit)")]
    Landlock(#[from] landlock::RulesetError),
    /// The rules for files cannot be passed to a thread.
    #[error("cannot limit where a thread writes")]
    FileRules(#[source] std::io::Error),
    /// Capabilities cannot be given up.
    #[error("cannot give up capabilities")]
    Capabilities(#[from] caps::errors::CapsError),
}

/// Memory, time, signals, open files and the thread's own end: every thread may do this.
const ANY: &[Sysno] = &[
    Sysno::brk,
    Sysno::clock_getres,
    Sysno::clock_gettime,
    Sysno::clock_nanosleep,
    Sysno::close,
    Sysno::exit,
    Sysno::exit_group,
    // Rust checks with it that a file is open before it closes it.
    Sysno::fcntl,
    Sysno::fdatasync,
    Sysno::fstat,
    Sysno::fsync,
    Sysno::futex,
    Sysno::getcwd,
    Sysno::getpid,
    Sysno::getrandom,
    Sysno::gettid,
    Sysno::gettimeofday,
    Sysno::lseek,
    Sysno::madvise,
    Sysno::mmap,
    Sysno::mprotect,
    Sysno::mremap,
    Sysno::munmap,
    Sysno::nanosleep,
    Sysno::newfstatat,
    Sysno::poll,
    Sysno::pread64,
    Sysno::preadv,
    Sysno::preadv2,
    Sysno::pwrite64,
    // The last part of a disk is copied while its guest stands still. qcow2 may write a table to have room for another.
    Sysno::pwritev,
    Sysno::read,
    Sysno::readlink,
    Sysno::readv,
    Sysno::recvfrom,
    Sysno::restart_syscall,
    Sysno::rt_sigprocmask,
    Sysno::rt_sigreturn,
    Sysno::sched_getaffinity,
    // Guests that make new code stay on one processor.
    Sysno::sched_setaffinity,
    Sysno::sched_yield,
    Sysno::sendto,
    Sysno::sigaltstack,
    Sysno::statx,
    // `abort` signals its own thread.
    Sysno::tgkill,
    Sysno::timerfd_settime,
    Sysno::write,
    Sysno::writev,
];

/// Changes of files, and a client's connection, including the search for the address of its server.
const DISK: &[Sysno] = &[
    Sysno::access,
    Sysno::bind,
    Sysno::connect,
    Sysno::copy_file_range,
    Sysno::fallocate,
    Sysno::flock,
    Sysno::fstatfs,
    Sysno::ftruncate,
    Sysno::getdents64,
    Sysno::getpeername,
    Sysno::getsockname,
    Sysno::getsockopt,
    Sysno::ioctl,
    Sysno::link,
    Sysno::linkat,
    Sysno::lstat,
    Sysno::open,
    Sysno::openat,
    // The C library searches for addresses with modules of the system. That of systemd-resolved needs these.
    Sysno::getegid,
    Sysno::geteuid,
    Sysno::getgid,
    Sysno::getuid,
    Sysno::ppoll,
    Sysno::pwritev2,
    Sysno::recvmsg,
    Sysno::rename,
    Sysno::renameat,
    Sysno::renameat2,
    Sysno::sendmmsg,
    Sysno::sendmsg,
    Sysno::setsockopt,
    Sysno::shutdown,
    Sysno::socket,
    Sysno::stat,
    Sysno::sync_file_range,
    Sysno::uname,
    Sysno::unlink,
    Sysno::unlinkat,
    // The C library changes the user in every thread. Without capabilities these calls change nothing.
    Sysno::setgroups,
    Sysno::setresgid,
    Sysno::setresuid,
];

/// Servers, threads and what limits them, signal handlers, the terminal. `chmod` and `utimensat` are missing because
/// Landlock does not limit them to some directories.
const GENERAL: &[Sysno] = &[
    Sysno::accept4,
    Sysno::capget,
    Sysno::capset,
    // A new process has the same limits. No list has `execve`.
    Sysno::clone,
    Sysno::clone3,
    Sysno::dup,
    Sysno::epoll_create1,
    Sysno::epoll_ctl,
    Sysno::epoll_pwait,
    Sysno::epoll_wait,
    Sysno::eventfd2,
    Sysno::faccessat,
    Sysno::faccessat2,
    Sysno::kill,
    Sysno::landlock_restrict_self,
    Sysno::listen,
    Sysno::membarrier,
    Sysno::memfd_create,
    Sysno::mkdir,
    Sysno::mkdirat,
    Sysno::pipe2,
    Sysno::prctl,
    Sysno::prlimit64,
    Sysno::rmdir,
    Sysno::rseq,
    Sysno::rt_sigaction,
    Sysno::sched_getparam,
    Sysno::sched_getscheduler,
    Sysno::seccomp,
    Sysno::sendfile,
    Sysno::set_robust_list,
    Sysno::socketpair,
    Sysno::splice,
    Sysno::statfs,
    Sysno::symlink,
    Sysno::symlinkat,
    Sysno::sysinfo,
    Sysno::timerfd_create,
    Sysno::umask,
];

/// Calls that no library makes by itself. They are a sign of an attack, and end the process.
const FORBIDDEN: &[Sysno] = &[
    Sysno::bpf,
    Sysno::chroot,
    Sysno::delete_module,
    Sysno::execve,
    Sysno::execveat,
    Sysno::finit_module,
    Sysno::fsmount,
    Sysno::fsopen,
    Sysno::init_module,
    Sysno::ioperm,
    Sysno::iopl,
    Sysno::kexec_file_load,
    Sysno::kexec_load,
    Sysno::mknod,
    Sysno::mknodat,
    Sysno::mount,
    Sysno::move_mount,
    Sysno::open_by_handle_at,
    Sysno::pivot_root,
    Sysno::process_vm_writev,
    Sysno::ptrace,
    Sysno::reboot,
    Sysno::setns,
    Sysno::umount2,
    Sysno::unshare,
];

/// The type of KVM's `ioctl` requests, in bits 8 to 15.
const KVM_IOCTLS: u64 = 0xae00;

static CALLS_ARE_LIMITED: AtomicBool = AtomicBool::new(true);

static RUNS_VM: AtomicBool = AtomicBool::new(false);

static USER_CHANGES: AtomicBool = AtomicBool::new(false);

/// This process is going to run a VM, so the limits also hold for its threads of [`ThreadKind::General`]. Those of
/// other processes, such as agents, start programs.
pub fn expect_vm() {
    RUNS_VM.store(true, Relaxed);
}

/// Lets threads keep the right to change their user, because this process will do so. The C library changes the user of
/// every thread, and ends the process if one cannot. The change itself takes the right away.
pub fn expect_change_of_user() {
    USER_CHANGES.store(true, Relaxed);
}

/// Lets all threads that are confined from now on make any system call.
pub fn allow_all_calls() {
    CALLS_ARE_LIMITED.store(false, Relaxed);
}

/// Limits the calling thread, and the threads that it starts from now on, to the system calls that threads of this kind
/// need, to those of the capabilities in `kept` that it has, and to [some directories](allow_writes_only_in).
///
/// Other system calls fail. One that only an attacker would make ends the process, with a message that names the call
/// and the thread.
pub fn confine(kind: ThreadKind, kept: &[Capability]) -> Result<(), ConfinementError> {
    keep_capabilities(kept)?;
    match kind {
        ThreadKind::Disk | ThreadKind::General => files::restrict_thread()?,
        // Their filters let them open no file for writing.
        ThreadKind::Vcpu | ThreadKind::Timer => {}
    }
    if !CALLS_ARE_LIMITED.load(Relaxed) {
        return Ok(());
    }
    static HANDLER: Once = Once::new();
    HANDLER.call_once(|| {
        let action = SigAction::new(SigHandler::SigAction(on_forbidden_call), SaFlags::SA_SIGINFO, SigSet::all());
        // SAFETY: the handler makes only calls that are safe in a signal handler. If this fails, the signal itself ends
        // the process.
        let _ = unsafe { sigaction(Signal::SIGSYS, &action) };
    });
    // The kernel takes the stricter verdict. The second filter allows no further one in most threads.
    let filters = [&*ALARM, &FILTERS[kind as usize]];
    filters.into_iter().try_for_each(|filter| seccompiler::apply_filter(filter)).map_err(ConfinementError::Seccomp)
}

/// Confines a thread that has just started. The process is confined as a whole before its guest runs, and reports then
/// if that is not possible.
pub fn confine_thread(kind: ThreadKind) {
    if kind == ThreadKind::General && !RUNS_VM.load(Relaxed) {
        return;
    }
    let kept: &[Capability] = match kind {
        ThreadKind::Vcpu | ThreadKind::Timer => &[],
        // Files may belong to other users.
        ThreadKind::Disk => &[Capability::CAP_DAC_OVERRIDE],
        // Threads that it starts ask for real-time priority.
        ThreadKind::General => &[Capability::CAP_DAC_OVERRIDE, Capability::CAP_SYS_NICE],
    };
    let changes: &[Capability] = match USER_CHANGES.load(Relaxed) {
        true => &[Capability::CAP_SETUID, Capability::CAP_SETGID],
        false => &[],
    };
    if let Err(error) = confine(kind, &[kept, changes].concat()) {
        tracing::warn!(error = &error as &dyn std::error::Error, "a thread runs without limits");
    }
}

fn keep_capabilities(kept: &[Capability]) -> Result<(), ConfinementError> {
    let held = caps::read(None, CapSet::Permitted)?;
    if held.contains(&Capability::CAP_SETPCAP) {
        // A change of the user has made it ineffective.
        caps::set(None, CapSet::Effective, &held)?;
        caps::clear(None, CapSet::Bounding)?;
    }
    let kept: CapsHashSet = kept.iter().copied().filter(|capability| held.contains(capability)).collect();
    caps::clear(None, CapSet::Inheritable)?;
    caps::set(None, CapSet::Effective, &kept)?;
    Ok(caps::set(None, CapSet::Permitted, &kept)?)
}

/// The filter for [`FORBIDDEN`].
static ALARM: LazyLock<BpfProgram> = LazyLock::new(|| {
    let rules = FORBIDDEN.iter().map(|call| (number(*call), Vec::new())).collect();
    let filter = SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::Trap, TargetArch::x86_64);
    filter.and_then(TryInto::try_into).expect("the list is constant, and a test compiles it")
});

/// The filters in the order of [`ThreadKind`].
static FILTERS: LazyLock<[BpfProgram; 4]> =
    LazyLock::new(|| [ThreadKind::Vcpu, ThreadKind::Timer, ThreadKind::Disk, ThreadKind::General].map(filter));

/// The filter for the threads of a kind.
fn filter(kind: ThreadKind) -> BpfProgram {
    let lists: &[&[Sysno]] = match kind {
        ThreadKind::Vcpu | ThreadKind::Timer => &[ANY],
        ThreadKind::Disk => &[ANY, DISK],
        ThreadKind::General => &[ANY, DISK, GENERAL],
    };
    let calls = lists.iter().copied().flatten();
    let mut rules: BTreeMap<i64, Vec<SeccompRule>> = calls.map(|call| (number(*call), Vec::new())).collect();
    // Conditions on arguments.
    let reads = SeccompCmpOp::MaskedEq((libc::O_ACCMODE | libc::O_CREAT | libc::O_TRUNC) as u64);
    let names = || [libc::PR_GET_NAME, libc::PR_SET_NAME].map(|option| when(0, SeccompCmpOp::Eq, option as u64));
    match kind {
        ThreadKind::Vcpu | ThreadKind::Timer => {
            rules.insert(number(Sysno::open), vec![when(1, reads.clone(), 0)]);
            rules.insert(number(Sysno::openat), vec![when(2, reads, 0)]);
            rules.insert(number(Sysno::prctl), names().into());
        }
        ThreadKind::Disk => {
            rules.insert(number(Sysno::prctl), names().into());
        }
        ThreadKind::General => {
            // Only for the calling thread: `CAP_SYS_NICE` holds for all processes.
            rules.insert(number(Sysno::sched_setscheduler), vec![when(0, SeccompCmpOp::Eq, 0)]);
        }
    }
    if matches!(kind, ThreadKind::Disk | ThreadKind::General) {
        // These calls would type into the terminal of the user who has started the process.
        let not = |call| SeccompCondition::new(1, Dword, SeccompCmpOp::Ne, call).expect("a call has arguments 0 to 5");
        let rule = SeccompRule::new(vec![not(libc::TIOCSTI), not(libc::TIOCLINUX)]);
        rules.insert(number(Sysno::ioctl), vec![rule.expect("there are two conditions")]);
        // With this option, the raw socket for a guest's pings could send any packet, under any address.
        let is_not = |index, value: i32| when(index, SeccompCmpOp::Ne, value as u64);
        rules.insert(number(Sysno::setsockopt), vec![is_not(1, libc::SOL_IP), is_not(2, libc::IP_HDRINCL)]);
    }
    if kind == ThreadKind::Vcpu {
        // The back end `process` passes the files of attached images to the guest's processes.
        rules.extend([Sysno::sendmsg, Sysno::recvmsg].map(|call| (number(call), Vec::new())));
        let of_kvm = when(1, SeccompCmpOp::MaskedEq(0xff00), KVM_IOCTLS);
        // A guest's driver chooses the offloads of its network card, which the TAP device has to know. Messages ask
        // whether they go to a terminal (glibc does it with TCGETS2 from 2.42 on).
        let others = [libc::TUNSETOFFLOAD, libc::TCGETS, libc::TCGETS2];
        let others = others.map(|request| when(1, SeccompCmpOp::Eq, request));
        rules.insert(number(Sysno::ioctl), [of_kvm].into_iter().chain(others).collect());
    }
    let refusal = SeccompAction::Errno(libc::ENOSYS as u32);
    let filter = SeccompFilter::new(rules, refusal, SeccompAction::Allow, TargetArch::x86_64);
    filter.and_then(TryInto::try_into).expect("the lists are constant, and a test compiles each of them")
}

fn number(call: Sysno) -> i64 {
    i64::from(call.id())
}

/// Allows a call whose argument `index` compares like this with `value`.
fn when(index: u8, how: SeccompCmpOp, value: u64) -> SeccompRule {
    let condition = SeccompCondition::new(index, Dword, how, value).expect("a call has arguments 0 to 5");
    SeccompRule::new(vec![condition]).expect("there is one condition")
}

/// The beginning of `siginfo_t` for SIGSYS, which the C library's crate does not define.
#[repr(C)]
struct ForbiddenCall {
    signal: i32,
    errno: i32,
    code: i32,
    address: *const libc::c_void,
    call: i32,
}

/// Names the forbidden call and its thread, and ends the process with the status that a shell shows for SIGSYS.
extern "C" fn on_forbidden_call(_: i32, info: *mut libc::siginfo_t, _: *mut libc::c_void) {
    // SAFETY: the kernel passes a valid `siginfo_t`, which begins like this for SIGSYS.
    let call = unsafe { (*info.cast::<ForbiddenCall>()).call };
    let mut name = [0_u8; 16];
    // SAFETY: the kernel writes at most 16 bytes, with a zero at the end.
    unsafe { libc::prctl(libc::PR_GET_NAME, name.as_mut_ptr()) };
    let mut message = Message::default();
    // A signal handler may not allocate. What does not fit is cut off.
    let _ = message.describe(call, &name);
    // SAFETY: the buffer is valid for its length, and both calls are safe in a signal handler.
    unsafe {
        libc::write(libc::STDERR_FILENO, message.bytes.as_ptr().cast(), message.length);
        libc::_exit(128 + libc::SIGSYS);
    }
}

/// Text without an allocation.
struct Message {
    bytes: [u8; 256],
    length: usize,
}

impl Default for Message {
    fn default() -> Self {
        Message { bytes: [0; 256], length: 0 }
    }
}

impl Message {
    fn describe(&mut self, call: i32, thread: &[u8]) -> fmt::Result {
        let thread = thread.split(|byte| *byte == 0).next().and_then(|name| str::from_utf8(name).ok()).unwrap_or("?");
        write!(self, "lockstep: the thread `{thread}` made the forbidden system call ")?;
        match Sysno::new(call as usize) {
            Some(known) => write!(self, "{} ({call})", known.name())?,
            None => write!(self, "{call}")?,
        }
        self.write_str(": this process ends (see docs/reference/security.md; --no-seccomp allows all calls)\n")
    }
}

impl fmt::Write for Message {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        let room = &mut self.bytes[self.length..];
        let length = text.len().min(room.len());
        room[..length].copy_from_slice(&text.as_bytes()[..length]);
        self.length += length;
        if length == text.len() { Ok(()) } else { Err(fmt::Error) }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::Command;

    use super::*;

    /// Tells a copy of this process which kind of thread is to make the call.
    const KIND: &str = "CONFINED_THREAD";
    const ATTACKS: [(ThreadKind, Sysno); 4] = [
        (ThreadKind::Vcpu, Sysno::execveat),
        (ThreadKind::Timer, Sysno::chroot),
        (ThreadKind::Disk, Sysno::setns),
        (ThreadKind::General, Sysno::ptrace),
    ];

    #[test]
    fn a_call_that_is_in_no_list_fails_also_while_signals_are_blocked() {
        for (kind, call) in [
            (ThreadKind::Vcpu, Sysno::socket),
            (ThreadKind::Vcpu, Sysno::clone3),
            (ThreadKind::Vcpu, Sysno::ioctl),
            (ThreadKind::Timer, Sysno::ioctl),
            (ThreadKind::Disk, Sysno::listen),
            (ThreadKind::Disk, Sysno::fgetxattr),
            (ThreadKind::General, Sysno::fsetxattr),
            (ThreadKind::General, Sysno::chmod),
            (ThreadKind::General, Sysno::sched_setscheduler),
        ] {
            let thread = std::thread::spawn(move || {
                confine(kind, &[]).expect("this kernel has filters");
                SigSet::all().thread_block().expect("every thread may do that");
                // SAFETY: with these arguments, the calls do nothing, even if they are allowed.
                nix::Error::result(unsafe { libc::syscall(call.id().into(), -1, -1, -1, 0, 0) })
            });
            assert_eq!(thread.join().expect("it ends"), Err(nix::Error::ENOSYS), "{kind:?} {call}");
        }
    }

    #[test]
    fn no_thread_may_write_the_headers_of_a_raw_socket() {
        let thread = std::thread::spawn(|| {
            confine(ThreadKind::General, &[]).expect("this kernel has filters");
            [(libc::SOL_IP, libc::IP_HDRINCL), (libc::SOL_IP, libc::IP_TTL), (libc::SOL_TCP, libc::IP_HDRINCL)].map(
                // SAFETY: there is no such socket, so the call does nothing, even if it is allowed.
                |(level, name)| nix::Error::result(unsafe { libc::setsockopt(-1, level, name, std::ptr::null(), 0) }),
            )
        });
        assert_eq!(
            thread.join().expect("it ends"),
            [nix::Error::ENOSYS, nix::Error::EBADF, nix::Error::EBADF].map(Err)
        );
    }

    #[test]
    fn a_forbidden_call_ends_the_process_and_is_named_with_its_thread() {
        if let Ok(index) = std::env::var(KIND) {
            let (kind, call) = ATTACKS[index.parse::<usize>().expect("an index")];
            let thread = std::thread::Builder::new().name("culprit".into()).spawn(move || {
                confine(kind, &[]).expect("this kernel has filters");
                // What all threads may do.
                assert!(std::fs::read("/proc/self/stat").is_ok_and(|text| !text.is_empty()));
                // SAFETY: with these arguments, the calls do nothing, even if they are allowed.
                unsafe { libc::syscall(call.id().into(), -1, -1, -1, 0, 0) }
            });
            let _ = thread.expect("a thread").join();
            return;
        }
        for (index, (kind, call)) in ATTACKS.iter().enumerate() {
            let mut child = Command::new(std::env::current_exe().expect("this program"));
            child.args(["--exact", std::thread::current().name().expect("the test's name"), "--nocapture"]);
            let output = child.env(KIND, index.to_string()).output().expect("it starts");
            let said = String::from_utf8_lossy(&output.stderr);
            let expected =
                format!("the thread `culprit` made the forbidden system call {} ({})", call.name(), call.id());
            assert!(said.contains(&expected), "{kind:?}: {said}");
            assert_eq!(output.status.code(), Some(128 + libc::SIGSYS), "{kind:?}");
        }
    }

    #[test]
    fn no_thread_starts_a_program() {
        if std::env::var_os(KIND).is_some() {
            confine(ThreadKind::General, &[]).expect("this kernel has filters");
            let error = Command::new("/bin/true").exec();
            panic!("{error}");
        }
        let mut child = Command::new(std::env::current_exe().expect("this program"));
        child.args(["--exact", std::thread::current().name().expect("the test's name"), "--nocapture"]);
        let output = child.env(KIND, "").output().expect("it starts");
        assert!(String::from_utf8_lossy(&output.stderr).contains("system call execve (59)"), "{output:?}");
    }
}
