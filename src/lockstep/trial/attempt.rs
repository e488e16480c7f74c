//! Records and replays the program in `guest/stress` once, with this program's own commands.

use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_machine::machine::{Backend, processors};
use lockstep_testbed::POLL_INTERVAL;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{confine, lockstep};
use nix::libc::{SIGHUP, SIGINT, SIGKILL, SIGTERM, SIGXCPU, SIGXFSZ};

/// Rounds of the program in a recording, and in each step of a failover.
pub(crate) const ROUNDS: u32 = 3;

/// The exit status of a replay that has diverged.
const DIVERGED: i32 = 3;
/// The most characters of a reason. The files have the rest.
const MAX_REASON_CHARS: usize = 400;

const RECORDING: &str = "recording.log";
const OUTPUTS: [&str; 2] = ["record.txt", "replay.txt"];

/// What an attempt that has not passed says about its back end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Divergence,
    /// It has failed or timed out, which may have any cause.
    Unclear,
    /// Nothing: the attempt could not start, or was killed.
    OfHost,
}

/// An attempt that has not passed.
pub(super) struct Miss {
    pub fault: Fault,
    pub reason: String,
    /// The recording, and what the commands have printed.
    pub files: Vec<(&'static str, Vec<u8>)>,
}

/// Writes the program's image into `directory`. Returns the options that name it, and those that boot it.
pub(crate) fn program(directory: &Path, backend: Backend, rounds: u32) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let image = directory.join("stress.img");
    lockstep_guests::write_stress_image(&image)?;
    let clock = if processors::is_software_on(backend) { "" } else { "rdtsc" };
    let boots = words(&format!("--memory 272 -- /stress {rounds} {clock}"));
    Ok((
        vec!["--root".into(), image.to_str().context("the name of the temporary directory is no UTF-8")?.into()],
        boots,
    ))
}

/// Returns the replay's result. Each command has `timeout`.
pub(super) fn attempt(backend: Backend, timeout: Duration) -> Result<String, Miss> {
    let of_host = |error: anyhow::Error| Miss { fault: Fault::OfHost, reason: format!("{error:#}"), files: Vec::new() };
    let directory = tempfile::tempdir().context("cannot create a temporary directory").map_err(of_host)?;
    let attempt = Attempt { directory: directory.path(), backend, timeout };
    let (root, boots) = program(attempt.directory, backend, ROUNDS).map_err(of_host)?;
    let record = [words(&format!("record --digest-interval 20 --log {RECORDING}")), root.clone(), boots].concat();
    let (status, said) = attempt.run(&record, OUTPUTS[0]).map_err(of_host)?;
    if !status.is_some_and(|status| status.success()) || !said.contains(&format!("round {ROUNDS}.")) {
        return Err(attempt.miss("the recording", status, &said));
    }
    let replay = [words(&format!("replay {RECORDING}")), root].concat();
    match attempt.run(&replay, OUTPUTS[1]).map_err(of_host)? {
        (Some(status), said) if status.success() => {
            Ok(said.lines().find(|line| !line.starts_with("lockstep: ")).unwrap_or_default().into())
        }
        (Some(status), said) if status.code() == Some(DIVERGED) => {
            let reason = "the replay has diverged from its recording".into();
            Err(Miss { fault: Fault::Divergence, reason, ..attempt.miss("the replay", Some(status), &said) })
        }
        (status, said) => Err(attempt.miss("the replay", status, &said)),
    }
}

struct Attempt<'a> {
    directory: &'a Path,
    backend: Backend,
    timeout: Duration,
}

impl Attempt<'_> {
    /// Returns a command's status, or `None` after a time-out, and what it has printed. This starts no thread, because
    /// the caller may still change its environment.
    fn run(&self, words: &[String], output: &str) -> anyhow::Result<(Option<ExitStatus>, String)> {
        let (mut command, path) = (lockstep(["--backend", self.backend.name()]), self.directory.join(output));
        let file = File::create(&path).with_context(|| format!("cannot write {}", path.display()))?;
        // The cache would list the temporary image for ever.
        command.args(words).current_dir(self.directory).env("XDG_CACHE_HOME", self.directory);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        confine(&mut command, None)?;
        let (mut child, began) = (command.spawn().context("cannot start a process")?, Instant::now());
        let mut status = child.try_wait()?;
        while status.is_none() && began.elapsed() < self.timeout {
            std::thread::sleep(POLL_INTERVAL);
            status = child.try_wait()?;
        }
        if status.is_none() {
            child.kill().and_then(|()| child.wait())?;
        }
        Ok((status, String::from_utf8_lossy(&fs::read(path)?).into_owned()))
    }

    fn miss(&self, step: &str, status: Option<ExitStatus>, said: &str) -> Miss {
        let was_killed = matches!(
            status.and_then(|status| status.signal()),
            Some(SIGHUP | SIGINT | SIGKILL | SIGTERM | SIGXCPU | SIGXFSZ)
        );
        let reason = match (status, said.lines().rev().find_map(|line| line.strip_prefix("lockstep: "))) {
            (None, _) => format!("{step} has not ended within {} s", self.timeout.as_secs()),
            (Some(_), Some(error)) if !was_killed => format!("{step} has failed: {error}"),
            (Some(status), _) => format!("{step} has failed with {status}"),
        };
        let files = OUTPUTS.into_iter().chain([RECORDING]);
        Miss {
            fault: if was_killed { Fault::OfHost } else { Fault::Unclear },
            reason: reason.chars().take(MAX_REASON_CHARS).collect(),
            files: files.filter_map(|name| Some((name, fs::read(self.directory.join(name)).ok()?))).collect(),
        }
    }
}
