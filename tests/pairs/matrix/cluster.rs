//! The processes of the seven machines: three arbiters, and an agent on each host with its VM processes. A client on
//! the switch follows the cluster's records and every change of the VM's register.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use lockstep_cluster::state::{Condition, View};
use lockstep_hypervisor::status::{Role, Status};
use lockstep_testbed::agents::Agents;
use lockstep_testbed::ensemble::four_letters;
use lockstep_testbed::process::{Process, program};
use lockstep_testbed::site::{CLIENT, Cable, GUEST, MAC, Machine, NAMES, Site, arbiter_address, channel_address};
use nix::sys::signal::Signal;
use nix::unistd::Pid;
use support::console::status;
use support::linux::redis_image;
use support::{eventually, within};
use tempfile::TempDir;

use super::fault::{Injection, Parts};
use super::{ARBITERS, HOSTS};

pub const VM: &str = "vm";

/// The winner of each generation, in the order in which the register showed them.
type Winners = Arc<Mutex<Vec<(u64, usize)>>>;

pub struct Cluster {
    arbiters: Vec<Process>,
    pub agents: Agents,
    winners: Winners,
    has_storage: bool,
    /// A directory for each machine, with its own copy of the program.
    directory: TempDir,
    /// The machines and links. It is dropped last, because it ends all remaining processes.
    pub site: Site,
}

fn index_of(name: &str) -> Option<usize> {
    NAMES.iter().position(|known| *known == name)
}

/// The arbiters' URI for hosts and agents.
fn uri() -> String {
    let addresses: Vec<String> = (0..ARBITERS).map(arbiter_address).collect();
    format!("zk://{}", addresses.join(","))
}

/// The command that boots the VM from a root image on the hosts a and b. `rest` ends with the guest's program.
pub fn protect(root: &str, timeout_ms: u64, rest: &str) -> String {
    format!(
        "protect {VM} --root {root} --memory 512 --net mac={MAC},ip={GUEST}/24,gw={CLIENT} --timeout {timeout_ms} \
         --primary a --backup b {rest}"
    )
}

/// All machines that run lockstep.
pub fn machines() -> impl Iterator<Item = Machine> {
    (0..HOSTS).map(Machine::Host).chain((0..ARBITERS).map(Machine::Arbiter))
}

/// A machine's file or directory of this name.
fn path_on(directory: &Path, machine: Machine, name: &str) -> PathBuf {
    let machine = match machine {
        Machine::Host(host) => NAMES[host].to_owned(),
        Machine::Arbiter(arbiter) => (arbiter + 1).to_string(),
        Machine::Client => "client".into(),
    };
    directory.join(machine).join(name)
}

/// Replaces the file `installed` by a program, as a package does.
pub fn install(program: &Path, installed: &Path) {
    let new = installed.with_extension("new");
    std::fs::create_dir_all(installed.parent().expect("a machine's directory")).expect("a directory");
    std::fs::hard_link(program, &new).or_else(|_| std::fs::copy(program, &new).map(drop)).expect("a copy");
    std::fs::rename(new, installed).expect("a new name");
}

impl Cluster {
    /// Starts everything, and a protected VM that answers its clients.
    #[track_caller]
    pub fn start(timeout_ms: u64) -> Cluster {
        let cluster = Cluster::without_vm(&program(), false);
        cluster.does(&protect(&redis_image(), timeout_ms, "-- redis-server --protected-mode no"));
        cluster
    }

    /// Installs a program on all machines, and starts the arbiters and agents. With `has_storage`, each agent also runs
    /// a storage node.
    #[track_caller]
    pub fn without_vm(program: &Path, has_storage: bool) -> Cluster {
        let site = Site::new(HOSTS, ARBITERS).unwrap();
        let client = site.client();
        // Limit the client's time between TCP retransmissions, so that it does not add to the measured pause. Kernels
        // before 6.15 do not have this setting, so the longest cases take longer there.
        let limit = "/proc/sys/net/ipv4/tcp_rto_max_ms";
        within(Some(&client), || {
            if std::fs::exists(limit).is_ok_and(|there| there) {
                std::fs::write(limit, "1000").expect("root may set it");
                // With the usual number of retries, the client would now give a connection up after 15 s.
                std::fs::write("/proc/sys/net/ipv4/tcp_retries2", "255").expect("root may set it");
            }
        });
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
        let path = |machine, name| path_on(directory.path(), machine, name);
        machines().for_each(|machine| install(program, &path(machine, "lockstep")));
        let peers: Vec<String> =
            (0..ARBITERS).map(|arbiter| format!("{}={}:7710", arbiter + 1, arbiter_address(arbiter))).collect();
        let start = |arbiter: usize| {
            let (name, machine) = (format!("arbiter {}", arbiter + 1), Machine::Arbiter(arbiter));
            let (id, data) = ((arbiter + 1).to_string(), path(machine, "data").display().to_string());
            let words = ["arbiter", "--id", &id, "--peers", &peers.join(","), "--data", &data];
            // Storage nodes keep the processors and the disk busy, and needless elections would make commands fail.
            let patient = ["--heartbeat", "100", "--election-timeout", "500"].into_iter().filter(|_| has_storage);
            let words = words.into_iter().chain(patient);
            Process::daemon(&path(machine, "lockstep"), &name, Some(&site.namespace(machine)), words).unwrap()
        };
        let arbiters = (0..ARBITERS).map(start).collect();
        let mut agents = Agents::follow(&uri(), Some(site.switch())).unwrap();
        let winners = Winners::default();
        watch_the_register(&agents, &winners);
        for (host, name) in NAMES.iter().enumerate() {
            let (address, machine) = (channel_address(host), Machine::Host(host));
            let mut options = format!("--address {address} --bridge bridge --uplink guests --capacity 1024");
            if has_storage {
                options += &format!(" --store {}", path(machine, "data").display());
            }
            agents.boot_at(&path(machine, "lockstep"), name, Some(&site.host(host)), &options).unwrap();
        }
        let mut cluster = Cluster { arbiters, agents, winners, has_storage, directory, site };
        eventually("all hosts are listed", || {
            // A daemon that cannot start has ended by now, and its host would never be listed.
            cluster.nothing_is_wrong();
            (cluster.view()?.hosts.len() == HOSTS).then_some(())
        });
        cluster
    }

    /// A machine's file or directory of this name.
    pub fn path(&self, machine: Machine, name: &str) -> PathBuf {
        path_on(self.directory.path(), machine, name)
    }

    /// The agent or the arbiter of a machine.
    pub fn daemon(&mut self, machine: Machine) -> &mut Process {
        match machine {
            Machine::Host(host) => self.agents.agent(NAMES[host]),
            Machine::Arbiter(arbiter) => &mut self.arbiters[arbiter],
            Machine::Client => unreachable!("the client has no daemon"),
        }
    }

    /// The processes of a host that were started as one of these subcommands.
    pub fn processes(&self, host: usize, subcommands: &[&str]) -> Vec<Pid> {
        let is_wanted = |pid: &Pid| {
            let command = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            command.split('\0').nth(1).is_some_and(|subcommand| subcommands.contains(&subcommand))
        };
        self.site.host(host).processes().into_iter().filter(is_wanted).collect()
    }

    /// What `lockstep versions` lists: the kind and the version of each process.
    #[track_caller]
    pub fn versions(&self) -> Vec<(String, String)> {
        let parse = |line: &str| {
            let process: serde_json::Value = serde_json::from_str(line).expect("JSON");
            let text = |field: &str| process[field].as_str().unwrap_or_default().to_owned();
            (text("kind"), text("version"))
        };
        self.agents.does("versions --json").unwrap().lines().map(parse).collect()
    }

    /// Runs a `lockstep` command on the switch, which must succeed.
    #[track_caller]
    pub fn does(&self, words: &str) {
        self.agents.does(words).unwrap();
    }

    /// The current records. `None`: the arbiters do not answer.
    pub fn view(&self) -> Option<Arc<View>> {
        self.agents.view()
    }

    /// The winner of each generation, in order.
    pub fn winners(&self) -> Vec<(u64, usize)> {
        self.winners.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The log of the VM's processes on a host.
    fn log(&self, host: usize) -> PathBuf {
        self.agents.data(NAMES[host]).join(format!("{VM}.log"))
    }

    /// The logs of all processes that a host's agent has started.
    pub fn logs(&self, host: usize) -> Vec<PathBuf> {
        let files = self.agents.data(NAMES[host]).read_dir().into_iter().flatten().flatten();
        files.map(|file| file.path()).filter(|path| path.extension().is_some_and(|kind| kind == "log")).collect()
    }

    /// The status of the newest VM process on a host. `None`: none answers.
    pub fn status(&self, host: usize) -> Option<Status> {
        let said = std::fs::read_to_string(self.log(host)).ok()?;
        let line = said.lines().rev().find(|line| line.starts_with("lockstep: ") && line.contains(", console "))?;
        let console = line.rsplit_once(", console ")?.1;
        status(console, Some(&self.site.host(host)))
    }

    /// The live host among those that are not stopped, and its status. A host that has lost may not know it yet and
    /// reports an older generation. Two hosts never report the same one.
    #[track_caller]
    pub fn live(&self, asleep: impl Fn(usize) -> bool) -> Option<(usize, Status)> {
        let all = (0..HOSTS).filter(|host| !asleep(*host)).filter_map(|host| Some((host, self.status(host)?)));
        let mut live: Vec<(usize, Status)> =
            all.filter(|(_, status)| matches!(status.role, Role::Primary | Role::Unprotected)).collect();
        live.sort_by_key(|(_, status)| std::cmp::Reverse(status.generation));
        let both = live.windows(2).any(|pair| pair[0].1.generation == pair[1].1.generation);
        assert!(!both, "two run it in one generation: {live:?}");
        live.into_iter().next()
    }

    /// An arbiter's role, `leader` or `follower`. `None`: it does not accept requests.
    fn seat(&self, arbiter: usize) -> Option<String> {
        let told =
            within(Some(&self.site.switch()), || four_letters(&format!("{}:2181", arbiter_address(arbiter)), "mntr"))?;
        let line = told.lines().find(|line| line.starts_with("zk_server_state"))?;
        line.split_whitespace().nth(1).map(str::to_owned)
    }

    /// The index of the leading arbiter.
    pub fn leader(&self) -> Option<usize> {
        (0..ARBITERS).find(|arbiter| self.seat(*arbiter).as_deref() == Some("leader"))
    }

    /// The current roles if the cluster is complete: all arbiters accept requests, all agents are in the records, and
    /// the VM has two hosts, is protected, and is not about to be moved. Otherwise an error that says what is missing.
    pub fn whole(&self) -> Result<Parts, String> {
        let view = self.view().ok_or("the arbiters do not answer")?;
        for (name, host) in &view.hosts {
            if host.record.as_ref().is_none_or(|record| record.uplink != Some(true)) {
                return Err(format!("the agent of {name} is not listed, or its cable is dead"));
            }
        }
        let vm = view.vms.get(VM).ok_or("there is no VM")?;
        let placement = &vm.placement.as_ref().ok_or("the VM is not placed")?.is;
        let runner = vm.runner().ok_or_else(|| format!("no host runs it: {:?}", vm.replicas))?;
        let (primary, backup) = (index_of(&runner.host), runner.peer.as_deref().and_then(index_of));
        let (Some(primary), Some(backup)) = (primary, backup) else { return Err(format!("no standby: {runner:?}")) };
        let placed = (placement.primary.as_deref(), placement.standby.as_deref(), placement.protected);
        if placed != (Some(NAMES[primary]), Some(NAMES[backup]), true) || placement.leaving.is_some() {
            return Err(format!("placed otherwise: {placement:?}"));
        }
        if vm.condition() != Condition::Protected || vm.replicas.len() != 2 || view.hosts.len() != HOSTS {
            return Err(format!("{:?}, {:?}", vm.condition(), vm.replicas));
        }
        let spare = 3 - primary - backup;
        for (host, name) in NAMES.iter().enumerate() {
            // The back end `process` has more of them for each replica.
            let is_for_guest = |pid: &Pid| {
                let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
                name.starts_with("lockstep-")
            };
            let there = self.site.host(host).processes().iter().filter(|pid| !is_for_guest(pid)).count();
            let wanted = 1 + usize::from(host != spare) + usize::from(self.has_storage);
            if there != wanted {
                return Err(format!("{there} processes on {name}, not {wanted}"));
            }
        }
        let seats: Vec<Option<String>> = (0..ARBITERS).map(|arbiter| self.seat(arbiter)).collect();
        let leader = seats.iter().position(|seat| seat.as_deref() == Some("leader"));
        match leader {
            Some(leader) if seats.iter().all(Option::is_some) => Ok(Parts { hosts: [primary, backup, spare], leader }),
            _ => Err(format!("the arbiters: {seats:?}")),
        }
    }

    /// Causes a failure.
    #[track_caller]
    pub fn inject(&mut self, injection: Injection) {
        match injection {
            Injection::Cut(cable) => self.site.cut(cable).unwrap(),
            Injection::Freeze(machine) => self.site.namespace(machine).signal(Signal::SIGSTOP),
            Injection::Kill(machine) => {
                // Repeat until no process is left, because a process may have just started another one.
                while !self.site.namespace(machine).processes().is_empty() {
                    self.site.namespace(machine).signal(Signal::SIGKILL);
                }
                self.daemon(machine).kill();
            }
        }
    }

    /// Repairs a failure.
    #[track_caller]
    pub fn repair(&mut self, injection: Injection) {
        match injection {
            Injection::Cut(cable) => self.site.mend(cable).unwrap(),
            Injection::Freeze(machine) => self.site.namespace(machine).signal(Signal::SIGCONT),
            // Two faults that overlap may have killed it, and the other one is repaired already.
            Injection::Kill(machine) if !self.daemon(machine).is_over() => {}
            Injection::Kill(machine) => self.daemon(machine).restart().unwrap(),
        }
    }

    /// Checks that no process has panicked or diverged, and that all daemons run.
    #[track_caller]
    pub fn nothing_is_wrong(&mut self) {
        for process in self.agents.all().chain(&mut self.arbiters) {
            assert!(process.ended().is_none(), "a daemon has ended: {:?}", process.said());
            let said = process.said();
            assert!(!said.iter().any(|line| line.contains("panicked")), "{said:?}");
        }
        for log in (0..HOSTS).flat_map(|host| self.logs(host)) {
            let said = std::fs::read_to_string(&log).unwrap_or_default();
            let wrong: Vec<&str> =
                said.lines().filter(|line| line.contains("panicked") || line.contains("diverge")).collect();
            assert!(wrong.is_empty(), "{}: {wrong:?}", log.display());
        }
    }

    /// Copies the output of all processes to a directory that stays.
    fn keep_logs(&mut self) -> std::io::Result<PathBuf> {
        let kept = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?.keep();
        for machine in machines() {
            let daemon = path_on(&kept, machine, "daemon.log");
            std::fs::create_dir(daemon.parent().expect("a machine's directory"))?;
            std::fs::write(&daemon, self.daemon(machine).said().join("\n"))?;
            let Machine::Host(host) = machine else { continue };
            for log in self.logs(host) {
                std::fs::copy(&log, daemon.with_file_name(log.file_name().expect("a file")))?;
            }
        }
        Ok(kept)
    }

    /// Prints the latest output of each host and its VM processes.
    fn tell(&self) {
        for (host, name) in NAMES.iter().enumerate() {
            let log = self.log(host);
            let said = std::fs::read_to_string(&log).unwrap_or_default();
            let lines: Vec<&str> = said.lines().collect();
            eprintln!("---- the sides on {name} said (the end of it):");
            lines[lines.len().saturating_sub(60)..].iter().for_each(|line| eprintln!("{line}"));
            eprintln!("---- and now: {:?}", self.status(host));
        }
        eprintln!("---- known: {:#?}", self.view().map(|view| view.vms.clone()));
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            // Continue all hosts first: commands that query a stopped host would hang.
            (0..HOSTS).for_each(|host| self.site.host(host).signal(Signal::SIGCONT));
            self.tell();
            match self.keep_logs() {
                Ok(kept) => eprintln!("the logs of all processes are kept in {}", kept.display()),
                Err(error) => eprintln!("the logs cannot be kept: {error}"),
            }
        }
        for cable in (0..ARBITERS).map(Cable::Arbiter) {
            self.site.mend(cable).unwrap();
        }
    }
}

/// Records each claim in the register, in its own thread.
fn watch_the_register(agents: &Agents, winners: &Winners) {
    let (mut told, winners) = (agents.views(), winners.clone());
    std::thread::spawn(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime.block_on(async {
            while told.changed().await.is_ok() {
                let now = told.borrow_and_update().clone();
                let Ok(seen) = now else { continue };
                let Some(claim) = seen.view.vms.get(VM).and_then(|vm| vm.register.clone()) else { continue };
                let Some(host) = index_of(&claim.host_name) else { continue };
                let mut winners = winners.lock().unwrap_or_else(PoisonError::into_inner);
                if winners.last().is_none_or(|(generation, _)| *generation < claim.generation) {
                    winners.push((claim.generation, host));
                }
            }
        });
    });
}
