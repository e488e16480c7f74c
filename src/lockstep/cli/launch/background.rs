//! `-d`: continues in the background, and returns to the shell once the VM runs.
//!
//! ```text
//! command ──forks──► monitor ──forks──► VM's process
//! ```
//!
//! The monitor records how the VM's process has ended, also if that was killed.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::fchown;
use std::path::PathBuf;
use std::sync::{Mutex, OnceLock, PoisonError};

use lockstep_admin::lookup::runs_directory;
use lockstep_cluster::local_system::runs::{Record, RunDirectory};
use lockstep_machine::os::clock::wall_clock_ns;
use nix::sys::signal::{self, SigHandler, SigSet, Signal};
use nix::sys::wait::{WaitPidFlag, WaitStatus, waitpid};
use nix::unistd::{self, ForkResult, Pid};

use crate::cli::FAILED;
use crate::cli::args::launch::DEFAULT_NAME;

/// The pipe on which the monitor waits.
static WAITING: Mutex<Option<PipeWriter>> = Mutex::new(None);
/// The directory of the guest's output.
static OUTPUT: OnceLock<File> = OnceLock::new();

/// Returns in a new process without a terminal. This one prints the address that that one passes to [`started`], or its
/// error, and ends. Call it before the process starts a thread.
///
/// `is_kept`: the output and the status remain after the end. `user`: that of `--run-as`.
pub fn enter(is_kept: bool, user: Option<u32>) -> anyhow::Result<()> {
    let ((directory, messages), is_listed) = match runs_directory().and_then(|parent| RunDirectory::create(&parent)) {
        Ok(created) => (created, true),
        Err(error) => {
            note!("warning: the VM's output and status will be gone when it ends: {error:#}");
            (RunDirectory::create(&std::env::temp_dir())?, false)
        }
    };
    // SAFETY: this installs no handler. A process that has inherited SIG_IGN could not wait for its child.
    unsafe { signal::signal(Signal::SIGCHLD, SigHandler::SigDfl) }?;
    let said = File::open(directory.messages())?;
    let (from_monitor, to_command) = io::pipe()?;
    // SAFETY: the process has one thread.
    if let ForkResult::Parent { child } = unsafe { unistd::fork() }? {
        drop((to_command, messages));
        std::process::exit(await_start(child, from_monitor, said, &directory)?);
    }
    unistd::setsid()?;
    let null = File::options().read(true).write(true).open("/dev/null")?;
    unistd::dup2_stdin(&null)?;
    unistd::dup2_stdout(&null)?;
    unistd::dup2_stderr(&messages)?;
    let (from_vm, to_monitor) = io::pipe()?;
    // SAFETY: as above.
    if let ForkResult::Parent { child } = unsafe { unistd::fork() }? {
        drop(to_monitor);
        std::process::exit(monitor(child, from_vm, to_command, &directory, is_kept)?.into());
    }
    if is_listed {
        let output = File::open(directory.output())?;
        // Whoever may not do this cannot become that user either, which is reported later.
        let _ = fchown(&output, user, None);
        OUTPUT.get_or_init(|| output);
    }
    *WAITING.lock().unwrap_or_else(PoisonError::into_inner) = Some(to_monitor);
    Ok(())
}

/// The part of the process in the foreground. Returns its exit status.
fn await_start(monitor: Pid, mut pipe: PipeReader, mut said: File, directory: &RunDirectory) -> anyhow::Result<i32> {
    let mut address = String::new();
    pipe.read_to_string(&mut address)?;
    let ended = address.is_empty().then(|| waitpid(monitor, None)).transpose()?;
    io::copy(&mut said, &mut io::stderr())?;
    let Some(ended) = ended else {
        note!("`lockstep stop {address}` ends it; further messages go to {}", directory.messages().display());
        crate::cli::print(&format!("{address}\n"))?;
        return Ok(0);
    };
    directory.remove()?;
    Ok(if let WaitStatus::Exited(_, status) = ended { status } else { FAILED.into() })
}

/// The part of the monitor. Returns the exit status of the VM's process.
fn monitor(
    vm: Pid,
    from_vm: PipeReader,
    mut to_command: PipeWriter,
    directory: &RunDirectory,
    is_kept: bool,
) -> anyhow::Result<u8> {
    let signals = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block()?;
    let record: Option<Record> = serde_json::from_reader(from_vm).ok();
    if let Some(record) = &record {
        // VMs without a name of their own have nothing to do with each other.
        let replaced = Some(record.name.as_str()).filter(|name| *name != DEFAULT_NAME);
        let pruned = runs_directory().map_or(Ok(()), |parent| RunDirectory::prune(&parent, replaced));
        if let Err(error) = directory.write(record).and(pruned) {
            note!("warning: {error:#}");
        }
        // The user may have ended it.
        let _ = to_command.write_all(record.console.as_bytes());
    }
    drop(to_command);
    let status = loop {
        match waitpid(vm, Some(WaitPidFlag::WNOHANG))? {
            WaitStatus::Exited(_, status) => break status as u8,
            WaitStatus::Signaled(_, signal, _) => break 128 + signal as u8,
            _ => match signals.wait()? {
                Signal::SIGCHLD => {}
                // Both processes have the same command line, so it was meant for the VM.
                other => signal::kill(vm, other)?,
            },
        }
    };
    match record.filter(|_| is_kept) {
        Some(record) => directory.finish(record, status)?,
        None => directory.remove()?,
    }
    Ok(status)
}

/// Where a VM in the background stores its output. The user of `--run-as` could not follow the real path.
pub fn output_directory() -> Option<PathBuf> {
    OUTPUT.get().map(|directory| format!("/proc/self/fd/{}", directory.as_raw_fd()).into())
}

/// Lets the process in the foreground end, if there is one.
pub fn started(name: &str, console: &str, image: Option<String>) {
    if let Some(waiting) = WAITING.lock().unwrap_or_else(PoisonError::into_inner).take() {
        let (name, console) = (name.into(), console.into());
        let record = Record { name, console, image, started_ns: wall_clock_ns(), ..Record::default() };
        // The VM runs without its monitor too.
        let _ = serde_json::to_writer(waiting, &record);
    }
}
