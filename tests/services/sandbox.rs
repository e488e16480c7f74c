//! Runs a script on this host, among a service's files and in a network namespace, and holds a dialogue with it.

use std::io::{Read, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lockstep_testbed::process::confine;
use lockstep_testbed::site::Namespace;
use tempfile::{NamedTempFile, TempDir};

use crate::catalogue::project;
use crate::timeout;

/// A running script. All its processes end with it.
pub struct Sandbox {
    child: Child,
    pieces: Receiver<Vec<u8>>,
    output: Vec<u8>,
    /// How much of the output has answered earlier lines.
    matched: usize,
    errors: NamedTempFile,
    _mount_point: TempDir,
}

impl Sandbox {
    /// `volume` is a directory of this host, and the path at which the script finds it.
    pub fn start(
        root: &Path,
        volume: Option<[&Path; 2]>,
        namespace: &Namespace,
        script: &str,
    ) -> anyhow::Result<Sandbox> {
        let (mount_point, errors) = (tempfile::tempdir()?, NamedTempFile::new()?);
        let mut command = Command::new("unshare");
        command.args(["--mount", "--uts", "--ipc", "--pid", "--kill-child"]).arg(project("tests/services/sandbox"));
        command.args([root, mount_point.path()]).arg(script).env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        command.args(volume.into_iter().flatten());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(errors.reopen()?);
        confine(&mut command, Some(namespace))?;
        let mut child = command.spawn().context("cannot start `unshare`")?;
        let (mut stdout, (sender, pieces)) = (child.stdout.take().expect("a pipe"), channel());
        std::thread::spawn(move || {
            let mut piece = [0; 4096];
            while let Ok(length @ 1..) = stdout.read(&mut piece) {
                // Nobody listens any more if the script is being ended.
                let _ = sender.send(piece[..length].to_vec());
            }
        });
        Ok(Sandbox { child, pieces, output: Vec::new(), matched: 0, errors, _mount_point: mount_point })
    }

    /// Types the lines that begin with `> `, and waits for the others in its output. Gives up if `check` fails.
    pub fn follow(&mut self, lines: &[String], check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        for line in lines {
            match line.strip_prefix("> ") {
                Some(typed) => {
                    let stdin = self.child.stdin.as_mut().expect("a pipe");
                    stdin.write_all(format!("{typed}\n").as_bytes()).context("the client has ended")?;
                }
                None => self.expect(line, &check)?,
            }
        }
        Ok(())
    }

    fn expect(&mut self, text: &str, check: impl Fn() -> anyhow::Result<()>) -> anyhow::Result<()> {
        let begun = Instant::now();
        loop {
            if let Some(at) = self.output[self.matched..].windows(text.len()).position(|part| part == text.as_bytes()) {
                self.matched += at + text.len();
                return Ok(());
            }
            match self.pieces.recv_timeout(Duration::from_millis(200)) {
                Ok(piece) => self.output.extend(piece),
                Err(RecvTimeoutError::Timeout) => check()?,
                Err(RecvTimeoutError::Disconnected) => bail!("it has ended without printing {text:?}"),
            }
            ensure!(begun.elapsed() < timeout(), "it does not print {text:?}");
        }
    }

    /// Its standard output and its standard error so far.
    pub fn said(&mut self) -> String {
        self.output.extend(self.pieces.try_iter().flatten());
        let errors = std::fs::read(self.errors.path()).unwrap_or_default();
        format!("{}{}", String::from_utf8_lossy(&self.output), String::from_utf8_lossy(&errors))
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        // It may have ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
