//! Runs hosts with agents, and follows the records of their cluster. The hosts are on loopback, each with a data
//! directory of its own, or in network namespaces.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use lockstep_agent::process_table::processes_of;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::watcher::{Following, ViewResult};
use lockstep_cluster::state::{Condition, View, Vm};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use tokio::sync::watch;

use super::ensemble::{Arbiters, Kind};
use super::eventually;
use super::process::{Process, lockstep_at, program};
use super::site::Namespace;

/// Hosts with agents. All their processes are killed when this is dropped.
pub struct Agents {
    agents: BTreeMap<&'static str, Process>,
    uri: String,
    following: Following,
    /// Where its commands run.
    namespace: Option<Namespace>,
    directory: TempDir,
    // Dropped after the agents are killed.
    _ensemble: Option<Arbiters>,
}

impl Agents {
    /// Follows the records at this arbiter from a network namespace, if any. There are no agents yet.
    pub fn follow(uri: &str, namespace: Option<Namespace>) -> anyhow::Result<Self> {
        let ArbiterUri::ZooKeeper(parsed) = uri.parse()? else { bail!("{uri} is no ensemble") };
        let start = || anyhow::Ok(Following::start(Sessions::open(&parsed)?));
        let following = match &namespace {
            Some(namespace) => namespace.within(start)??,
            None => start()?,
        };
        let (agents, directory) = (BTreeMap::new(), tempfile::tempdir()?);
        Ok(Agents { agents, uri: uri.into(), following, namespace, directory, _ensemble: None })
    }

    /// Starts `arbiters` arbiters and a host for each of `names` on loopback, and waits until all hosts are in the
    /// records. Each host has `capacity_mib` of memory for guests.
    pub fn start(arbiters: usize, names: &[&'static str], capacity_mib: u64) -> anyhow::Result<Self> {
        let ensemble = Arbiters::start(Kind::Lockstep, arbiters)?;
        let mut all = Self::follow(&ensemble.uri(""), None)?;
        all._ensemble = Some(ensemble);
        for name in names {
            all.boot(name, None, &format!("--capacity {capacity_mib}"))?;
        }
        for name in names {
            all.sees(&format!("{name} is listed"), |view| all.is_listed(view, name).then_some(()))?;
        }
        Ok(all)
    }

    /// Starts the agent of a new host with these further options. [`Process::restart`] starts it again.
    pub fn boot(&mut self, host: &'static str, namespace: Option<&Namespace>, options: &str) -> anyhow::Result<()> {
        self.boot_at(&program(), host, namespace, options)
    }

    /// Like `boot`, with another copy or release of the program.
    pub fn boot_at(
        &mut self,
        program: &Path,
        host: &'static str,
        namespace: Option<&Namespace>,
        options: &str,
    ) -> anyhow::Result<()> {
        let data = self.data(host).display().to_string();
        let words = ["agent", "--arbiter", &self.uri, "--host", host, "--data", &data];
        let words = words.into_iter().chain(options.split_whitespace());
        let agent = Process::daemon(program, &format!("agent of {host}"), namespace, words)?;
        self.agents.insert(host, agent);
        Ok(())
    }

    /// The arbiter's URI.
    pub fn arbiter(&self) -> &str {
        &self.uri
    }

    /// The data directory of a host's agent. It also has the logs of the host's replicas.
    pub fn data(&self, host: &str) -> PathBuf {
        self.directory.path().join(host)
    }

    /// The agent of a host.
    pub fn agent(&mut self, host: &str) -> &mut Process {
        self.agents.get_mut(host).expect("a host that was booted")
    }

    /// All agents.
    pub fn all(&mut self) -> impl Iterator<Item = &mut Process> {
        self.agents.values_mut()
    }

    /// Whether the current agent of a host is in the records.
    pub fn is_listed(&self, view: &View, host: &str) -> bool {
        let record = view.hosts.get(host).and_then(|known| known.record.as_ref());
        record.is_some_and(|record| record.process.pid as i32 == self.agents[host].pid().as_raw())
    }

    /// The replicas on a host.
    pub fn replicas(&self, host: &str) -> Vec<Pid> {
        let all = processes_of(&self.data(host)).expect("/proc can be read");
        all.into_iter().map(|pid| Pid::from_raw(pid as i32)).collect()
    }

    /// Sends a signal to the replicas on a host.
    pub fn signal_replicas(&self, host: &str, signal: Signal) {
        for replica in self.replicas(host) {
            // The process may have just ended.
            let _ = kill(replica, signal);
        }
    }

    /// Sends a signal to all processes of a host.
    pub fn signal(&self, host: &str, signal: Signal) {
        self.agents[host].signal(signal);
        self.signal_replicas(host, signal);
    }

    /// Kills all processes of a host.
    pub fn kill(&mut self, host: &str) {
        self.signal(host, Signal::SIGKILL);
        self.agent(host).kill();
    }

    /// Runs a `lockstep` command for this cluster.
    pub fn lockstep(&self, words: &str) -> anyhow::Result<Output> {
        self.lockstep_at(&program(), words)
    }

    /// Like `lockstep`, with another copy or release of the program.
    pub fn lockstep_at(&self, program: &Path, words: &str) -> anyhow::Result<Output> {
        self.begin(program, words)?.output()
    }

    /// Only starts such a command.
    pub fn begin(&self, program: &Path, words: &str) -> anyhow::Result<Process> {
        let mut command = lockstep_at(program, words.split(' '));
        command.env("LOCKSTEP_ARBITER", &self.uri);
        Process::start(words, command, self.namespace.as_ref())
    }

    /// Runs a `lockstep` command that must succeed. Returns its output.
    pub fn does(&self, words: &str) -> anyhow::Result<String> {
        let output = self.lockstep(words)?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "lockstep {words}: {said}\n{}", self.logs());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The current records, and each change of them.
    pub fn views(&self) -> watch::Receiver<ViewResult> {
        self.following.views()
    }

    /// The current records. `None`: the arbiters do not answer.
    pub fn view(&self) -> Option<Arc<View>> {
        self.views().borrow().as_ref().ok().map(|seen| seen.view.clone())
    }

    /// Waits until `poll` returns a value for the records.
    pub fn sees<T>(&self, what: &str, poll: impl Fn(&View) -> Option<T>) -> anyhow::Result<T> {
        let found = eventually(what, || self.view().as_deref().and_then(&poll));
        found.with_context(|| format!("the registry says {:#?}\n{}", self.view(), self.logs()))
    }

    /// The hosts of a VM that is protected by exactly two: the primary and the standby.
    pub fn hosts_of(&self, vm: &Vm) -> Option<[&'static str; 2]> {
        let of = |host: &str| self.agents.keys().copied().find(|name| *name == host);
        let runner = vm.runner().filter(|_| vm.condition() == Condition::Protected && vm.replicas.len() == 2)?;
        Some([of(&runner.host)?, of(runner.peer.as_deref()?)?])
    }

    /// The end of the logs of all replicas.
    pub fn logs(&self) -> String {
        let mut said = String::new();
        for host in self.agents.keys() {
            let files = std::fs::read_dir(self.data(host)).into_iter().flatten().flatten();
            for file in files.filter(|file| file.path().extension().is_some_and(|kind| kind == "log")) {
                let text = std::fs::read_to_string(file.path()).unwrap_or_default();
                let text = &text[text.ceil_char_boundary(text.len().saturating_sub(3000))..];
                said += &format!("---- {} on {host}:\n{text}", file.file_name().display());
            }
        }
        said
    }
}

impl Drop for Agents {
    fn drop(&mut self) {
        // End the agents first, because they would start the replicas again.
        self.agents.values_mut().for_each(Process::kill);
        for host in self.agents.keys() {
            self.signal_replicas(host, Signal::SIGKILL);
        }
    }
}
