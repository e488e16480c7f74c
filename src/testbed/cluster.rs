//! The cluster that the README's commands make: three hosts and an operator's computer on a [`Site`]. Each has its own
//! name, `/etc`, `/var/lib` and `/run`. Their data is in the temporary directory, so they share its disk.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use lockstep_image::reference::{MIRROR_VARIABLE, NO_MIRROR};
use lockstep_machine::machine::backend::{self, Backend};
use nix::sys::signal::{Signal, kill};
use tempfile::TempDir;

use super::eventually;
use super::process::{Process, program, run};
use super::site::{BUILDER, NAMES, Namespace, Site, guests_address, guests_port};

/// The hosts.
pub const HOSTS: [usize; 3] = [0, 1, 2];
/// The operator's computer, where the clients are.
pub const OPERATOR: usize = 3;

/// Sets up a computer, and keeps its namespaces. $1: its directory, $2: its name, $3: the [`BUILDER`].
const BOOT: &str = r#"cd "$1"
sh -c "$3" builder host "$2" "$1" /etc
mkdir -p lib home /etc/lockstep
mount -t tmpfs tmpfs /etc/lockstep
mount --bind lib /var/lib
mount -t tmpfs tmpfs /run
echo booted >&2
exec sleep infinity"#;

/// See the module.
pub struct Cluster {
    daemons: Vec<Process>,
    /// The processes that keep the computers' namespaces.
    computers: Vec<Process>,
    /// More variables for all programs.
    environment: &'static [(&'static str, &'static str)],
    site: Site,
    /// After the site, whose end ends all processes.
    directory: TempDir,
}

impl Cluster {
    /// Makes the cluster, and logs the operator in.
    pub fn start() -> anyhow::Result<Self> {
        Self::boot()?.form()
    }

    /// Like `start`, with more variables for all programs.
    pub fn with_environment(environment: &'static [(&'static str, &'static str)]) -> anyhow::Result<Self> {
        let mut cluster = Self::boot()?;
        cluster.environment = environment;
        cluster.form()
    }

    /// As [`Cluster::start`], but each flush on a host takes 2 ms longer.
    pub fn with_slow_disk() -> anyhow::Result<Self> {
        let cluster = Self::boot()?;
        let [source, library] = ["c", "so"].map(|end| cluster.directory().join("slow_flush").with_extension(end));
        std::fs::write(&source, include_str!("slow_flush.c"))?;
        let mut command = Command::new("gcc");
        command.args(["-O2", "-shared", "-fPIC", "-o"]).args([&library, &source]);
        Process::start("gcc", command, None)?.succeeds()?;
        let library = library.display().to_string();
        for host in HOSTS {
            cluster.start_on(host, ["sh", "-c", "echo \"$0\" >/etc/ld.so.preload", &library])?.succeeds()?;
        }
        cluster.form()
    }

    /// Starts the computers.
    fn boot() -> anyhow::Result<Self> {
        // Servers and VMs run as other users.
        let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        let site = Site::new(HOSTS.len(), 0)?;
        let mut cluster = Cluster { daemons: Vec::new(), computers: Vec::new(), environment: &[], site, directory };
        for (computer, name) in NAMES.into_iter().chain(["operator"]).enumerate() {
            let own = cluster.directory().join(computer.to_string());
            std::fs::create_dir(&own)?;
            let mut command = Command::new("unshare");
            command.args(["--mount", "--uts", "sh", "-ec", BOOT, "sh"]).arg(own).args([name, BUILDER]);
            let process = Process::start(name, command, Some(&cluster.network(computer)))?;
            process.hears("that it has booted", |line| (line == "booted").then_some(()))?;
            cluster.computers.push(process);
        }
        Ok(cluster)
    }

    /// Types the README's commands.
    fn form(mut self) -> anyhow::Result<Self> {
        let first = self.lockstep(0, ["cluster", "init", "--address", &guests_address(0)])?;
        let token = |line: &str| Some(line.split_once("cluster join ")?.1.split(' ').nth(1)?.to_owned());
        let token = eventually("the cluster has a token", || first.printed().lines().find_map(token))
            .with_context(|| first.said().join(" / "))?;
        self.daemons.push(first);
        for host in HOSTS.into_iter().skip(1) {
            let daemon = self.lockstep(host, ["cluster", "join", &guests_address(0), &token])?;
            eventually("a host joins", || daemon.printed().contains("is in the cluster").then_some(()))
                .with_context(|| daemon.said().join(" / "))?;
            self.daemons.push(daemon);
        }
        self.lockstep(OPERATOR, ["cluster", "login", &guests_address(0), &token])?.succeeds()?;
        Ok(self)
    }

    /// A directory on the computers' disk.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The home directory of a computer's user.
    pub fn home(&self, computer: usize) -> PathBuf {
        self.directory().join(computer.to_string()).join("home")
    }

    /// A computer's network.
    pub fn network(&self, computer: usize) -> Namespace {
        if computer == OPERATOR { self.site.client() } else { self.site.host(computer) }
    }

    /// Limits each computer's link in both directions. `bucket` is as for [`Site::limit_channel`].
    pub fn limit_links(&self, bucket: &str) -> anyhow::Result<()> {
        let ports = HOSTS.into_iter().map(guests_port).chain(["client".into()]);
        let cards = HOSTS.into_iter().chain([OPERATOR]).map(|computer| (self.network(computer), "guests".into()));
        let mut devices = ports.map(|port| (self.site.switch(), port)).chain(cards);
        devices.try_for_each(|(network, device)| {
            run(&format!("tc -n {network} qdisc replace dev {device} root tbf {bucket}"))
        })
    }

    /// Starts a program on a computer. Like a service, it has a session of its own.
    pub fn start_on<'a>(&self, computer: usize, words: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Process> {
        let mut command = Command::new("setsid");
        command.args(["nsenter", "--mount", "--uts", "--target", &self.computers[computer].pid().to_string()]);
        command.env_clear().env("PATH", std::env::var_os("PATH").unwrap_or_default()).env(MIRROR_VARIABLE, NO_MIRROR);
        command
            .env("DOCKER_HOST", "unix:///nonexistent")
            .env(lockstep_cluster::local_system::trials::SKIP_VARIABLE, "1");
        command.env("HOME", self.home(computer));
        // Otherwise each host would choose by itself, and a report could name another back end than it has measured.
        command.env(backend::VARIABLE, Backend::current().name()).envs(self.environment.iter().copied());
        let words: Vec<&str> = words.into_iter().collect();
        command.args(&words);
        Process::start(&words[..words.len().min(3)].join(" "), command, Some(&self.network(computer)))
    }

    /// Starts a command of lockstep on a computer.
    pub fn lockstep<'a>(&self, computer: usize, words: impl IntoIterator<Item = &'a str>) -> anyhow::Result<Process> {
        let (program, words) = (program().display().to_string(), Vec::from_iter(words));
        self.start_on(computer, std::iter::once(program.as_str()).chain(words))
    }

    /// Kills all processes of all hosts, and starts the hosts again.
    pub fn restart_hosts(&mut self) -> anyhow::Result<()> {
        let others = |cluster: &Self| {
            let all = HOSTS.into_iter().flat_map(|host| cluster.network(host).processes());
            all.filter(|pid| cluster.computers.iter().all(|computer| computer.pid() != *pid)).collect::<Vec<_>>()
        };
        let signal_all = |signal| {
            let processes = others(self);
            // One may have ended meanwhile.
            processes.iter().for_each(|pid| _ = kill(*pid, signal));
            processes.len()
        };
        // All are stopped first, so that none sees the end of another one.
        signal_all(Signal::SIGSTOP);
        eventually("the hosts' processes end", || (signal_all(Signal::SIGKILL) == 0).then_some(()))?;
        self.daemons.clear();
        for host in HOSTS {
            self.daemons.push(self.lockstep(host, ["cluster", "start", "--foreground"])?);
        }
        Ok(())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        // A daemon's children keep its output open, and its end waits for that.
        for computer in HOSTS.into_iter().chain([OPERATOR]) {
            let network = self.network(computer);
            let _ = eventually("a computer's processes end", || {
                network.signal(Signal::SIGKILL);
                network.processes().is_empty().then_some(())
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_get_the_back_end_of_this_process() {
        let cluster = Cluster::boot().unwrap();
        for host in HOSTS {
            let printed = cluster.start_on(host, ["printenv", backend::VARIABLE]).unwrap().succeeds().unwrap();
            assert_eq!(printed.trim(), Backend::current().name());
        }
    }
}
