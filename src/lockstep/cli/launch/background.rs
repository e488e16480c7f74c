//! `-d`: continues in the background, and returns to the shell once the VM runs.

use std::fs::{self, File};
use std::io::{self, PipeWriter, Read, Write};
use std::sync::{Mutex, PoisonError};

use anyhow::Context;
use nix::sys::wait::{WaitStatus, waitpid};
use nix::unistd::{self, ForkResult};

/// The pipe on which the process in the foreground waits.
static WAITING: Mutex<Option<PipeWriter>> = Mutex::new(None);

/// Returns in a new process without a terminal. This one prints what that one passes to [`started`], or its error, and
/// ends. Call it before the process starts a thread.
pub fn enter() -> anyhow::Result<()> {
    let messages = tempfile::Builder::new().prefix("lockstep-").suffix(".log").tempfile();
    let (messages, path) = messages.context("no file for the VM's messages")?.keep()?;
    let (mut reader, writer) = io::pipe()?;
    // SAFETY: the process has one thread.
    let ForkResult::Parent { child } = (unsafe { unistd::fork() })? else {
        unistd::setsid()?;
        let null = File::options().read(true).write(true).open("/dev/null")?;
        unistd::dup2_stdin(&null)?;
        unistd::dup2_stdout(&null)?;
        unistd::dup2_stderr(&messages)?;
        *WAITING.lock().unwrap_or_else(PoisonError::into_inner) = Some(writer);
        return Ok(());
    };
    drop(writer);
    let mut address = String::new();
    reader.read_to_string(&mut address)?;
    let ended = address.is_empty().then(|| waitpid(child, None)).transpose()?;
    io::stderr().write_all(&fs::read(&path)?)?;
    let Some(ended) = ended else {
        note!("`lockstep stop {address}` ends it; further messages go to {}", path.display());
        crate::cli::print(&format!("{address}\n"))?;
        std::process::exit(0);
    };
    fs::remove_file(path)?;
    std::process::exit(if let WaitStatus::Exited(_, status) = ended { status } else { crate::cli::FAILED.into() })
}

/// Lets the process in the foreground end, if there is one. `address`: the VM's console.
pub fn started(address: &str) {
    if let Some(mut waiting) = WAITING.lock().unwrap_or_else(PoisonError::into_inner).take() {
        // The user may have ended it.
        let _ = waiting.write_all(address.as_bytes());
    }
}
