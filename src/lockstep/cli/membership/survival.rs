//! Finds out what the loss of some machines would do to a cluster, in its present state.

/// What depends on which machines. Each list has only those that do their part now.
#[derive(Clone, Debug, Default)]
pub struct Dependencies {
    /// The machines that live.
    pub machines: Vec<String>,
    /// The hosts that can start a VM.
    pub agents: Vec<String>,
    /// The arbiters.
    pub arbiters: Quorum,
    /// The VMs that run.
    pub vms: Vec<Replicas>,
    /// The name of each volume, and the hosts with a whole copy.
    pub volumes: Vec<(String, Vec<String>)>,
    /// The name of each VM with a log, and the log's nodes. A log whose nodes are changing is listed twice.
    pub logs: Vec<(String, Quorum)>,
}

/// Machines of which some are needed.
#[derive(Clone, Debug, Default)]
pub struct Quorum {
    /// Those that answer.
    pub machines: Vec<String>,
    /// How many are needed.
    pub needed: usize,
}

/// A VM.
#[derive(Clone, Debug)]
pub struct Replicas {
    /// Its name.
    pub vm: String,
    /// The host that runs it, and a backup that could take over.
    pub hosts: Vec<String>,
    /// Whether the agents would restore it from its log.
    pub is_restorable: bool,
}

impl Dependencies {
    /// What would stop if these machines were lost, for people. Empty: the cluster would survive.
    pub fn harm(&self, lost: &[&String]) -> Vec<String> {
        let left = |machines: &[String]| machines.iter().filter(|machine| !lost.contains(machine)).count();
        let fails = |quorum: &Quorum| left(&quorum.machines) < quorum.needed;
        let mut harm = Vec::new();
        if fails(&self.arbiters) {
            harm.push("the arbiters have no majority".to_owned());
        }
        let is_lost = |vm: &&Replicas| left(&vm.hosts) == 0 && !(vm.is_restorable && left(&self.agents) > 0);
        harm.extend(self.vms.iter().filter(is_lost).map(|vm| format!("VM {} is down", vm.vm)));
        let volumes = self.volumes.iter().filter(|(_, hosts)| left(hosts) == 0);
        harm.extend(volumes.map(|(name, _)| format!("volume {name} has no copy")));
        let logs = self.logs.iter().filter(|(_, quorum)| fails(quorum));
        harm.extend(logs.map(|(vm, _)| format!("the log of {vm} has no quorum")));
        harm.dedup();
        harm
    }

    /// How many machines may be lost at once, whichever they are. Five arbiters allow two at most.
    pub fn tolerance(&self) -> usize {
        let machines = || self.machines.iter();
        if self.machines.is_empty() || machines().any(|one| !self.harm(&[one]).is_empty()) {
            return 0;
        }
        if machines().all(|one| machines().all(|other| self.harm(&[one, other]).is_empty())) { 2 } else { 1 }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(letters: &str) -> Vec<String> {
        letters.chars().map(String::from).collect()
    }

    #[test]
    fn the_weakest_part_decides() {
        let quorum = |machines, needed| Quorum { machines: names(machines), needed };
        let five = Dependencies {
            machines: names("abcde"),
            agents: names("abcde"),
            arbiters: quorum("abcde", 3),
            vms: vec![Replicas { vm: "db".into(), hosts: names("ab"), is_restorable: true }],
            volumes: vec![("data".into(), names("abc"))],
            logs: vec![("db".into(), quorum("abcde", 3))],
        };
        assert_eq!(five.tolerance(), 2);
        let vm = |hosts| vec![Replicas { vm: "web".into(), hosts: names(hosts), is_restorable: false }];
        assert_eq!(Dependencies { vms: vm("ab"), ..five.clone() }.tolerance(), 1);
        for (weaker, harm) in [
            (Dependencies { vms: vm("a"), ..five.clone() }, "VM web is down"),
            (Dependencies { arbiters: quorum("abc", 3), ..five.clone() }, "the arbiters have no majority"),
            (Dependencies { volumes: vec![("data".into(), names("a"))], ..five.clone() }, "volume data has no copy"),
            (
                Dependencies { logs: vec![("db".into(), quorum("ab", 2))], ..five.clone() },
                "the log of db has no quorum",
            ),
        ] {
            assert_eq!((weaker.tolerance(), weaker.harm(&[&"a".into()])), (0, vec![harm.to_owned()]));
            assert!(weaker.harm(&[&"e".into()]).is_empty());
        }
    }
}
