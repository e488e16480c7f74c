//! Runs restic, 0.14 or later. The repository and its credentials are only in its environment.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::Signal;

use crate::schedules::Repository;

/// For a command that moves little data, and for one that makes no progress.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20 * 60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// So much of the end of restic's messages goes into an error.
const MAX_ERROR_BYTES: u64 = 4096;
const MAX_ERROR_CHARACTERS: usize = 500;

fn memory_file() -> io::Result<File> {
    Ok(memfd_create("restic", MFdFlags::MFD_CLOEXEC)?.into())
}

/// A restic that runs. It ends when this is dropped, and with the thread that has started it.
pub(super) struct Restic<'a> {
    repository: &'a Repository,
    child: Child,
    messages: File,
}

impl<'a> Restic<'a> {
    /// `orphaned`: the signal that it gets if this process is killed. After SIGINT, it removes its lock.
    pub fn start(
        repository: &'a Repository,
        arguments: &[&str],
        orphaned: Signal,
        prepare: impl FnOnce(&mut Command) -> &mut Command,
    ) -> anyhow::Result<Self> {
        let (mut command, messages) = (Command::new("restic"), memory_file()?);
        // These would override the repository's own.
        for name in ["RESTIC_REPOSITORY_FILE", "RESTIC_PASSWORD_FILE", "RESTIC_PASSWORD_COMMAND", "AWS_SESSION_TOKEN"] {
            command.env_remove(name);
        }
        command.args(arguments).arg("--quiet").envs(repository.environment()).env("TZ", "UTC");
        prepare(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(messages.try_clone()?));
        // SAFETY: between fork and exec, the closure only makes a system call.
        unsafe { command.pre_exec(move || Ok(nix::sys::prctl::set_pdeathsig(orphaned)?)) };
        let child = command.spawn().context("cannot run restic (apt install restic)")?;
        Ok(Restic { repository, child, messages })
    }

    /// Waits for its success, as long as `check` passes.
    pub fn wait(mut self, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let status = loop {
            let status = self.child.try_wait()?;
            check()?;
            match status {
                Some(status) if status.success() => return Ok(()),
                Some(status) => break status,
                None => std::thread::sleep(POLL_INTERVAL),
            }
        };
        let (mut bytes, length) = (Vec::new(), self.messages.metadata()?.len());
        self.messages.seek(SeekFrom::Start(length.saturating_sub(MAX_ERROR_BYTES)))?;
        self.messages.read_to_end(&mut bytes)?;
        let text = self.repository.masked(&String::from_utf8_lossy(&bytes)).replace(char::is_control, " ");
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        let end = String::from_iter(text.chars().skip(text.chars().count().saturating_sub(MAX_ERROR_CHARACTERS)));
        bail!("restic: {}", if end.is_empty() { status.to_string() } else { end })
    }

    fn wait_for(self, timeout: Duration) -> anyhow::Result<()> {
        let start = Instant::now();
        self.wait(|| {
            ensure!(start.elapsed() < timeout, "restic has not ended in {}", humantime::format_duration(timeout));
            Ok(())
        })
    }
}

impl Drop for Restic<'_> {
    fn drop(&mut self) {
        // It may have ended already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Runs a command, and returns its output. Its input is a file, because it would take a broken pipe for the end.
pub(super) fn run(
    repository: &Repository,
    arguments: &[&str],
    input: &[u8],
    timeout: Duration,
) -> anyhow::Result<BufReader<File>> {
    let (stdin, mut output) = (memory_file()?, memory_file()?);
    stdin.write_all_at(input, 0)?;
    let stdout = output.try_clone()?;
    Restic::start(repository, arguments, Signal::SIGINT, |it| it.stdin(stdin).stdout(stdout))?.wait_for(timeout)?;
    output.rewind()?;
    Ok(BufReader::new(output))
}

/// Reads a file of a snapshot, or a directory as a tar archive. restic authenticates every byte. Without a lock, this
/// works with read-only credentials, and after the hosts were lost in the middle of a prune.
pub(super) fn dump<T>(
    repository: &Repository,
    snapshot: &str,
    path: &str,
    read: impl FnOnce(&mut dyn Read) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let arguments = ["dump", "--no-lock", snapshot, path];
    let mut restic = Restic::start(repository, &arguments, Signal::SIGINT, |it| it.stdout(Stdio::piped()))?;
    let mut stream = BufReader::new(restic.child.stdout.take().context("restic has no output")?);
    let result = read(&mut stream);
    if stream.read(&mut [0])? > 0 {
        result?;
        bail!("{path} is longer than expected");
    }
    // If the stream was cut short, restic knows why.
    restic.wait_for(TIMEOUT).and(result)
}
