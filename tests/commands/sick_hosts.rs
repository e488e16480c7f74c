//! Tests that a host with a sick disk costs no more than a dead one, whatever its part in the cluster is.

use serde_json::{Value, json};
use support::computers::Computers;
use support::eventually;
use support::registry::{Image, Registry};

const HOSTS: [&str; 3] = ["a", "b", "c"];
const WRITE: &str = "echo line >>/data/lines && sync /data/lines";

/// A cluster, and a VM that keeps writing to its volume and its console.
struct Site(Computers);

impl Site {
    /// The JSON objects that an operator's command prints.
    fn ask(&self, command: &str) -> Option<Vec<Value>> {
        let output = self.0.start("you", &format!("lockstep {command} --json 2>/dev/null")).ends().ok()?;
        Some(output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect())
    }

    /// Waits until the VM is protected, in a generation after `before`. Returns that, its primary and its backup.
    #[track_caller]
    fn protected(&self, before: u64) -> (u64, &'static str, &'static str) {
        eventually("the VM is protected", || {
            let vm = self.ask("vms")?.into_iter().find(|vm| vm["name"] == "vm" && vm["condition"] == "protected")?;
            let host = |name: &Value| HOSTS.into_iter().find(|host| name == host);
            let generation = vm["generation"].as_u64().filter(|generation| *generation > before)?;
            Some((generation, host(&vm["runs_on"])?, host(&vm["backups"][0])?))
        })
    }

    /// Waits until everything is well. Returns the arbiters' leader.
    #[track_caller]
    fn whole(&self) -> &'static str {
        eventually("the cluster is whole", || {
            let hosts = self.ask("hosts")?;
            let is_well = HOSTS.iter().all(|host| sickness(&hosts, host) == Some(&Value::Null));
            let status = self.ask("cluster status")?.pop().filter(|status| is_well && status["survives"] == 1)?;
            let leader = status["machines"].as_array()?.iter().find(|machine| machine["arbiter"] == "leader")?;
            HOSTS.into_iter().find(|host| leader["name"] == *host)
        })
    }

    #[track_caller]
    fn is_labelled(&self, host: &str, as_what: &str) {
        eventually(as_what, || (sickness(&self.ask("hosts")?, host)? == as_what).then_some(()));
    }

    /// The guest makes a write durable.
    #[track_caller]
    fn writes(&self) {
        self.0.run("you", &format!("timeout 60 lockstep exec vm -- sh -c '{WRITE}'"));
    }

    /// The VM `alone` prints a word, and `logs` ends with it.
    #[track_caller]
    fn says(&self, word: &str) {
        let print = format!("until [ -p /tmp/words ]; do sleep 0.1; done; echo {word} >/tmp/words");
        self.0.run("you", &format!("lockstep exec alone -- sh -c '{print}'"));
        let last = || self.0.start("you", "lockstep logs --tail 1 alone 2>/dev/null").ends().ok();
        eventually(word, || (last()?.trim() == word).then_some(()));
    }

    fn kill_replica(&self, host: &str) {
        let entry = self.0.run(host, "cat /var/lib/lockstep/cluster/agent/vm.side");
        self.0.run(host, &format!("kill -KILL {}", serde_json::from_str::<Value>(&entry).unwrap()["process"]["pid"]));
    }
}

/// What a host's agent says of its disk. `None`: it has no agent.
fn sickness<'a>(hosts: &'a [Value], name: &str) -> Option<&'a Value> {
    let host = hosts.iter().find(|host| host["name"] == name && host["agent"].is_object())?;
    Some(&host["agent"]["labels"]["sick-disk"])
}

fn third(one: &str, other: &str) -> &'static str {
    HOSTS.into_iter().find(|host| ![one, other].contains(host)).expect("three hosts")
}

#[test]
fn a_vm_writes_fails_over_and_is_protected_again_while_a_disk_hangs() {
    let registry = Registry::start();
    let script = format!("while {WRITE}; do echo written; sleep 0.5; done");
    registry.push("writer:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", script] })));
    let mut site = Site(Computers::cluster(&["a", "b", "c", "you"], 3));
    site.0.reach_registry("you", &registry);
    site.0.run("you", "lockstep protect vm -m 300 -v data:/data writer:1");

    // The primary's disk. The VM moves to its backup. One without a backup stays, and its output is not stored.
    site.whole();
    let (generation, sick, backup) = site.protected(0);
    let talker = "sh -c 'mkfifo /tmp/words; cat <>/tmp/words'";
    site.0.run("you", &format!("lockstep protect alone -m 272 --backups 0 --primary {sick} writer:1 {talker}"));
    site.says("before");
    site.0.hang_disk(sick);
    site.writes();
    site.is_labelled(sick, "hung");
    site.says("after");
    assert_eq!(site.0.run("you", "lockstep logs alone 2>/dev/null"), "before\nafter\n");
    eventually("its loss would be survived by the VM with a standby", || {
        let status = site.ask("cluster status")?.pop()?;
        let machine = status["machines"].as_array()?.iter().find(|machine| machine["name"] == sick)?;
        (!machine["if_lost"].to_string().contains("VM vm ")).then_some(())
    });
    let (generation, primary, protector) = site.protected(generation);
    assert_eq!((primary, protector), (backup, sick));
    eventually("the switch is an event", || site.0.run("you", "lockstep events vm").contains("as asked").then_some(()));
    site.writes();
    site.0.heal_disk(sick);
    site.0.run("you", "lockstep kill alone && lockstep rm alone");

    // The backup's disk. It takes over.
    site.whole();
    site.0.hang_disk(sick);
    site.writes();
    site.kill_replica(primary);
    // Its agent has to choose another backup, to which the VM then moves.
    let generation = eventually("the host with the hung disk has handed the VM on", || {
        let (generation, _, protector) = site.protected(generation);
        (protector == sick).then_some(generation)
    });
    site.writes();
    site.0.heal_disk(sick);

    // The disk of the arbiters' leader.
    let leader = site.whole();
    site.0.hang_disk(leader);
    site.writes();
    site.0.heal_disk(leader);

    // An agent gets stuck when it notes the end of its replica. The others do without it.
    site.whole();
    let (generation, primary, backup) = site.protected(generation - 1);
    site.0.hang_disk(primary);
    site.kill_replica(primary);
    eventually("the agent is withdrawn", || sickness(&site.ask("hosts")?, primary).is_none().then_some(()));
    let (_, runner, protector) = site.protected(generation);
    assert_eq!((runner, protector), (backup, third(primary, backup)));
    site.writes();
    site.0.heal_disk(primary);

    // A backup needs no room on its host's disk.
    site.whole();
    site.0.fill_disk(primary);
    site.is_labelled(primary, "full");
    site.0.run("you", &format!("lockstep place vm --backup {primary}"));
    assert_eq!(site.protected(generation).2, primary);
    site.writes();
}
