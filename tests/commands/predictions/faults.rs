//! The faults of a host, its disk, its processes and its links, and how an operator repairs each.

use support::Random;
use support::computers::Computers;
use support::readme::{self, HOSTS};

/// What fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    FullDisk,
    HungDisk,
    SlowDisk,
    FailingDisk,
    /// The host loses its power.
    Crash,
    /// All hosts do.
    PowerFailure,
    /// A process with this command is killed.
    Kill(&'static str),
    /// The process that runs the VM is killed.
    KillPrimary,
    /// The process that follows it is killed.
    KillBackup,
    /// The host cannot reach the next one.
    CutLink,
    /// The host cannot reach the operator's computer, where the clients are.
    CutClients,
}

/// Each kind is drawn as often as it stands here. Those of the disk are first, so that a short run has them all.
const DECK: [Kind; 16] = [
    Kind::FullDisk,
    Kind::HungDisk,
    Kind::SlowDisk,
    Kind::FailingDisk,
    Kind::Crash,
    Kind::CutLink,
    Kind::FullDisk,
    Kind::HungDisk,
    Kind::PowerFailure,
    Kind::CutClients,
    Kind::KillPrimary,
    Kind::KillBackup,
    Kind::Kill("store"),
    Kind::Kill("arbiter"),
    Kind::Kill("agent"),
    Kind::Kill("cluster"),
];

/// The kinds of `count` faults, in a random order.
pub fn draw(random: &mut Random, count: usize) -> Vec<Kind> {
    let mut kinds: Vec<Kind> = DECK.into_iter().cycle().take(count).collect();
    (1..count).rev().for_each(|last| kinds.swap(last, random.index(last + 1)));
    kinds
}

/// A fault of one of [`HOSTS`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    pub kind: Kind,
    pub host: usize,
}

/// The faults that are not repaired yet.
pub struct Faults<'a> {
    computers: &'a Computers,
    pub open: Vec<Fault>,
}

impl<'a> Faults<'a> {
    pub fn new(computers: &'a Computers) -> Self {
        Faults { computers, open: Vec::new() }
    }

    pub fn has(&self, kind: Kind, host: usize) -> bool {
        self.open.contains(&Fault { kind, host })
    }

    /// Injects a fault. `false`: it is not possible on this host now, and nothing has happened.
    pub fn inject(&mut self, fault @ Fault { kind, host }: Fault) -> bool {
        let of_disk = [Kind::FullDisk, Kind::HungDisk, Kind::SlowDisk, Kind::FailingDisk];
        let is_taken = of_disk.contains(&kind) && of_disk.iter().any(|&other| self.has(other, host));
        if is_taken || self.has(kind, host) || self.has(Kind::Crash, host) {
            return false;
        }
        let (computers, name) = (self.computers, HOSTS[host]);
        match kind {
            Kind::FullDisk => computers.fill_disk(name),
            Kind::HungDisk => computers.hang_disk(name),
            Kind::SlowDisk => computers.slow_disk(name),
            Kind::FailingDisk => computers.fail_disk(name),
            Kind::Crash => {
                computers.crash(name);
                let ends = [Kind::HungDisk, Kind::SlowDisk, Kind::FailingDisk];
                self.open.retain(|other| other.host != host || !ends.contains(&other.kind));
            }
            Kind::PowerFailure => {
                (0..HOSTS.len()).for_each(|host| _ = self.inject(Fault { kind: Kind::Crash, host }));
                return true;
            }
            Kind::Kill(command) => return self.kill(name, &[command]),
            Kind::KillPrimary | Kind::KillBackup => {
                // A replica keeps the command that started it, whatever its role is now.
                let role = if kind == Kind::KillPrimary { "/runs_on" } else { "/backups/0" };
                let has_role = readme::database(computers).is_some_and(|vm| vm.pointer(role) == Some(&name.into()));
                return has_role && self.kill(name, &["primary", "backup", "restore"]);
            }
            Kind::CutLink | Kind::CutClients => self.route("add", fault),
        }
        self.open.push(fault);
        true
    }

    /// Repairs a fault, and the host's crash first if that is in the way.
    pub fn repair(&mut self, fault @ Fault { kind, host }: Fault) {
        let (computers, name) = (self.computers, HOSTS[host]);
        // Any command boots a computer that is down.
        let boot = || drop(computers.run(name, "true"));
        match kind {
            Kind::FullDisk => {
                if self.has(Kind::Crash, host) {
                    self.repair(Fault { kind: Kind::Crash, host });
                }
                computers.make_room(name);
            }
            Kind::HungDisk | Kind::SlowDisk => computers.heal_disk(name),
            Kind::FailingDisk => {
                computers.crash(name);
                boot();
            }
            Kind::Crash => boot(),
            Kind::CutLink | Kind::CutClients => self.route("delete", fault),
            Kind::PowerFailure | Kind::Kill(_) | Kind::KillPrimary | Kind::KillBackup => {
                unreachable!("{fault:?} is never open")
            }
        }
        self.open.retain(|other| *other != fault);
    }

    /// Kills a process with one of these commands. That needs no repair: it is started again without an operator.
    fn kill(&self, host: &str, commands: &[&str]) -> bool {
        let processes = format!("$(grep -lszx -e {} /proc/[0-9]*/cmdline | cut -d / -f 3)", commands.join(" -e "));
        // The list has `grep` itself, which is gone.
        let kill = format!("for process in {processes}; do kill -KILL $process && exit; done; false");
        self.computers.start(host, &kill).ends().is_ok()
    }

    /// Adds or deletes the router's rules that cut a link.
    fn route(&self, verb: &str, Fault { kind, host }: Fault) {
        let other = if kind == Kind::CutLink { (host + 1) % HOSTS.len() } else { HOSTS.len() };
        for (from, to) in [(host + 1, other + 1), (other + 1, host + 1)] {
            self.computers.on_router(&format!("ip rule {verb} from 10.0.{from}.1 to 10.0.{to}.1 blackhole"));
        }
    }
}
