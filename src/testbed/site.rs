//! Hosts, arbiters and a client on this machine: network namespaces, and the networks between them.
//!
//! ```text
//!            host a        host b        host c        arbiters 1 2 3      client
//!           ┌──┼──┐       ┌──┼──┐       ┌──┼──┐           │ │ │             │
//!  guests ──┘  │  │ ──────┘  │  │ ──────┘  │  │           │ │ │  ───────────┘    the guest's own network
//!  channel ────┘  │ ─────────┘  │ ─────────┘  │           │ │ │                  logging channels
//!  manage ────────┘ ────────────┘ ────────────┘ ──────────┴─┴─┘                  hosts and arbiters
//! ```
//!
//! The networks are bridges in a namespace of their own, the switch, where links are cut. On each host, the guest's
//! network continues on a bridge that also has the TAP device `tap0`. A site has as many hosts and arbiters as its user
//! needs. Names contain this process's ID, so several sites can exist. A helper process removes a site when its
//! [`Site`] is dropped, or when this process ends for any reason.

use std::fmt;
use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStdin, Command, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, ensure};
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::process::{confine, run};

/// The guest's address.
pub const GUEST: &str = "10.9.0.2";
/// The address of a Redis server in the guest.
pub const SERVER: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 9, 0, 2)), 6379);
/// The Ethernet address of the guest's card.
pub const MAC: &str = "52:54:00:09:00:02";
/// The client's address.
pub const CLIENT: &str = "10.9.0.1";
/// The names of the hosts.
pub const NAMES: [&str; 3] = ["a", "b", "c"];

/// The `--net` option of a host that boots the guest.
pub fn net_option() -> String {
    format!("tap=tap0,mac={MAC},ip={GUEST}/24,gw={CLIENT}")
}

/// A host's address in the guest's network.
pub fn guests_address(host: usize) -> String {
    format!("10.9.0.{}", host + 11)
}

/// A host's address in the network of the logging channels.
pub fn channel_address(host: usize) -> String {
    format!("10.9.1.{}", host + 1)
}

/// A host's address in the network of the arbiters.
fn manage_address(host: usize) -> String {
    format!("10.9.2.{}", host + 1)
}

/// An arbiter's address.
pub fn arbiter_address(arbiter: usize) -> String {
    format!("10.9.2.{}", arbiter + 21)
}

/// The script that builds hosts and their networks.
pub(super) const BUILDER: &str = include_str!("builder.sh");

/// Waits until standard input is closed. Then ends all processes in the namespaces, which would keep them, and removes
/// the namespaces. A subshell does it, because an interruption kills all children of this process.
const REMOVE: &str = r#"(cat >/dev/null
for name; do
    while left=$(ip netns pids "$name" | grep -vx "$PPID"); do kill -KILL $left; done
    ip netns delete "$name"
done); :"#;

/// A network namespace.
#[derive(Clone, Debug)]
pub struct Namespace(String);

impl fmt::Display for Namespace {
    /// The namespace's name for `ip`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Namespace {
    /// The namespace with this name.
    pub fn named(name: impl Into<String>) -> Self {
        Namespace(name.into())
    }

    /// Opens the file that stands for it.
    pub fn open(&self) -> anyhow::Result<File> {
        let path = format!("/run/netns/{self}");
        File::open(&path).with_context(|| format!("cannot open the network namespace {path}"))
    }

    /// Runs `what` in a thread in this namespace. Sockets and threads that it creates stay there.
    pub fn within<T: Send>(&self, what: impl FnOnce() -> T + Send) -> anyhow::Result<T> {
        let namespace = self.open()?;
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                setns(namespace, CloneFlags::CLONE_NEWNET).context("cannot enter a network namespace")?;
                Ok(what())
            });
            thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    /// The processes in it, except this one.
    pub fn processes(&self) -> Vec<Pid> {
        let Ok(wanted) = std::fs::metadata(format!("/run/netns/{self}")) else { return Vec::new() };
        let is_there = |pid: &i32| {
            let there = std::fs::metadata(format!("/proc/{pid}/ns/net"));
            there.is_ok_and(|there| (there.dev(), there.ino()) == (wanted.dev(), wanted.ino()))
        };
        let all = std::fs::read_dir("/proc").into_iter().flatten();
        all.filter_map(|entry| entry.ok()?.file_name().to_str()?.parse().ok())
            .filter(|pid| *pid != std::process::id() as i32 && is_there(pid))
            .map(Pid::from_raw)
            .collect()
    }

    /// Sends a signal to all processes in it, except this one.
    pub fn signal(&self, signal: Signal) {
        for process in self.processes() {
            // The process may have just ended.
            let _ = kill(process, signal);
        }
    }
}

/// Keeps this thread in another network namespace until dropped. Only its new sockets are affected.
pub struct Visit {
    home: File,
}

impl Visit {
    /// Enters `there`.
    pub fn to(there: &Namespace) -> anyhow::Result<Self> {
        let home = File::open("/proc/thread-self/ns/net").context("cannot open this thread's network namespace")?;
        setns(there.open()?, CloneFlags::CLONE_NEWNET).context("cannot enter the network namespace")?;
        Ok(Visit { home })
    }
}

impl Drop for Visit {
    fn drop(&mut self) {
        // This cannot fail: the thread was in this namespace before.
        let _ = setns(&self.home, CloneFlags::CLONE_NEWNET);
    }
}

/// A machine of a site. Hosts and arbiters are counted from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Machine {
    /// A host for replicas.
    Host(usize),
    /// A host for an arbiter.
    Arbiter(usize),
    /// The host of the guest's clients.
    Client,
}

/// A link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cable {
    /// From a host to the guests' network.
    Guests(usize),
    /// From a host to the network of the logging channels.
    Channel(usize),
    /// From a host to the arbiters.
    Manage(usize),
    /// From an arbiter to its network.
    Arbiter(usize),
    /// The path between two hosts on the network of the logging channels. Their paths to others are not affected.
    Between(usize, usize),
    /// The path between two arbiters.
    BetweenArbiters(usize, usize),
    /// The path between a host and an arbiter.
    HostToArbiter(usize, usize),
}

/// The switch's port for a host on the guests' network.
pub fn guests_port(host: usize) -> String {
    format!("guests-{}", NAMES[host])
}

/// A helper process that removes the namespaces, even if this process is killed.
struct Remover {
    process: Child,
    // Closing it tells the helper to remove the namespaces.
    alive: Option<ChildStdin>,
}

impl Remover {
    fn start(namespaces: &[Namespace]) -> anyhow::Result<Self> {
        let mut command = Command::new("sh");
        command.args(["-c", REMOVE, "sh"]).args(namespaces.iter().map(|namespace| &namespace.0));
        // In its own process group, Ctrl-C at the terminal does not end it.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        let mut process = command.spawn().context("cannot start a shell")?;
        let alive = process.stdin.take();
        Ok(Remover { process, alive })
    }
}

impl Drop for Remover {
    fn drop(&mut self) {
        self.alive.take();
        let _ = self.process.wait();
    }
}

/// Hosts, arbiters, a client, and the networks between them.
pub struct Site {
    name: String,
    _remover: Remover,
}

static SITES: AtomicU32 = AtomicU32::new(0);

impl Site {
    /// Creates a site with at most three hosts.
    pub fn new(hosts: usize, arbiters: usize) -> anyhow::Result<Self> {
        ensure!(nix::unistd::geteuid().is_root(), "needs root: network namespaces");
        super::keys::provide()?;
        let name = format!("ls{}-{}", std::process::id(), SITES.fetch_add(1, Ordering::Relaxed));
        let machines = (0..hosts).map(Machine::Host).chain((0..arbiters).map(Machine::Arbiter));
        let machines: Vec<Machine> = machines.chain([Machine::Client]).collect();
        let mut namespaces: Vec<Namespace> = machines.iter().map(|machine| namespace(&name, *machine)).collect();
        namespaces.push(Namespace(format!("{name}-switch")));
        let site = Site { name, _remover: Remover::start(&namespaces)? };
        for namespace in &namespaces {
            run(&format!("ip netns add {namespace}"))?;
            run(&format!("ip -n {namespace} link set lo up"))?;
            // Excludes the bridges' frames from the IP firewall, as is usual for bridges of virtual machines. A kernel
            // without that firewall does not have this setting.
            let _ = namespace.within(|| std::fs::write("/proc/sys/net/bridge/bridge-nf-call-iptables", "0"))?;
        }
        // The addresses are those of observers, whom no cut link affects.
        for switch in ["guests", "channel 10.9.1.254", "manage 10.9.2.254"] {
            build(&site.switch(), &format!("switch {switch}"))?;
        }
        for machine in machines {
            match machine {
                Machine::Host(host) => {
                    site.plug(machine, "guests", &guests_port(host), None)?;
                    site.plug(machine, "channel", &port(Cable::Channel(host)), Some(channel_address(host)))?;
                    site.plug(machine, "manage", &port(Cable::Manage(host)), Some(manage_address(host)))?;
                    let namespace = site.host(host);
                    build(&namespace, &format!("switch bridge {}", guests_address(host)))?;
                    run(&format!("ip -n {namespace} tuntap add tap0 mode tap"))?;
                    run(&format!("ip -n {namespace} link set tap0 master bridge up"))?;
                    run(&format!("ip -n {namespace} link set guests master bridge up"))?;
                }
                Machine::Arbiter(arbiter) => {
                    let address = arbiter_address(arbiter);
                    site.plug(machine, "manage", &port(Cable::Arbiter(arbiter)), Some(address))?;
                }
                Machine::Client => site.plug(machine, "guests", "client", Some(CLIENT.into()))?,
            }
        }
        Ok(site)
    }

    /// Connects a machine's device `network` with the network's bridge.
    fn plug(&self, machine: Machine, network: &str, port: &str, address: Option<String>) -> anyhow::Result<()> {
        let (namespace, address) = (self.namespace(machine), address.unwrap_or_default());
        build(&self.switch(), &format!("plug /run/netns/{namespace} {network} {network} {port} {address}"))
    }

    /// A machine's namespace.
    pub fn namespace(&self, machine: Machine) -> Namespace {
        namespace(&self.name, machine)
    }

    /// A host's namespace.
    pub fn host(&self, host: usize) -> Namespace {
        self.namespace(Machine::Host(host))
    }

    /// The client's namespace.
    pub fn client(&self) -> Namespace {
        self.namespace(Machine::Client)
    }

    /// The namespace of the networks.
    pub fn switch(&self) -> Namespace {
        Namespace(format!("{}-switch", self.name))
    }

    /// Cuts a link.
    pub fn cut(&self, cable: Cable) -> anyhow::Result<()> {
        self.change(cable, "down", "-A")
    }

    /// Restores a link.
    pub fn mend(&self, cable: Cable) -> anyhow::Result<()> {
        self.change(cable, "up", "-D")
    }

    fn change(&self, cable: Cable, how: &str, rule: &str) -> anyhow::Result<()> {
        let on_channel = |host| (self.host(host), channel_address(host));
        let arbiter = |arbiter| (self.namespace(Machine::Arbiter(arbiter)), arbiter_address(arbiter));
        let (one, other) = match cable {
            Cable::Between(one, other) => (on_channel(one), on_channel(other)),
            Cable::BetweenArbiters(one, other) => (arbiter(one), arbiter(other)),
            Cable::HostToArbiter(host, other) => ((self.host(host), manage_address(host)), arbiter(other)),
            Cable::Guests(_) | Cable::Channel(_) | Cable::Manage(_) | Cable::Arbiter(_) => {
                return run(&format!("ip -n {} link set {} {how}", self.switch(), port(cable)));
            }
        };
        for ((here, _), (_, there)) in [(&one, &other), (&other, &one)] {
            run(&format!("ip netns exec {here} iptables -w {rule} INPUT -s {there} -j DROP"))?;
        }
        Ok(())
    }

    /// Limits what the first two hosts send on the logging channel. `bucket` has the parameters of `tc`'s token bucket
    /// filter, such as `rate 10gbit burst 10mb latency 20ms`. The burst must hold what is sent between two timer ticks.
    pub fn limit_channel(&self, bucket: &str) -> anyhow::Result<()> {
        [0, 1]
            .into_iter()
            .try_for_each(|host| run(&format!("tc -n {} qdisc replace dev channel root tbf {bucket}", self.host(host))))
    }

    /// Removes that limit.
    pub fn free_channel(&self) -> anyhow::Result<()> {
        [0, 1].into_iter().try_for_each(|host| run(&format!("tc -n {} qdisc delete dev channel root", self.host(host))))
    }
}

/// Runs a command of the [`BUILDER`] in a namespace.
fn build(namespace: &Namespace, words: &str) -> anyhow::Result<()> {
    let mut command = Command::new("sh");
    confine(command.args(["-c", BUILDER, "builder"]).args(words.split_whitespace()), Some(namespace))?;
    let output = command.stdin(Stdio::null()).output().context("cannot start a shell")?;
    ensure!(output.status.success(), "`{words}`: {}", String::from_utf8_lossy(&output.stderr).trim());
    Ok(())
}

fn namespace(site: &str, machine: Machine) -> Namespace {
    Namespace(match machine {
        Machine::Host(host) => format!("{site}-{}", NAMES[host]),
        Machine::Arbiter(arbiter) => format!("{site}-{}", arbiter + 1),
        Machine::Client => format!("{site}-client"),
    })
}

fn port(cable: Cable) -> String {
    match cable {
        Cable::Guests(host) => guests_port(host),
        Cable::Channel(host) => format!("channel-{}", NAMES[host]),
        Cable::Manage(host) => format!("manage-{}", NAMES[host]),
        Cable::Arbiter(arbiter) => format!("manage-{}", arbiter + 1),
        Cable::Between(..) | Cable::BetweenArbiters(..) | Cable::HostToArbiter(..) => {
            unreachable!("two machines share no cable of their own")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::eventually;

    #[test]
    fn namespaces_are_removed_after_their_remover_was_killed() {
        let mut site = Site::new(1, 0).unwrap();
        let file = std::path::PathBuf::from(format!("/run/netns/{}", site.switch()));
        let children = format!("/proc/{0}/task/{0}/children", site._remover.process.id());
        eventually("the remover waits", || std::fs::read(&children).ok().filter(|pids| !pids.is_empty())).unwrap();
        site._remover.process.kill().unwrap();
        assert!(file.exists());
        drop(site);
        eventually("the last namespace is gone", || (!file.exists()).then_some(())).unwrap();
    }
}
