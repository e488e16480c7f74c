//! Starts the installed `lockstep` as a child process, and starts a service again when it has ended. A host's daemon
//! runs its arbiter and its agent this way, and the agent its storage node, its ingress and its replicas.

use std::ffi::{CStr, OsStr};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use lockstep_os::task;
use nix::libc;
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::process::Process;

/// The environment variable by which a process knows that an agent has started it.
pub const MANAGED_VARIABLE: &str = "LOCKSTEP_MANAGED";

/// The program that this process runs, even if its file was replaced or deleted.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// How long the status of a child may come after its end.
const REAPING: Duration = Duration::from_millis(20);

/// The path by which this process was started. After an upgrade it leads to the new version, whether the file was
/// replaced or a symbolic link was changed. (`current_exe` follows the old file instead.)
pub fn installed_program() -> PathBuf {
    // SAFETY: the kernel's entry is null, or a C string that lasts as long as the process.
    let path = unsafe {
        let path = nix::libc::getauxval(nix::libc::AT_EXECFN) as *const nix::libc::c_char;
        (!path.is_null()).then(|| CStr::from_ptr(path))
    };
    let path = path.and_then(|path| std::path::absolute(OsStr::from_bytes(path.to_bytes())).ok());
    // The name of a file descriptor, or of another process's program, may lead to anything by now.
    let lasts = |path: &PathBuf| !path.starts_with("/proc") && !path.starts_with("/dev/fd");
    path.filter(lasts).unwrap_or_else(|| OWN_PROGRAM.into())
}

/// Whether a child would run the very program that this process runs.
pub fn is_own_program_installed() -> bool {
    is_installed(Path::new(OWN_PROGRAM))
}

/// Whether a child would run this very file.
pub fn is_installed(program: &Path) -> bool {
    let file = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    file(program).is_some_and(|own| Some(own) == file(&installed_program()))
}

/// What becomes of a child when this process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lifetime {
    /// The child gets SIGTERM.
    EndsWithParent,
    /// The child goes on, in a session of its own.
    OutlivesParent,
}

/// How a child is started.
pub struct Launch<'a> {
    /// The words of the child's command line.
    pub arguments: &'a [String],
    /// Whether the child outlives its parent.
    pub lifetime: Lifetime,
    /// Whether the child gets the priority of the replicas' I/O threads, which would keep it from answering them
    /// otherwise.
    pub is_realtime: bool,
    /// Sets its standard streams and its own variables.
    pub prepare: &'a dyn Fn(&mut Command) -> io::Result<()>,
}

/// A child that was started.
pub struct Child {
    /// Identifies the child after a restart of its parent.
    pub process: Process,
    /// Ends when all threads of the child have, so that its files are closed.
    end: JoinHandle<io::Result<ExitStatus>>,
}

impl Child {
    /// How a child has ended that no longer runs. This does not wait for its last thread, which a hung disk may keep.
    pub async fn status(self) -> Option<ExitStatus> {
        match self.process.zombie_status() {
            None => tokio::time::timeout(REAPING, self.end).await.ok()?.ok()?.ok(),
            status => status,
        }
    }
}

impl Launch<'_> {
    /// Starts the child. `ended` is called after its end.
    pub fn start(&self, ended: impl FnOnce() + Send + 'static) -> io::Result<Child> {
        let installed = installed_program();
        // During an upgrade the file may be missing, or still being written. A VM must not wait for its standby then. An
        // agent must, or it would go on to start the old version.
        let mut child = self.spawn(&installed, &installed).or_else(|error| {
            if self.lifetime == Lifetime::EndsWithParent {
                return Err(error);
            }
            note!("cannot start {}: {error}; starting this process's own version", installed.display());
            self.spawn(Path::new(OWN_PROGRAM), &installed)
        })?;
        let process = Process::of(child.id().unwrap_or_default());
        let end = task::spawn(async move {
            let status = child.wait().await;
            ended();
            status
        });
        Ok(Child { process, end })
    }

    fn spawn(&self, program: &Path, name: &Path) -> io::Result<tokio::process::Child> {
        let mut command = Command::new(program);
        command.arg0(name).args(self.arguments).current_dir("/").envs(lockstep_transport::environment());
        (self.prepare)(&mut command)?;
        let Launch { lifetime, is_realtime, .. } = *self;
        let in_child = move || {
            if is_realtime {
                // Above the storage nodes, if that is allowed. Without any permission, replicas have no priority either.
                for sched_priority in [1, 2] {
                    // SAFETY: the parameter exists during the call.
                    unsafe { libc::sched_setscheduler(0, libc::SCHED_RR, &libc::sched_param { sched_priority }) };
                }
            }
            match lifetime {
                Lifetime::OutlivesParent => _ = nix::unistd::setsid()?,
                Lifetime::EndsWithParent => {
                    // Ctrl-C is for the parent, which ends its children in order.
                    nix::unistd::setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
                    nix::sys::prctl::set_pdeathsig(Signal::SIGTERM)?;
                }
            }
            Ok(())
        };
        // SAFETY: between fork and exec, the closure only makes system calls, which do not touch the parent's memory.
        unsafe { command.pre_exec(in_child) };
        command.spawn()
    }
}

/// A service that is started again when it has ended.
pub struct Supervised {
    /// The shortest time between two starts.
    pause: Duration,
    started: Option<Instant>,
    /// The service, if an earlier process has started it.
    inherited: Option<Process>,
    child: Option<Child>,
}

impl Supervised {
    /// `pause` is the shortest time between two starts. `inherited` is a child of an earlier parent.
    pub fn new(pause: Duration, inherited: Option<Process>) -> Self {
        Supervised { pause, started: None, inherited, child: None }
    }

    /// Whether the child is running.
    pub fn runs(&self) -> bool {
        match &self.child {
            Some(child) => !child.end.is_finished(),
            None => self.inherited.as_ref().is_some_and(Process::runs_here),
        }
    }

    /// Calls `start`, unless the service runs or must pause. Returns the new process.
    pub fn keep<E>(&mut self, start: impl FnOnce() -> Result<Child, E>) -> Result<Option<&Process>, E> {
        if self.runs() || self.started.is_some_and(|started| started.elapsed() < self.pause) {
            return Ok(None);
        }
        self.started = Some(Instant::now());
        Ok(Some(&self.child.insert(start()?).process))
    }

    /// Ends the child, which ends itself if an orderly end takes too long. The next one need not pause.
    pub async fn stop(&mut self) {
        if let Some(child) = self.child.as_mut().filter(|child| !child.end.is_finished()) {
            let _ = nix::sys::signal::kill(Pid::from_raw(child.process.pid as i32), Signal::SIGTERM);
            let _ = (&mut child.end).await;
        }
        (self.child, self.started) = (None, None);
    }
}
