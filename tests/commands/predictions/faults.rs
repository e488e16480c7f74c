//! The faults of a host, its disk, its processes, its links and its guest, and how an operator repairs each.

use support::computers::Computers;
use support::readme::{self, HOSTS, Shape};
use support::{Random, eventually};

/// What fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    FullDisk,
    HungDisk,
    SlowDisk,
    FailingDisk,
    /// One flush of the storage node fails: of a `log`, or of the volumes' `blocks`.
    FailedFlush(&'static str),
    /// The guest reads a large file twice, all of which goes into its log.
    GuestReads,
    /// The host loses its power.
    Crash,
    /// All hosts do.
    PowerFailure,
    /// systemd reboots the host.
    Reboot,
    /// systemd shuts it down. From then on it counts as crashed.
    Shutdown,
    /// A UPS has all hosts shut down at once.
    ShutdownOfAll,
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
    /// The host's link loses all long packets.
    LosesLongPackets,
    /// The host's link loses a tenth of its packets.
    LossyLink,
    /// The host's processes run for 20 ms of every 600.
    Starved,
    /// It begins a round.
    Scenario(Scenario),
}

impl Kind {
    /// Whether it is the fault of one host, disk, process or link between hosts.
    pub fn is_of_one_part(self) -> bool {
        !matches!(self, Kind::PowerFailure | Kind::ShutdownOfAll | Kind::CutClients | Kind::Scenario(_))
    }
}

/// See [`super::scenarios`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scenario {
    /// The machines are shut down one after the other, and only two return.
    ShutdownsInTurn,
    /// Both hosts beside a witness lose their power, and one returns.
    OneHostReturns,
    /// The service crashes while a host is down.
    ServiceCrash,
    /// The backup of a verified pair diverges.
    Divergence,
    /// It then has to take over.
    DivergedTakeover,
}

/// Each kind is drawn as often as it stands here. Those of the disk are first, so that a short run has them all.
const DECK: [Kind; 30] = [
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
    Kind::FailedFlush("log"),
    Kind::FailedFlush("log"),
    Kind::FailedFlush("blocks"),
    Kind::GuestReads,
    Kind::Reboot,
    Kind::Reboot,
    Kind::Shutdown,
    Kind::Shutdown,
    Kind::ShutdownOfAll,
    Kind::Scenario(Scenario::ShutdownsInTurn),
    Kind::Scenario(Scenario::ServiceCrash),
    Kind::LosesLongPackets,
    Kind::LossyLink,
    Kind::Starved,
];

/// The same for two hosts and a witness.
const WITNESS_DECK: [Kind; 11] = [
    Kind::Scenario(Scenario::OneHostReturns),
    Kind::Scenario(Scenario::ServiceCrash),
    Kind::Scenario(Scenario::ShutdownsInTurn),
    Kind::Crash,
    Kind::PowerFailure,
    Kind::CutLink,
    Kind::HungDisk,
    Kind::KillPrimary,
    Kind::Kill("store"),
    Kind::Kill("arbiter"),
    Kind::Reboot,
];

/// The same for unequal hosts.
const UNEQUAL_DECK: [Kind; 7] = [
    Kind::Scenario(Scenario::Divergence),
    Kind::Scenario(Scenario::DivergedTakeover),
    Kind::Crash,
    Kind::PowerFailure,
    Kind::CutLink,
    Kind::KillPrimary,
    Kind::KillBackup,
];

/// The kinds that need the real systemd.
pub const ORDERLY: [Kind; 4] =
    [Kind::Reboot, Kind::Shutdown, Kind::ShutdownOfAll, Kind::Scenario(Scenario::ShutdownsInTurn)];

/// The memory of a guest that is to read much, and the size of its file, which therefore never fits into its cache.
pub const READER_MIB: u64 = 384;
const LARGE_FILE: &str = "/var/lib/postgresql/data/large";
/// The program in the guest that makes a backup diverge.
pub const DIVERGING: &str = "/var/lib/postgresql/data/diverging";

/// Stops and continues the processes of lockstep on a computer, while `/run/starved` exists.
const STARVE: &str = "touch /run/starved; setsid flock /run/starving sh -c 'while [ -e /run/starved ]; do
    all=$(grep -lsx lockstep /proc/[0-9]*/comm | cut -d / -f 3); kill -STOP $all; sleep 0.58; kill -CONT $all; sleep 0.02
    done' </dev/null >/dev/null 2>&1 &";

/// The kinds of `count` faults and their clusters, in a random order. `wanted` has parts of their names, such as
/// `Witness Crash`, separated by `|`.
pub fn draw(random: &mut Random, count: usize, wanted: &str) -> Vec<(Shape, Kind)> {
    let decks = [(Shape::Plain, &DECK[..]), (Shape::Witness, &WITNESS_DECK[..]), (Shape::Unequal, &UNEQUAL_DECK[..])];
    let all = decks.into_iter().flat_map(|(shape, deck)| deck.iter().map(move |kind| (shape, *kind)));
    let deck = all.filter(|(shape, kind)| wanted.split('|').any(|part| format!("{shape:?} {kind:?}").contains(part)));
    let mut kinds: Vec<_> = deck.cycle().take(count).collect();
    assert_eq!(kinds.len(), count, "no kind of fault has `{wanted}` in its name");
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
    /// Whether a flush has failed since the cluster was whole. A log that loses two of its three copies stays stopped.
    pub has_failed_flush: bool,
}

impl<'a> Faults<'a> {
    /// Prepares a cluster for faults of these kinds.
    pub fn new(computers: &'a Computers, kinds: &[Kind]) -> Self {
        let faults = Faults { computers, open: Vec::new(), has_failed_flush: false };
        if kinds.contains(&Kind::GuestReads) {
            // Zeros would take no room.
            let write = format!("dd if=/dev/urandom of={LARGE_FILE} bs=1M count={READER_MIB} conv=fsync");
            computers.run("you", &format!("lockstep exec -u postgres db {write}"));
        }
        if kinds.iter().any(|kind| matches!(kind, Kind::Scenario(Scenario::Divergence | Scenario::DivergedTakeover))) {
            let install = format!("gcc -O -w -static -x c -o diverging -; lockstep cp diverging db:{DIVERGING}");
            computers.start_typing("you", &install, include_str!("../../support/diverging.c"), true).ends().unwrap();
        }
        if kinds.iter().any(|kind| matches!(kind, Kind::FailedFlush(_))) {
            let compile = "gcc -O -shared -fPIC -x c -o /mnt/failing_flush.so -";
            computers.start_typing("you", compile, include_str!("failing_flush.c"), true).ends().unwrap();
            for host in HOSTS {
                eventually("the cluster is whole", || readme::has_healed(computers).then_some(()));
                computers.run(host, "echo /mnt/failing_flush.so >/etc/ld.so.preload");
                assert!(faults.kill(host, &["store"]), "its next process has the library");
            }
        }
        faults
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
            Kind::FailedFlush(_) if self.has_failed_flush => return false,
            Kind::FailedFlush(file) => {
                // A node that waits for others flushes nothing. The order must not outlast this step.
                let order = format!("/run/fail-flush/{file}");
                let wait = format!("timeout 3 sh -c 'while [ -e {order} ]; do sleep 0.05; done'");
                let fail = format!("mkdir -pm 777 /run/fail-flush; touch {order}; {wait} || ! rm {order}");
                self.has_failed_flush = computers.start(name, &fail).ends().is_ok();
                return self.has_failed_flush;
            }
            Kind::GuestReads => {
                let read = format!("sh -c 'trap \"\" HUP; cat {LARGE_FILE} {LARGE_FILE} >/dev/null 2>&1 &'");
                return computers.start("you", &format!("timeout -s KILL 4 lockstep exec db {read}")).ends().is_ok();
            }
            Kind::Crash | Kind::Reboot | Kind::Shutdown => return self.take_down(kind, &[host]),
            Kind::PowerFailure | Kind::ShutdownOfAll => {
                let running = Vec::from_iter((0..HOSTS.len()).filter(|&host| !self.has(Kind::Crash, host)));
                return self.take_down(kind, &running);
            }
            Kind::Kill(command) => return self.kill(name, &[command]),
            Kind::KillPrimary | Kind::KillBackup => {
                // A replica keeps the command that started it, whatever its role is now.
                let role = if kind == Kind::KillPrimary { "/runs_on" } else { "/backups/0" };
                let has_role = readme::database(computers).is_some_and(|vm| vm.pointer(role) == Some(&name.into()));
                return has_role && self.kill(name, &["primary", "backup", "restore"]);
            }
            Kind::CutLink | Kind::CutClients => self.route("add", fault),
            Kind::LosesLongPackets | Kind::LossyLink => self.filter("-A", fault),
            Kind::Starved => _ = computers.run(name, STARVE),
            Kind::Scenario(_) => unreachable!("{fault:?} consists of several faults"),
        }
        self.open.push(fault);
        true
    }

    pub fn take_down(&mut self, kind: Kind, hosts: &[usize]) -> bool {
        // No shutdown can end a process that waits for a hung disk.
        if ORDERLY.contains(&kind) && hosts.iter().any(|&host| self.has(Kind::HungDisk, host)) {
            return false;
        }
        let names = Vec::from_iter(hosts.iter().map(|&host| HOSTS[host]));
        match kind {
            Kind::Reboot => self.computers.reboot(names[0]),
            Kind::Shutdown | Kind::ShutdownOfAll => self.computers.shut_down(&names),
            _ => self.computers.crash_together(&names),
        }
        let ends = [Kind::HungDisk, Kind::SlowDisk, Kind::FailingDisk, Kind::Starved];
        self.open.retain(|other| !hosts.contains(&other.host) || !ends.contains(&other.kind));
        if kind != Kind::Reboot {
            self.open.extend(hosts.iter().map(|&host| Fault { kind: Kind::Crash, host }));
        }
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
                self.open.retain(|other| *other != Fault { kind: Kind::Starved, host });
                boot();
            }
            Kind::Crash => boot(),
            Kind::CutLink | Kind::CutClients => self.route("delete", fault),
            Kind::LosesLongPackets | Kind::LossyLink => self.filter("-D", fault),
            Kind::Starved => _ = computers.run(name, "rm /run/starved; flock /run/starving true"),
            Kind::FailedFlush(_)
            | Kind::Scenario(_)
            | Kind::GuestReads
            | Kind::PowerFailure
            | Kind::Reboot
            | Kind::Shutdown
            | Kind::ShutdownOfAll
            | Kind::Kill(_)
            | Kind::KillPrimary
            | Kind::KillBackup => {
                unreachable!("{fault:?} is never open")
            }
        }
        self.open.retain(|other| *other != fault);
    }

    /// Kills the arbiters' leader until this host has it.
    pub fn elect(&self, host: usize) {
        eventually("the host's arbiter leads", || {
            let status = Some(readme::status(self.computers)).filter(readme::is_whole)?;
            let leader =
                status["machines"].as_array()?.iter().find(|it| it["arbiter"] == "leader")?["name"].as_str()?;
            (leader == HOSTS[host]).then_some(()).or_else(|| {
                self.kill(leader, &["arbiter"]);
                None
            })
        });
    }

    /// Kills a process with one of these commands. That needs no repair: it is started again without an operator.
    fn kill(&self, host: &str, commands: &[&str]) -> bool {
        let processes = format!("$(grep -lszx -e {} /proc/[0-9]*/cmdline | cut -d / -f 3)", commands.join(" -e "));
        // The list has `grep` itself, which is gone.
        let kill = format!("for process in {processes}; do kill -KILL $process && exit; done; false");
        self.computers.start(host, &kill).ends().is_ok()
    }

    /// Adds or deletes the router's rules that drop some packets of a host.
    fn filter(&self, verb: &str, Fault { kind, host }: Fault) {
        let which = match kind {
            Kind::LossyLink => "statistic --mode random --probability 0.1",
            _ => "length --length 1401:65535",
        };
        for end in ["-s", "-d"] {
            self.computers
                .on_router(&format!("iptables -w {verb} FORWARD {end} 10.0.{}.1 -m {which} -j DROP", host + 1));
        }
    }

    /// Adds or deletes the router's rules that cut a link.
    fn route(&self, verb: &str, Fault { kind, host }: Fault) {
        let other = if kind == Kind::CutLink { (host + 1) % HOSTS.len() } else { HOSTS.len() };
        for (from, to) in [(host + 1, other + 1), (other + 1, host + 1)] {
            self.computers.on_router(&format!("ip rule {verb} from 10.0.{from}.1 to 10.0.{to}.1 blackhole"));
        }
    }
}
