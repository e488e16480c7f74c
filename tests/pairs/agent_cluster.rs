//! A cluster of real agents on loopback, for the tests of agents.

use lockstep_cluster::state::View;
use lockstep_testbed::agents::Agents;
use serde_json::Value;
use support::eventually;

pub const HOSTS: [&str; 3] = ["alpha", "beta", "gamma"];

pub struct Cluster {
    pub agents: Agents,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.agents.logs());
        }
    }
}

impl Cluster {
    /// Starts `arbiters` arbiters and an agent on each host.
    #[track_caller]
    pub fn start(arbiters: usize, capacity_mib: u64) -> Cluster {
        Cluster { agents: Agents::start(arbiters, &HOSTS, capacity_mib).unwrap() }
    }

    /// Starts an arbiter and an agent on each of these hosts.
    #[track_caller]
    pub fn of(hosts: &[&'static str], capacity_mib: u64) -> Cluster {
        Cluster { agents: Agents::start(1, hosts, capacity_mib).unwrap() }
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub fn does(&self, words: &str) -> String {
        self.agents.does(words).unwrap()
    }

    /// Runs a command that must be refused, and returns its error message.
    #[track_caller]
    pub fn refuses(&self, words: &str) -> String {
        let output = self.agents.lockstep(words).unwrap();
        assert_eq!(output.status.code(), Some(1), "lockstep {words}: {output:?}");
        String::from_utf8_lossy(&output.stderr).into_owned()
    }

    /// Waits until `look` returns a value for the records.
    #[track_caller]
    pub fn sees<T>(&self, what: &str, look: impl Fn(&View) -> Option<T>) -> T {
        self.agents.sees(what, look).unwrap()
    }

    /// Waits until the newest event of a VM is of this kind, and returns it as `lockstep events --json` prints it.
    #[track_caller]
    pub fn last_event(&self, vm: &str, what: &str) -> Value {
        eventually(&format!("the event `{what}`"), || {
            let events = self.agents.lockstep(&format!("events {vm} --json")).unwrap().stdout;
            let last: Value = serde_json::from_str(String::from_utf8_lossy(&events).lines().last()?).unwrap();
            (last["what"] == what).then_some(last)
        })
    }

    /// Waits until the current agent of a host is in the records.
    #[track_caller]
    pub fn lists(&self, host: &str) {
        self.sees(&format!("{host} is listed"), |view| self.agents.is_listed(view, host).then_some(()));
    }

    /// Waits until a VM is protected and has exactly two hosts, neither of which is `but`. Returns its primary and its
    /// backup.
    #[track_caller]
    pub fn protected(&self, vm: &str, but: Option<&str>) -> [&'static str; 2] {
        self.sees(&format!("{vm} is protected, not by {but:?}"), |view| {
            let found = self.agents.hosts_of(view.vms.get(vm)?)?;
            (!found.iter().any(|host| Some(*host) == but)).then_some(found)
        })
    }
}
