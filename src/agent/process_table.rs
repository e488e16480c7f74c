//! Manages the processes that an agent has started on its host. The processes continue when the agent ends: each has
//! its own session, and writes its log and its exit report to files. The agent's directory also holds the data to find
//! them again.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::io::ErrorKind::{NotFound, StorageFull};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lockstep_arbiter::names::{escape, unescape};
use lockstep_cluster::files::Directory;
use lockstep_cluster::local_system::process::Process;
use lockstep_cluster::local_system::reporter::NODE;
use lockstep_cluster::local_system::supervisor::{Child, Launch, Lifetime, Supervised};
pub use lockstep_cluster::local_system::supervisor::{MANAGED_VARIABLE, installed_program};
use lockstep_cluster::local_system::{shutdown, trials};
use lockstep_hypervisor::console::stored;
use lockstep_hypervisor::host::exit_report::{ExitReport, write_atomically};
use lockstep_machine::machine::backend::{self, Backend};
use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};
use tokio::process::Command;
use tokio::sync::mpsc;

use super::reconciler::{Here, Process as State, Started};
use super::{input, plug};

/// The file with the process of the host's [ingress](crate::ingress). Its output is in the same with `.log`.
const INGRESS: &str = "ports.ingress";
/// The file in which the ingress reports the ports that it cannot open.
const CLOSED_PORTS: &str = "ports.ingress.closed";

/// The shortest time between two starts of one of them.
const DAEMON_PAUSE: Duration = Duration::from_secs(3);

/// The mode of the processes' logs and records, which may have a guest's last lines.
const PRIVATE: u32 = 0o600;

/// Why a process cannot be started or recorded.
#[derive(Debug, thiserror::Error)]
pub enum ProcessTableError {
    /// The directory cannot be used.
    #[error("cannot use the directory {}", path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// Another agent uses the directory.
    #[error("another agent uses the directory {}: run one agent per host", .0.display())]
    Taken(PathBuf),
    /// A file cannot be written.
    #[error("cannot write {}", path.display())]
    Write {
        /// The file.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// The program cannot be started.
    #[error("cannot start {}", path.display())]
    Start {
        /// The program.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
}

/// The record of a process. It is stored in a file.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct Entry {
    vm: String,
    number: u64,
    boot: Option<u64>,
    /// The logging channel of its primary; empty for a process that is no standby.
    primary: String,
    process: Process,
    /// The TAP device that was created for it.
    tap: Option<String>,
    /// How it ended, once that is known.
    end: Option<ExitReport>,
    /// Whether the process got the back end `process` because KVM had failed the trial of replay.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    falls_back: bool,
}

/// A process that is to be started.
pub struct Order {
    /// The VM.
    pub vm: String,
    /// The number of the placement that it is for.
    pub number: u64,
    /// The placement's `boot` value.
    pub boot: Option<u64>,
    /// The logging channel of its primary; empty for a process that is no standby.
    pub primary: String,
    /// The TAP device that was created for it.
    pub tap: Option<String>,
    /// The program's arguments.
    pub arguments: Vec<String>,
    /// The arbiter's URI with its password. It is passed through the environment, where other users cannot see it.
    pub arbiter: String,
    /// The ID of the user that its arguments name, if they do.
    pub user: Option<u32>,
}

/// The processes that the agent has started.
pub struct ProcessTable {
    directory: PathBuf,
    entries: BTreeMap<String, Entry>,
    /// The processes of `entries` that this agent has started itself, and whose end it has not seen yet.
    children: BTreeMap<String, Child>,
    /// The ids of the VMs that were [identified](Self::identify).
    ids: BTreeMap<String, u32>,
    /// The processes that belong to no VM, by their files.
    daemons: BTreeMap<&'static str, Supervised>,
    ended: mpsc::UnboundedSender<String>,
    /// While this file is locked, no other agent can use the directory.
    _lock: File,
}

/// The running processes that were started by an agent with this directory, even if its files do not list them. They
/// are found by the `TMPDIR` in their environment, which is visible only for the caller's own user.
pub fn processes_of(directory: &Path) -> io::Result<Vec<u32>> {
    let Ok(directory) = directory.canonicalize() else { return Ok(Vec::new()) };
    let wanted = [b"TMPDIR=", directory.as_os_str().as_encoded_bytes(), b"/"].concat();
    // In another mount namespace, the same path may be another agent's directory.
    let inode = |path: &Path| std::fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
    let own = inode(&directory);
    let has_another = |pid| {
        let theirs = Path::new(&format!("/proc/{pid}/root")).join(directory.strip_prefix("/").unwrap_or(&directory));
        inode(&theirs).is_some_and(|theirs| Some(theirs) != own)
    };
    let mut found = Vec::new();
    for entry in std::fs::read_dir("/proc")? {
        let Some(pid) = entry?.file_name().to_str().and_then(|name| name.parse().ok()) else { continue };
        // The process has ended, or belongs to another user. (A zombie's environment is empty.)
        let Ok(environment) = std::fs::read(format!("/proc/{pid}/environ")) else { continue };
        if environment.split(|byte| *byte == 0).any(|variable| variable.starts_with(&wanted)) && !has_another(pid) {
            found.push(pid);
        }
    }
    Ok(found)
}

/// One of the [processes of an agent](processes_of) that runs this command of `lockstep`.
pub(crate) fn running_command(directory: &Path, command: &str) -> Option<Process> {
    let runs_it = |pid: &u32| {
        let words = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        words.split(|byte| *byte == 0).nth(1) == Some(command.as_bytes())
    };
    processes_of(directory).ok()?.into_iter().find(runs_it).map(Process::of)
}

/// Describes the end of a process that has left no exit report.
async fn silent_end(child: Option<Child>, log: &Path) -> String {
    let status = match child {
        Some(child) => child.status().await,
        None => None,
    };
    match status.filter(|status| status.signal() != Some(Signal::SIGKILL as i32)) {
        Some(status) => format!("the process has ended ({status}); see {}", log.display()),
        None => "the process was killed".into(),
    }
}

pub(super) fn unless_missing(error: io::Error) -> io::Result<()> {
    if error.kind() == NotFound { Ok(()) } else { Err(error) }
}

impl ProcessTable {
    /// Opens the table in a directory, and creates the directory if necessary. `ended` receives the VM's name when a
    /// process that was started here ends.
    pub fn open(directory: &Path, ended: mpsc::UnboundedSender<String>) -> Result<Self, ProcessTableError> {
        let failed = |source| ProcessTableError::Directory { path: directory.into(), source };
        std::fs::create_dir_all(directory).map_err(failed)?;
        // The path must be absolute: the processes have another working directory.
        let directory = directory.canonicalize().map_err(failed)?;
        let lock =
            OpenOptions::new().create(true).write(true).truncate(false).open(directory.join("lock")).map_err(failed)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(std::fs::TryLockError::WouldBlock) => return Err(ProcessTableError::Taken(directory)),
            Err(std::fs::TryLockError::Error(source)) => return Err(failed(source)),
        }
        // A full disk must not keep the agent down.
        let _ = File::options().create(true).append(true).open(shutdown::lock_path(&directory));
        let inherited = |file, command| {
            let record = std::fs::read(directory.join(file)).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
            // The last agent may have been killed between the start of a daemon and its record.
            record.filter(Process::runs_here).or_else(|| running_command(&directory, command))
        };
        let supervised = |(file, command)| (file, Supervised::new(DAEMON_PAUSE, inherited(file, command)));
        let daemons = [(NODE, "store"), (INGRESS, "forward")].map(supervised).into();
        let mut table = ProcessTable {
            directory: directory.clone(),
            entries: BTreeMap::new(),
            children: BTreeMap::new(),
            ids: BTreeMap::new(),
            daemons,
            ended,
            _lock: lock,
        };
        for file in std::fs::read_dir(&directory).map_err(failed)? {
            let path = file.map_err(failed)?.path();
            if path.extension().is_some_and(|kind| kind == "log" || kind == "side") && path.is_file() {
                // Earlier releases have made them readable for all. A disk that fails must not keep the agent down.
                let _ = std::fs::set_permissions(&path, Permissions::from_mode(PRIVATE));
            }
            let Some(vm) = path.file_name().and_then(|name| name.to_str()?.strip_suffix(".side")) else { continue };
            // Skip unreadable files. If such a process still runs, its record in the ensemble shows it.
            let entry = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice::<Entry>(&bytes).ok());
            if let Some(entry) = entry.filter(|entry| entry.vm == unescape(vm)) {
                table.entries.insert(entry.vm.clone(), entry);
            }
        }
        Ok(table)
    }

    fn file(&self, vm: &str, what: &str) -> PathBuf {
        self.directory.join(format!("{}.{what}", escape(vm)))
    }

    fn own_directory(&self, vm: &str) -> PathBuf {
        lockstep_cluster::files::own_directory(&self.directory, vm)
    }

    /// The file for a process's exit report.
    pub fn outcome(&self, vm: &str) -> PathBuf {
        self.own_directory(vm).join("outcome")
    }

    /// The file for the output of a VM's processes.
    pub fn log(&self, vm: &str) -> PathBuf {
        self.file(vm, "log")
    }

    fn keep(&self, entry: &Entry) -> Result<(), ProcessTableError> {
        let path = self.file(&entry.vm, "side");
        let bytes = serde_json::to_vec(entry).expect("strings and numbers can be written");
        write_atomically(&path, &bytes).map_err(|source| ProcessTableError::Write { path, source })
    }

    /// Notes that a name belongs to the VM with this [id](lockstep_spec::VmSpec::id). Deletes what an earlier VM of that
    /// name has left here.
    pub(super) fn identify(&mut self, vm: &str, id: u32) -> io::Result<()> {
        if self.ids.insert(vm.into(), id) == Some(id) {
            return Ok(());
        }
        let (path, id) = (self.file(vm, "id"), id.to_string());
        match std::fs::read_to_string(&path) {
            Ok(known) if known == id => return Ok(()),
            Ok(_) => {}
            Err(error) => unless_missing(error)?,
        }
        if self.entries.get(vm).is_none_or(|entry| entry.end.is_some()) {
            self.entries.remove(vm);
            std::fs::remove_file(self.file(vm, "side")).or_else(unless_missing)?;
            std::fs::remove_dir_all(self.own_directory(vm)).or_else(unless_missing)?;
        }
        write_atomically(&path, id.as_bytes())
    }

    /// Forgets a VM whose files were deleted, unless a new one has its name.
    pub(super) fn forget(&mut self, vm: &str) {
        if self.entries.get(vm).is_none_or(|entry| entry.end.is_some()) {
            self.entries.remove(vm);
            self.ids.remove(vm);
        }
    }

    /// Checks which processes run. Returns the VMs whose processes have ended since the last call.
    pub async fn poll(&mut self) -> Vec<String> {
        let mut ended = Vec::new();
        let gone = |entry: &Entry| entry.end.is_none() && !entry.process.runs_here();
        let report: BTreeMap<String, Option<ExitReport>> = self
            .entries
            .values()
            .filter(|entry| gone(entry))
            .map(|entry| (entry.vm.clone(), ExitReport::read(&self.outcome(&entry.vm))))
            .collect();
        for (vm, report) in report {
            let child = self.children.remove(&vm);
            let report = match report {
                Some(report) => report,
                None => ExitReport::failure(silent_end(child, &self.log(&vm)).await),
            };
            let Some(entry) = self.entries.get_mut(&vm) else { continue };
            entry.end = Some(report);
            if let Some(tap) = entry.tap.take() {
                plug::unplug(&tap).await;
            }
            ended.push(vm);
        }
        for vm in &ended {
            if let Err(error) = self.keep(&self.entries[vm]) {
                tracing::warn!(error = &error as &dyn std::error::Error, "the agent's account");
            }
        }
        ended
    }

    /// The state of each process.
    pub fn here(&self) -> Here {
        let started = |entry: &Entry| {
            let state = entry.end.as_ref().map_or(State::Runs, State::after);
            let Entry { number, boot, primary, .. } = entry.clone();
            Started { number, boot, primary, pid: entry.process.pid, state }
        };
        self.entries.iter().map(|(vm, entry)| (vm.clone(), started(entry))).collect()
    }

    /// The VMs that have a running process.
    pub fn running(&self) -> Vec<String> {
        self.entries.values().filter(|entry| entry.end.is_none()).map(|entry| entry.vm.clone()).collect()
    }

    /// The running processes of replicas.
    pub(super) fn replicas(&self) -> Vec<Process> {
        self.entries.values().filter(|entry| entry.end.is_none()).map(|entry| entry.process.clone()).collect()
    }

    /// Starts a process.
    pub fn start(&mut self, order: Order) -> Result<u32, ProcessTableError> {
        self.start_with(order, None, false)
    }

    /// Starts a process, with an encoded launch as its standard input. Unless it `boots` a guest, a process gets the
    /// back end that the guest has had here, whatever the trial has said since: its replay may need that.
    pub(super) fn start_with(
        &mut self,
        order: Order,
        launch: Option<Vec<u8>>,
        boots: bool,
    ) -> Result<u32, ProcessTableError> {
        let Order { vm, number, boot, primary, tap, mut arguments, arbiter, user } = order;
        let input = launch.or_else(|| input::take_variables(&mut arguments));
        let own = self.own_directory(&vm);
        let made = DirBuilder::new().recursive(true).mode(0o700).create(&own);
        let given = made.and_then(|()| chown(&own, user, None));
        match given {
            // A standby needs no file, and this host may be the only one that is left for it.
            Err(error) if error.kind() == StorageFull && !primary.is_empty() => {
                note!("`{vm}`: its output and its end are not recorded here: {}: {error}", own.display());
            }
            given => given.map_err(|source| ProcessTableError::Directory { path: own.clone(), source })?,
        }
        // The exit report of the previous process would be taken for that of the new one.
        let path = self.outcome(&vm);
        std::fs::remove_file(&path)
            .or_else(unless_missing)
            .map_err(|source| ProcessTableError::Write { path, source })?;
        let falls_back = trials::falls_back().map(|now| self.fell_back(&vm, boot).filter(|_| !boots).unwrap_or(now));
        let backend = falls_back.map(|falls_back| if falls_back { Backend::Process } else { Backend::Kvm });
        let job = Job { name: vm.clone(), log: self.log(&vm), temporary: own, arguments, input, arbiter, backend };
        let child = job.start(&self.directory, &self.ended)?;
        let (pid, process) = (child.process.pid, child.process.clone());
        self.children.insert(vm.clone(), child);
        let falls_back = falls_back == Some(true);
        let entry = Entry { vm: vm.clone(), number, boot, primary, process, tap, end: None, falls_back };
        // If this fails, the process can still be found through its record in the ensemble.
        if let Err(error) = self.keep(&entry) {
            tracing::warn!(error = &error as &dyn std::error::Error, "the agent's account");
        }
        self.entries.insert(vm, entry);
        Ok(pid)
    }

    /// Whether the last process of this boot of a VM has fallen back. `None`: it has had none here.
    fn fell_back(&self, vm: &str, boot: Option<u64>) -> Option<bool> {
        self.entries.get(vm).filter(|entry| entry.boot == boot).map(|entry| entry.falls_back)
    }

    /// Starts the host's storage node with these arguments, unless it runs.
    pub(crate) fn keep_node(&mut self, arguments: Vec<String>, arbiter: String) -> Result<(), ProcessTableError> {
        self.keep_daemon(NODE, arguments, arbiter)
    }

    /// Starts the host's ingress, unless it runs.
    pub(super) fn keep_ingress(&mut self, arbiter: String) -> Result<(), ProcessTableError> {
        let report = self.ingress_report().display().to_string();
        self.keep_daemon(INGRESS, vec!["forward".into(), "--published".into(), "--report".into(), report], arbiter)
    }

    /// The file in which the ingress reports.
    pub(super) fn ingress_report(&self) -> PathBuf {
        self.directory.join(CLOSED_PORTS)
    }

    /// Why the ingress cannot open ports, by VM.
    pub(super) fn closed_ports(&self) -> BTreeMap<String, String> {
        let bytes = std::fs::read(self.ingress_report()).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn keep_daemon(&mut self, file: &str, arguments: Vec<String>, arbiter: String) -> Result<(), ProcessTableError> {
        // `processes_of` looks for the directory with a slash at its end.
        let (log, temporary) = (self.directory.join(format!("{file}.log")), self.directory.join(""));
        let job = Job { name: String::new(), log, temporary, arguments, input: None, arbiter, backend: None };
        let daemon = self.daemons.get_mut(file).expect("the table has both daemons");
        let Some(process) = daemon.keep(|| job.start(&self.directory, &self.ended))? else { return Ok(()) };
        let bytes = serde_json::to_vec(process).expect("strings and numbers can be written");
        let path = self.directory.join(file);
        write_atomically(&path, &bytes).map_err(|source| ProcessTableError::Write { path, source })
    }

    /// Records that a process could not be started.
    pub fn failed(&mut self, order: (String, u64, Option<u64>), text: String) {
        let (vm, number, boot) = order;
        let end = Some(ExitReport::failure(text));
        let falls_back = self.fell_back(&vm, boot).or(trials::falls_back()) == Some(true);
        let entry = Entry { vm: vm.clone(), number, boot, end, falls_back, ..Entry::default() };
        self.entries.insert(vm, entry);
    }
}

/// A process that outlives the agent.
struct Job {
    /// The VM that it belongs to, if any.
    name: String,
    log: PathBuf,
    temporary: PathBuf,
    arguments: Vec<String>,
    input: Option<Vec<u8>>,
    arbiter: String,
    /// `None`: that of the agent.
    backend: Option<Backend>,
}

impl Job {
    /// Starts it for the agent with this directory. `ended` gets its name after its end.
    fn start(self, directory: &Path, ended: &mpsc::UnboundedSender<String>) -> Result<Child, ProcessTableError> {
        let Job { name, log, temporary, arguments, input, arbiter, backend } = self;
        let output = OpenOptions::new().create(true).append(true).mode(PRIVATE).open(&log).or_else(|error| {
            note!("cannot write {}: {error}; the messages of that process are lost", log.display());
            OpenOptions::new().write(true).open("/dev/null")
        });
        let output = output.map_err(|source| ProcessTableError::Write { path: log, source })?;
        let stored_output = Directory::Logs(name.clone()).path(directory);
        let prepare = |command: &mut Command| {
            command.env("LOCKSTEP_ARBITER", &arbiter).env("TMPDIR", &temporary).env(MANAGED_VARIABLE, "1");
            command.envs(backend.map(|backend| (backend::VARIABLE, backend.name())));
            command.env(stored::DIRECTORY_VARIABLE, &stored_output);
            command.env(lockstep_image::integrity::ROOTS_VARIABLE, Directory::Images.path(directory));
            command.env(shutdown::LOCK_VARIABLE, shutdown::lock_path(directory));
            if lockstep_image::cache::directory().is_none() {
                // The agent's port finds the images that its processes use through the cache's index.
                command.env("XDG_CACHE_HOME", directory);
            }
            command.stdin(input::open(input.as_deref())?).stdout(output.try_clone()?).stderr(output.try_clone()?);
            Ok(())
        };
        let launch =
            Launch { arguments: &arguments, lifetime: Lifetime::OutlivesParent, is_realtime: false, prepare: &prepare };
        let ended = ended.clone();
        // The agent may have ended by then.
        let started = launch.start(move || _ = ended.send(name));
        started.map_err(|source| ProcessTableError::Start { path: installed_program(), source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The installed program is that of the tests here, and it refuses an unknown option as lockstep does.
    #[tokio::test]
    async fn a_process_that_fails_before_it_can_report_is_not_called_killed() {
        let (directory, (ends, mut ended)) = (tempfile::tempdir().unwrap(), mpsc::unbounded_channel());
        let mut table = ProcessTable::open(directory.path(), ends).unwrap();
        let (vm, arguments) = ("vm".into(), vec!["--no-such-option".into()]);
        let (primary, arbiter) = Default::default();
        table.start(Order { vm, number: 1, boot: None, primary, tap: None, arguments, arbiter, user: None }).unwrap();
        // Nothing reaps it while this thread is busy.
        let process = table.entries["vm"].process.clone();
        while process.runs_here() {
            std::thread::yield_now();
        }
        assert_eq!(process.zombie_status().and_then(|status| status.code()), Some(101));
        ended.recv().await.unwrap();
        assert_eq!(table.poll().await, ["vm"]);
        let text = format!("the process has ended (exit status: 101); see {}", table.log("vm").display());
        assert_eq!(table.entries["vm"].end, Some(ExitReport::failure(text)));
        assert!(std::fs::read_to_string(table.log("vm")).unwrap().contains("no-such-option"));
    }
}
