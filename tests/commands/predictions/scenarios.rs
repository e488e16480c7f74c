//! Sequences of faults after which the clients must be served again, although a host stays down.

use support::readme::{self, HOSTS, Shape};

use super::faults::{DIVERGING, Fault, Kind, Scenario};
use super::{Run, report};

/// Keeps a host from all arbiters, also from its own, until it reboots.
const BLOCK_ARBITERS: &str =
    "ip rule add pref 9 lookup local; ip rule del pref 0; ip rule add pref 1 ipproto tcp dport 2181 blackhole";

impl Run<'_> {
    /// Plays a scenario on a whole cluster. What it leaves broken overlaps with the round's next faults.
    pub(super) fn play(&mut self, scenario: Scenario) {
        let host = self.random.index(self.shape.hosts());
        self.counts.faults += 1;
        report(format_args!("fault {}: {scenario:?}", self.counts.faults));
        match scenario {
            Scenario::ShutdownsInTurn => self.shut_down_in_turn(host),
            Scenario::OneHostReturns => self.cut_power_and_boot(host),
            Scenario::ServiceCrash => self.crash_service_without(host),
            Scenario::Divergence => self.diverge(false),
            Scenario::DivergedTakeover => self.diverge(true),
        }
        self.is_served(&format!("the clients are served after {scenario:?}"));
    }

    fn shut_down_in_turn(&mut self, first: usize) {
        let order = [0, 1, 2].map(|step| (first + step) % HOSTS.len());
        order.iter().for_each(|&host| self.force(Kind::Shutdown, host));
        // While the witness was up, the VM has written on one host alone.
        let needed = if self.shape == Shape::Witness { [0, 1] } else { [order[0], order[1]] };
        needed.iter().for_each(|&host| self.faults.repair(Fault { kind: Kind::Crash, host }));
    }

    /// Both hosts beside a witness lose their power, and only this one returns.
    fn cut_power_and_boot(&mut self, host: usize) {
        assert!(self.faults.take_down(Kind::Crash, &[0, 1]));
        self.faults.repair(Fault { kind: Kind::Crash, host });
        self.computers.prints("you", "lockstep volume status data", "1 of 2 copies");
        // The agents cannot know that the silent host does not run the guest.
        self.restart();
    }

    fn crash_service_without(&mut self, host: usize) {
        self.force(Kind::Crash, host);
        self.is_served("the loss of a host is survived");
        // PostgreSQL ends without a checkpoint. The command may end with the guest.
        let quit = "lockstep exec db sh -c 'read pid <$PGDATA/postmaster.pid; kill -QUIT $pid'";
        let _ = self.computers.start("you", &format!("timeout -s KILL 20 {quit}")).ends();
        self.until("the agents boot the VM", Self::has_rebooted);
        self.reconnect();
    }

    /// Lets the backup diverge. `loses_primary`: the primary's host dies before it has won alone.
    fn diverge(&mut self, loses_primary: bool) {
        let computers = self.computers;
        let before = readme::database(computers).expect("the cluster is whole");
        let [primary, backup] = [&before["runs_on"], &before["backups"][0]]
            .map(|name| HOSTS.iter().position(|host| name == host).expect("a host"));
        let count = "grep -c 'diverged at' /var/lib/lockstep/cluster/agent/db.log || true";
        let divergences = || computers.start(HOSTS[backup], count).ends().unwrap();
        let (earlier, trigger) = (divergences(), format!("/mnt/shared/diverge-{}", self.counts.faults));
        let exec = format!("mkfifo {trigger}; cat {trigger} | timeout 300 lockstep exec -i db {DIVERGING}");
        let mut program = computers.start("you", &exec);
        program.line_with("0 ");
        if loses_primary {
            computers.run(HOSTS[primary], &format!("{BLOCK_ARBITERS}; echo e >{trigger}"));
            self.until("the standby diverges", |_| divergences() != earlier);
            self.force(Kind::Crash, primary);
            self.is_served("the diverged backup takes over");
        } else {
            computers.run("you", &format!("echo e >{trigger}"));
            let is_later = |vm: serde_json::Value| vm["generation"] != before["generation"];
            self.until("the standby diverges", |_| readme::database(computers).is_some_and(is_later));
            self.until("a new standby joins", |_| readme::has_healed(computers));
        }
        program.ends().unwrap();
        self.setbacks += 1;
    }
}
