//! Runs the processes of a test bed. A process is killed when its [`Process`] is dropped, and also when this process
//! dies for any reason.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{Builder, JoinHandle};

use anyhow::{Context as _, bail, ensure};
use lockstep_image::reference::{MIRROR_VARIABLE, NO_MIRROR};
use nix::sched::{CloneFlags, setns};
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{Id, WaitPidFlag, WaitStatus, waitid};
use nix::unistd::Pid;

use super::eventually;
use super::site::Namespace;

/// Whether this process runs a command of `lockstep`, whatever its file is called.
pub static IS_THE_PROGRAM: AtomicBool = AtomicBool::new(false);

thread_local! {
    static OTHER_PROGRAM: std::cell::RefCell<Option<PathBuf>> = const { std::cell::RefCell::new(None) };
}

/// Lets `work` start another [`program`] in this thread.
pub fn with_program<T>(other: &Path, work: impl FnOnce() -> T) -> T {
    let before = OTHER_PROGRAM.replace(Some(other.into()));
    let result = work();
    OTHER_PROGRAM.set(before);
    result
}

/// The program `lockstep`. For a test, it is the one in the variable `LOCKSTEP`, or else the one that Cargo has built
/// beside the test's program.
pub fn program() -> PathBuf {
    if let Some(other) = OTHER_PROGRAM.with_borrow(Clone::clone) {
        return other;
    }
    // The kernel's name for this program also works where its path cannot be read.
    let Ok(this) = std::env::current_exe() else { return "/proc/self/exe".into() };
    match this.parent() {
        Some(directory) if directory.ends_with("deps") => {
            std::env::var_os("LOCKSTEP").map_or_else(|| directory.with_file_name("lockstep"), PathBuf::from)
        }
        _ if IS_THE_PROGRAM.load(Relaxed) => {
            // If an upgrade has replaced the file, a demo or a benchmark goes on with its own version.
            if this.exists() { this } else { format!("/proc/{}/exe", std::process::id()).into() }
        }
        // A test's program that was moved. It must not start itself, because it would take the subcommand for the name
        // of a test.
        _ => this.with_file_name("lockstep"),
    }
}

/// A `lockstep` command. Variables that change what it prints are removed from its environment.
pub fn lockstep(arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    lockstep_at(&program(), arguments)
}

/// A `lockstep` command with another copy or release of the program.
pub fn lockstep_at(program: &Path, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Command {
    let mut command = Command::new(program);
    command.args(arguments).env_remove("LOCKSTEP_LOG").env_remove("RUST_BACKTRACE");
    command.envs(lockstep_transport::environment());
    // A word that is taken for an image must not reach a public registry.
    command.env(MIRROR_VARIABLE, NO_MIRROR);
    // Nor must `compose` reach this machine's Docker Engine.
    command.env("DOCKER_HOST", "unix:///nonexistent").env_remove("DOCKER_CONTEXT");
    // Each new home directory and each new agent would repeat the trial.
    command.env(lockstep_cluster::local_system::trials::SKIP_VARIABLE, "1");
    command
}

/// Makes a command run in the given network namespace, if any, and die with the thread that starts it.
pub fn confine(command: &mut Command, namespace: Option<&Namespace>) -> anyhow::Result<()> {
    let namespace = namespace.map(Namespace::open).transpose()?;
    // SAFETY: between fork and exec, this makes only two system calls and does not touch the parent's memory.
    unsafe {
        command.pre_exec(move || {
            if let Some(namespace) = &namespace {
                setns(namespace, CloneFlags::CLONE_NEWNET)?;
            }
            Ok(set_pdeathsig(Signal::SIGKILL)?)
        })
    };
    Ok(())
}

/// Runs a program with arguments that contain no spaces, until it has ended successfully.
pub fn run(words: &str) -> anyhow::Result<()> {
    let mut split = words.split_whitespace();
    let program = split.next().context("no program")?;
    let output = Command::new(program).args(split).stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot start `{program}`, which must be installed"))?;
    ensure!(output.status.success(), "`{words}`: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

/// An output stream of a process, and the thread that reads it.
#[derive(Default)]
struct Stream {
    /// Only complete lines, except at the end of the stream.
    lines: Arc<Mutex<Vec<u8>>>,
    reader: Option<JoinHandle<()>>,
}

impl Stream {
    fn read(&mut self, stream: Option<impl Read + Send + 'static>) -> std::io::Result<()> {
        let lines = self.lines.clone();
        let read = move || {
            let mut stream = stream.map(BufReader::new);
            let mut line = Vec::new();
            while let Some(Ok(1..)) = stream.as_mut().map(|stream| stream.read_until(b'\n', &mut line)) {
                lines.lock().unwrap_or_else(PoisonError::into_inner).append(&mut line);
            }
        };
        self.reader = Some(Builder::new().name("output".into()).spawn(read)?);
        Ok(())
    }

    fn bytes(&self) -> Vec<u8> {
        self.lines.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until everything was read. The process must have ended.
    fn finish(&mut self) {
        if let Some(reader) = self.reader.take() {
            // The thread does not panic.
            let _ = reader.join();
        }
    }
}

/// A process without input, whose output is recorded.
pub struct Process {
    name: String,
    namespace: Option<Namespace>,
    command: Command,
    child: Child,
    ended: Option<ExitStatus>,
    stdout: Stream,
    stderr: Stream,
}

impl Process {
    /// Starts a command in the given network namespace, if any. `name` stands for the process in error messages.
    pub fn start(name: &str, mut command: Command, namespace: Option<&Namespace>) -> anyhow::Result<Self> {
        confine(&mut command, namespace)?;
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.spawn().with_context(|| format!("cannot start {}", command.get_program().display()))?;
        let (name, namespace) = (name.into(), namespace.cloned());
        let (stdout, stderr) = Default::default();
        let mut process = Process { name, namespace, command, child, ended: None, stdout, stderr };
        process.record()?;
        Ok(process)
    }

    /// Starts a `lockstep` command that prints log messages.
    pub fn lockstep(
        name: &str,
        namespace: Option<&Namespace>,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> anyhow::Result<Self> {
        let mut command = lockstep(arguments);
        command.env("LOCKSTEP_LOG", "lockstep=info");
        Self::start(name, command, namespace)
    }

    /// Starts a daemon, from any copy or release of the program. It gets a session of its own, as the processes of
    /// agents do: Linux divides the processors between sessions, so a busy VM would otherwise starve it.
    pub fn daemon(
        program: &Path,
        name: &str,
        namespace: Option<&Namespace>,
        arguments: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> anyhow::Result<Self> {
        let mut command = lockstep_at(program, arguments);
        command.env("LOCKSTEP_LOG", "lockstep=info");
        // SAFETY: between fork and exec, this makes one system call and does not touch the parent's memory.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        Self::start(name, command, namespace)
    }

    /// Starts the same command again. Kills the process if it still runs. The record of its output goes on.
    pub fn restart(&mut self) -> anyhow::Result<()> {
        self.kill();
        self.child = self.command.spawn().with_context(|| format!("cannot start {} again", self.name))?;
        self.ended = None;
        self.record()
    }

    fn record(&mut self) -> anyhow::Result<()> {
        let (stdout, stderr) = (self.child.stdout.take(), self.child.stderr.take());
        self.stdout.read(stdout).and_then(|()| self.stderr.read(stderr)).context("cannot start a thread")
    }

    /// The process's network namespace, if it is not that of this process.
    pub fn namespace(&self) -> Option<&Namespace> {
        self.namespace.as_ref()
    }

    /// The lines of its standard error so far.
    pub fn said(&self) -> Vec<String> {
        String::from_utf8_lossy(&self.stderr.bytes()).lines().map(str::to_owned).collect()
    }

    /// Both its output streams so far.
    pub fn printed(&self) -> String {
        String::from_utf8_lossy(&[self.stdout.bytes(), self.stderr.bytes()].concat()).into_owned()
    }

    /// Waits until `find` returns a value for a line of its standard error. Fails if the process ends without that.
    pub fn hears<T>(&self, what: &str, find: impl Fn(&str) -> Option<T>) -> anyhow::Result<T> {
        let poll = || {
            // Everything was read before this looks at the lines for the last time.
            let over = self.has_ended() && self.stderr.reader.as_ref().is_none_or(JoinHandle::is_finished);
            let found = self.said().iter().find_map(|line| find(line));
            (over || found.is_some()).then_some(found)
        };
        match eventually(&format!("the {} says {what}", self.name), poll) {
            Ok(Some(found)) => Ok(found),
            Ok(None) => bail!("the {} has ended: {}", self.name, self.said().join(" / ")),
            Err(error) => Err(error.context(self.said().join(" / "))),
        }
    }

    /// The address after `label` in the line that reports its ports.
    pub fn address(&self, label: &str) -> anyhow::Result<String> {
        self.hears(label, |line| {
            let rest = line.strip_prefix("lockstep: ")?.split_once(&format!("{label} "))?.1;
            Some(rest.split([',', ' ']).next()?.to_owned())
        })
    }

    /// The process's process ID.
    pub fn pid(&self) -> Pid {
        Pid::from_raw(self.child.id() as i32)
    }

    /// Sends a signal. Does nothing if the process was already waited for.
    pub fn signal(&self, signal: Signal) {
        if self.ended.is_none() {
            kill(self.pid(), signal).expect("a child that was not waited for can be signalled");
        }
    }

    /// Kills the process and waits for its end.
    pub fn kill(&mut self) {
        self.signal(Signal::SIGKILL);
        if self.ended.is_none() {
            self.ended = self.child.wait().ok();
        }
        self.read_all();
    }

    fn read_all(&mut self) {
        self.stdout.finish();
        self.stderr.finish();
    }

    /// Whether the process was seen to end: by [`Process::kill`], [`Process::ends`] or [`Process::ended`].
    pub fn is_over(&self) -> bool {
        self.ended.is_some()
    }

    /// Whether the process has ended. It may not have been waited for.
    pub fn has_ended(&self) -> bool {
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        self.ended.is_some() || waitid(Id::Pid(self.pid()), flags).is_ok_and(|status| status != WaitStatus::StillAlive)
    }

    /// Why it has failed, if it has ended with an error or a crash: its last message. SIGKILL is no failure.
    pub fn failure(&self) -> Option<String> {
        let flags = WaitPidFlag::WEXITED | WaitPidFlag::WNOHANG | WaitPidFlag::WNOWAIT;
        let is_read = self.stderr.reader.as_ref().is_none_or(JoinHandle::is_finished);
        let why = match waitid(Id::Pid(self.pid()), flags).ok().filter(|_| is_read)? {
            WaitStatus::Exited(_, status @ 1..) => {
                let last = self.said().pop().unwrap_or_else(|| format!("exit status {status}"));
                last.trim_start_matches("lockstep: ").to_owned()
            }
            WaitStatus::Signaled(_, signal, _) if signal != Signal::SIGKILL => signal.to_string(),
            _ => return None,
        };
        Some(format!("the {} has failed: {why}", self.name))
    }

    /// The exit status, if it has ended.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        if self.ended.is_none() {
            self.ended = self.child.try_wait().expect("a child can be asked");
        }
        self.ended
    }

    /// Waits until it has ended by itself.
    pub fn ends(&mut self) -> anyhow::Result<ExitStatus> {
        let what = format!("the {} ends", self.name);
        let status = eventually(&what, || self.ended()).with_context(|| self.said().join(" / "))?;
        self.read_all();
        Ok(status)
    }

    /// Waits until the process has ended by itself. Returns its status and output.
    pub fn output(mut self) -> anyhow::Result<Output> {
        let status = self.ends()?;
        Ok(Output { status, stdout: self.stdout.bytes(), stderr: self.stderr.bytes() })
    }

    /// Waits until the process has ended by itself. Returns its standard output, and fails if its status is not 0.
    pub fn succeeds(self) -> anyhow::Result<String> {
        let name = self.name.clone();
        let output = self.output()?;
        let (told, said) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
        ensure!(output.status.success(), "{name}: {}\n{told}{said}", output.status);
        Ok(told.into_owned())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            let said = self.said();
            tell(&format!("---- the {} said (the end of it):", self.name));
            said[said.len().saturating_sub(200)..].iter().for_each(|line| tell(line));
        }
    }
}

/// Prints a line for whoever looks for the cause of a panic.
#[allow(clippy::print_stderr, reason = "only this macro's output is kept with that of the failed test")]
fn tell(line: &str) {
    eprintln!("{line}");
}
