//! Runs restic, 0.14 or later. The repository and its credentials are only in its environment.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use nix::fcntl::{FcntlArg, fcntl};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::memfd::{MFdFlags, memfd_create};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::messages::{Cause, Failure, Messages};
use crate::schedules::Repository;

/// For a command that moves little data, and for one that makes no progress.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20 * 60);
const LONG_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// How long restic may take to remove its lock when it is interrupted.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Recent releases would retry for 15 minutes, even if the server refuses the credentials.
const MAX_RETRIES: usize = 4;
/// So much of the beginning of restic's messages is read, and so much of their end.
const MAX_MESSAGE_BYTES: u64 = 32 << 10;
const PAGE_BYTES: i32 = 4096;

/// How the variables begin that restic may inherit among its own. The others could choose another repository, password
/// or set of snapshots, as `RESTIC_HOST` does.
const INHERITED: [&str; 10] = [
    "RESTIC_AWS_",
    "RESTIC_CACERT",
    "RESTIC_CACHE_DIR",
    "RESTIC_COMPRESSION",
    "RESTIC_FEATURES",
    "RESTIC_HTTP_",
    "RESTIC_PACK_SIZE",
    "RESTIC_READ_CONCURRENCY",
    "RESTIC_REST_",
    "RESTIC_TLS_",
];

/// How long a command may take. None waits long for a repository that does not open.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Timeout {
    /// The command is given up after a few retries of any request.
    Short,
    Normal,
    /// The command reads or rewrites a large part of the repository.
    Long,
}

fn memory_file() -> io::Result<File> {
    Ok(memfd_create("restic", MFdFlags::MFD_CLOEXEC)?.into())
}

fn is_inherited(name: &str) -> bool {
    // A token belongs to another key than the repository's.
    name != "AWS_SESSION_TOKEN" && (!name.starts_with("RESTIC_") || INHERITED.iter().any(|it| name.starts_with(it)))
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
        for (name, _) in std::env::vars_os().filter(|(name, _)| !is_inherited(&name.to_string_lossy())) {
            command.env_remove(name);
        }
        command.args(arguments).arg("--quiet").envs(repository.environment()).env("TZ", "UTC");
        prepare(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(messages.try_clone()?));
        // SAFETY: between fork and exec, the closure only makes a system call.
        unsafe { command.pre_exec(move || Ok(nix::sys::prctl::set_pdeathsig(orphaned)?)) };
        let child = command.spawn().context("cannot run restic (apt install restic)")?;
        Ok(Restic { repository, child, messages })
    }

    fn messages(&self) -> io::Result<Messages> {
        let read = |at: u64, length: u64| {
            let mut bytes = vec![0; length as usize];
            self.messages.read_exact_at(&mut bytes, at).map(|()| String::from_utf8_lossy(&bytes).into_owned())
        };
        // Only whole lines, because a part of a secret would not be masked.
        let whole_lines = |text: String| text.rsplit_once('\n').unwrap_or_default().0.to_owned();
        let length = self.messages.metadata()?.len();
        if length <= 2 * MAX_MESSAGE_BYTES {
            return Ok(Messages::parse(&whole_lines(read(0, length)?)));
        }
        let start = whole_lines(read(0, MAX_MESSAGE_BYTES)?);
        let end = whole_lines(read(length - MAX_MESSAGE_BYTES, MAX_MESSAGE_BYTES)?);
        Ok(Messages::parse(&format!("{start}\n{}", end.split_once('\n').unwrap_or_default().1)))
    }

    fn result(&self, status: ExitStatus) -> anyhow::Result<()> {
        let messages = self.messages()?;
        let summary = messages.summary(self.repository);
        match messages.cause(status.code()) {
            Some(cause) if summary.is_empty() => {
                bail!(Failure { summary: status.to_string(), ..messages.failure(cause, self.repository) })
            }
            Some(cause) => bail!(messages.failure(cause, self.repository)),
            None if summary.is_empty() => {}
            None => note!("warning: restic: {summary}"),
        }
        Ok(())
    }

    /// Waits for its success, or until it `is_ready`.
    fn watch(&mut self, timeout: Timeout, is_ready: impl Fn() -> anyhow::Result<bool>) -> anyhow::Result<()> {
        loop {
            let status = self.child.try_wait()?;
            if is_ready()? {
                return Ok(());
            }
            if let Some(status) = status {
                return self.result(status);
            }
            let messages = self.messages()?;
            let failure = |cause| messages.failure(cause, self.repository);
            if messages.awaits_repository() {
                bail!(failure(Cause::NoRepository));
            }
            if messages.count_retries(timeout == Timeout::Short) >= MAX_RETRIES {
                bail!(failure(Cause::Other));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Like `watch`, with a time limit.
    fn watch_within(&mut self, timeout: Timeout, is_ready: impl Fn() -> nix::Result<bool>) -> anyhow::Result<()> {
        let (start, limit) = (Instant::now(), if timeout == Timeout::Long { LONG_TIMEOUT } else { TIMEOUT });
        self.watch(timeout, || Ok(is_ready()? || start.elapsed() >= limit))?;
        if start.elapsed() < limit {
            return Ok(());
        }
        let summary = self.messages()?.summary(self.repository);
        let said = if summary.is_empty() { summary } else { format!(": {summary}") };
        bail!("restic has not ended in {}{said}", humantime::format_duration(limit))
    }

    /// Waits for its success, as long as `check` passes.
    pub fn wait(mut self, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.watch(Timeout::Normal, || check().map(|()| false))
    }

    /// Waits for its success, as long as the `timeout` lasts.
    pub fn wait_with(mut self, timeout: Timeout) -> anyhow::Result<()> {
        self.watch_within(timeout, || Ok(false))
    }
}

impl Drop for Restic<'_> {
    fn drop(&mut self) {
        let (start, pid) = (Instant::now(), Pid::from_raw(self.child.id() as i32));
        let mut is_running = || self.child.try_wait().is_ok_and(|status| status.is_none());
        if is_running() && kill(pid, Signal::SIGINT).is_ok() {
            while is_running() && start.elapsed() < STOP_TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        // It may have ended already.
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

/// Runs a command that must succeed, and returns its output. Its input is a file, because it would take a broken pipe
/// for the end.
pub(super) fn run_with_input(
    repository: &Repository,
    arguments: &[&str],
    input: &[u8],
    timeout: Timeout,
) -> anyhow::Result<BufReader<File>> {
    let (stdin, mut output) = (memory_file()?, memory_file()?);
    stdin.write_all_at(input, 0)?;
    let stdout = output.try_clone()?;
    Restic::start(repository, arguments, Signal::SIGINT, |it| it.stdin(stdin).stdout(stdout))?.wait_with(timeout)?;
    output.rewind()?;
    Ok(BufReader::new(output))
}

/// Runs a command without input that must succeed, and returns its output.
pub(super) fn run(repository: &Repository, arguments: &[&str], timeout: Timeout) -> anyhow::Result<BufReader<File>> {
    run_with_input(repository, arguments, &[], timeout)
}

/// Calls `meanwhile` while a command is blocked on the second page of its output, and then interrupts the command.
pub(super) fn while_blocked(repository: &Repository, arguments: &[&str], meanwhile: impl Fn()) -> anyhow::Result<()> {
    let (mut output, stdout) = io::pipe()?;
    fcntl(&stdout, FcntlArg::F_SETPIPE_SZ(PAGE_BYTES))?;
    let mut restic = Restic::start(repository, arguments, Signal::SIGINT, |it| it.stdout(stdout))?;
    restic.watch_within(Timeout::Short, || {
        let mut polled = [PollFd::new(output.as_fd(), PollFlags::POLLIN)];
        poll(&mut polled, PollTimeout::ZERO)?;
        Ok(polled[0].revents().is_some_and(|events| events.contains(PollFlags::POLLIN)))
    })?;
    meanwhile();
    // A broken pipe would kill it before it has removed its lock.
    std::thread::Builder::new().spawn(move || io::copy(&mut output, &mut io::sink()))?;
    Ok(())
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
    restic.wait_with(Timeout::Normal).and(result)
}
