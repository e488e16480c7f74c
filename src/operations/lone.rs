//! Runs Compose projects on a machine that is in no cluster, as any user.
//!
//! The user gets a private cluster of one host: an arbiter, a storage node and an agent on a loopback address, where only
//! this user and root may give orders. The first command starts their [daemon](serve), which ends when no VM runs.

use std::fs::{self, File, TryLockError};
use std::io;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::supervisor::{Child, Launch, Lifetime, Supervised};
use lockstep_cluster::local_system::trials::Trials;
use lockstep_cluster::local_system::{shutdown, trials};
use lockstep_cluster::state::watcher::Following;
use lockstep_cluster::state::{View, reader};
use lockstep_docker::links::tables;
use lockstep_docker::links::tables::Report;
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::process::signalled;
use lockstep_store::catalogue::Known;
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};
use xxhash_rust::xxh3::xxh3_64;

use crate::orders::Managed;
use crate::volumes;

/// The ports of the arbiter's clients and peers, the storage node and the agent. They are not the usual ones, which a
/// service may publish.
const PORTS: [u16; 4] = [27_710, 27_711, 27_720, 27_730];
/// How long the daemon may take to start. After a reboot, the records of the old processes must expire.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The time between two polls of a command that waits for that, and between two of the daemon.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const DAEMON_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the daemon waits for the next command when no VM runs.
const LINGER: Duration = Duration::from_secs(3);
/// The shortest time between two starts of one of its processes.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// Keeps the daemon from ending.
pub struct InUse {
    _lock: File,
}

/// The directory with the data of the private cluster.
struct Host(PathBuf);

impl Host {
    fn open() -> anyhow::Result<Self> {
        let directory = volumes::data_directory("compose")?.join("host");
        create_private_directory(&directory).map(|()| Host(directory))
    }

    /// The address is made of the directory's path, so that users do not get in each other's way.
    fn address(&self, port: u16) -> io::Result<SocketAddrV4> {
        let file = self.0.join("address");
        let ip = fs::read_to_string(&file).ok().and_then(|text| text.parse().ok()).map_or_else(
            || {
                let [a, b, c, ..] = xxh3_64(self.0.as_os_str().as_bytes()).to_le_bytes();
                let ip = Ipv4Addr::new(127, a | 64, b, c % 254 + 1);
                // The arbiter's data have it, and the directory may move.
                fs::write(&file, ip.to_string()).map(|()| ip)
            },
            Ok,
        )?;
        Ok(SocketAddrV4::new(ip, port))
    }

    fn arbiter(&self) -> anyhow::Result<ArbiterUri> {
        Ok(format!("zk://{}", self.address(PORTS[0])?).parse()?)
    }

    fn shutdown_lock(&self) -> PathBuf {
        shutdown::lock_path(&self.0.join("agent"))
    }

    fn file(&self, name: &str) -> io::Result<File> {
        File::options().append(true).create(true).open(self.0.join(name))
    }

    /// Whether the arbiter's port is open. Fails if another user has it, whose arbiter could give the agent orders.
    fn arbiter_listens(&self) -> anyhow::Result<bool> {
        let address = self.address(PORTS[0])?;
        let local = format!("{:08X}:{:04X}", u32::from_le_bytes(address.ip().octets()), address.port());
        let sockets = fs::read_to_string("/proc/net/tcp").context("/proc/net/tcp")?;
        let owner = sockets.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, at, _, "0A", _, _, _, user, ..] if at == local => Some(user),
            _ => None,
        });
        let own = nix::unistd::geteuid().to_string();
        ensure!(owner.is_none_or(|owner| owner == own), "another user listens at {address}");
        Ok(owner.is_some())
    }

    /// Starts `lockstep` with these words, and with its messages in the daemon's log.
    fn start(&self, words: &[String], lifetime: Lifetime) -> io::Result<Child> {
        let prepare = |command: &mut Command| {
            let log = self.file("log")?;
            command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
            command.env(shutdown::LOCK_VARIABLE, self.shutdown_lock());
            Ok(())
        };
        Launch { arguments: words, lifetime, is_realtime: false, prepare: &prepare }.start(|| ())
    }

    /// The command lines of the arbiter, the storage node and the agent.
    fn commands(&self) -> anyhow::Result<[Vec<String>; 3]> {
        let directory = self.0.to_str().with_context(|| format!("{} is not UTF-8", self.0.display()))?;
        let (ip, arbiter) = (*self.address(0)?.ip(), self.arbiter()?);
        let [clients, peers, store, agent] = PORTS;
        let lines = [
            ("arbiter", format!("--id=1 --peers=1={ip}:{peers} --client={ip}:{clients}")),
            ("store", format!("--id=1 --listen={ip}:{store} --arbiter={arbiter}")),
            ("agent", format!("--host=localhost --address={ip} --port={agent} --arbiter={arbiter}")),
        ];
        Ok(lines.map(|(command, options)| {
            let words = [command].into_iter().chain(options.split(' ')).map(String::from);
            words.chain([format!("--data={directory}/{command}")]).collect()
        }))
    }

    /// Waits until the agent and the storage node run, and no record is of a process that has gone.
    async fn await_ready(&self) -> anyhow::Result<Managed> {
        while !self.arbiter_listens()? {
            sleep(POLL_INTERVAL).await;
        }
        let managed = Managed::open(&self.arbiter()?).await?;
        let is_current = |view: &View| {
            let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
            agents.any(|agent| agent.process.runs_here())
                && view.vms.values().flat_map(|vm| &vm.replicas).all(|replica| replica.process.runs_here())
        };
        let known = Known::read(lockstep_arbiter::catalogue::open(&managed.arbiter)?).await?;
        loop {
            let catalogue = known.newest().catalogue.clone();
            let has_node = !catalogue.nodes.is_empty() && volumes::unreachable(&catalogue).await.is_empty();
            if has_node && managed.view().is_ok_and(|view| is_current(&view)) {
                return Ok(managed);
            }
            sleep(POLL_INTERVAL).await;
            known.renew().await?;
        }
    }
}

/// Connects to this user's private cluster, and starts it if need be.
pub async fn open() -> anyhow::Result<(Managed, InUse)> {
    // Its agent would fail with this message in a log.
    lockstep_machine::machine::vcpu::host_cpuid()?;
    let host = Host::open()?;
    let lock = host.file("commands.lock")?;
    // This waits for a daemon that is ending.
    lock.lock_shared()?;
    let is_new = !host.arbiter_listens().unwrap_or(true);
    if let Some(text) = lockstep_machine::machine::Backend::fallback().filter(|_| is_new) {
        note!("{text}");
    }
    host.start(&["compose".into(), "serve".into()], Lifetime::OutlivesParent)?;
    let ready = timeout(START_TIMEOUT, host.await_ready()).await.context("it takes too long").flatten();
    let log = host.0.join("log");
    let managed = ready.with_context(|| format!("this machine's agent does not start (see {})", log.display()))?;
    if is_new
        && let Some(failure) = Trials::of_agent(&host.0.join("agent")).fallback()
        && trials::is_kvm_by_default()
        && !trials::is_skipped()
    {
        note!("{failure}");
    }
    Ok((managed, InUse { _lock: lock }))
}

/// Gives `work` this user's private cluster.
pub async fn within<T>(work: impl AsyncFnOnce(&Managed) -> anyhow::Result<T>) -> anyhow::Result<T> {
    let (managed, _in_use) = open().await?;
    work(&managed).await
}

/// Whether this user has run a project without a cluster.
pub fn is_used() -> bool {
    volumes::data_directory("compose").is_ok_and(|directory| directory.join("host/arbiter").exists())
}

/// Opens the cluster of this machine alone, unless this user has never had one.
pub async fn open_if_used() -> anyhow::Result<Option<(Managed, InUse)>> {
    if is_used() { open().await.map(Some) } else { Ok(None) }
}

/// The arbiter of the cluster of this machine alone. Unless `may_start`, only if that runs.
pub async fn reach(may_start: bool) -> anyhow::Result<Option<(ArbiterUri, InUse)>> {
    if may_start || !is_used() {
        return Ok(open_if_used().await?.map(|(managed, in_use)| (managed.arbiter, in_use)));
    }
    let host = Host::open()?;
    let lock = host.file("commands.lock")?;
    lock.lock_shared()?;
    Ok(host.arbiter_listens()?.then_some((host.arbiter()?, InUse { _lock: lock })))
}

/// Keeps the private cluster running until a signal arrives, and prints its arbiter for other commands.
pub async fn hold() -> anyhow::Result<()> {
    let (stop, (managed, _in_use)) = (signalled(), open().await?);
    lockstep_hypervisor::output::print(&format!("{}\n", managed.arbiter))?;
    note!("until Ctrl-C, other commands reach this machine's services and volumes with that --arbiter");
    stop.await;
    Ok(())
}

/// The file that exists while a project may have VMs or volumes here.
fn mark_of(project: &str) -> anyhow::Result<PathBuf> {
    Ok(volumes::data_directory("compose")?.join("host").join(format!("project-{:016x}", xxh3_64(project.as_bytes()))))
}

/// Notes that the project runs on this machine alone.
pub fn remember(project: &str) -> anyhow::Result<()> {
    Ok(fs::write(mark_of(project)?, project)?)
}

/// Whether the project was [remembered](remember).
pub fn knows(project: &str) -> bool {
    mark_of(project).is_ok_and(|mark| mark.exists())
}

/// Undoes [`remember`].
pub fn forget(project: &str) -> anyhow::Result<()> {
    if knows(project) { Ok(fs::remove_file(mark_of(project)?)?) } else { Ok(()) }
}

/// Whether a lock was free, and is taken now.
fn takes(lock: &File) -> io::Result<bool> {
    match lock.try_lock() {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Whether a VM runs, or is to.
fn is_busy(view: &View) -> bool {
    view.vms
        .values()
        .any(|vm| !vm.replicas.is_empty() || (vm.spec.is_some() && !vm.stays_down() && !vm.is_lost_for_good()))
}

/// Whether the agent has yet to stop a stand-in in Docker.
fn is_linking(report: &Report) -> bool {
    report.stand_ins.values().flatten().any(|network| report.check(network).is_ok())
}

/// Keeps the processes of the private cluster running until they have nothing to do. Returns at once if another daemon
/// does.
pub async fn serve() -> anyhow::Result<()> {
    let host = Host::open()?;
    let (commands_lock, own_lock) = (host.file("commands.lock")?, host.file("daemon.lock")?);
    if !takes(&own_lock)? {
        return Ok(());
    }
    host.file("log")?.set_len(0)?;
    let (mut stop, commands) = (pin!(signalled()), host.commands()?);
    let mut processes = [(); 3].map(|()| Supervised::new(RESTART_PAUSE, None));
    let (mut following, mut has_vms, mut needed_at) = (None, false, Instant::now());
    loop {
        if following.is_none() && host.arbiter_listens()? {
            let sessions = reader::open(&host.arbiter()?)?;
            following = Some((tables::reports(&sessions).follow(), Following::start(sessions)));
        }
        let due = if following.is_some() { commands.len() } else { 1 };
        for (process, words) in processes.iter_mut().zip(&commands).take(due) {
            if let Err(error) = process.keep(|| host.start(words, Lifetime::EndsWithParent)) {
                note!("cannot start the {}: {error}", words[0]);
            }
        }
        if let Some((reports, following)) = &following
            && let Ok(seen) = following.views().borrow().clone()
        {
            has_vms = is_busy(&seen.view) || reports.borrow().iter().flat_map(|all| all.values()).any(is_linking);
        }
        if has_vms || !takes(&commands_lock)? {
            needed_at = Instant::now();
        } else if needed_at.elapsed() >= LINGER {
            break;
        } else {
            commands_lock.unlock()?;
        }
        tokio::select! {
            () = sleep(if following.is_some() { DAEMON_POLL_INTERVAL } else { POLL_INTERVAL }) => {}
            _ = &mut stop => {
                shutdown::await_lock(&host.shutdown_lock()).await;
                break;
            }
        }
    }
    for process in processes.iter_mut().rev() {
        process.stop().await;
    }
    // The command that waits for the other lock starts a new daemon at once.
    drop(own_lock);
    Ok(())
}
