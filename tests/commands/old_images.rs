//! Tests clusters in which a host is restored from an earlier image of its disk.

use serde_json::json;
use support::computers::{Computers, Layout, Terminal};
use support::registry::{Image, Registry};
use support::{eventually, readme};

const READ: &str = "lockstep exec db -- sh -c 'echo $(cat /data/words).'";
/// The bytes of a file that fits only after the volume has grown.
const LARGE: &str = "83886080";
const STATUS: &str = "lockstep cluster status || true";

/// A cluster that was made on the host `a`, and a VM with a volume.
struct Site {
    computers: Computers,
    daemons: Vec<Terminal>,
}

impl Site {
    /// The hosts `a` and `b`, and the witness `w`.
    fn up() -> Self {
        Self::with(&["b", "w"])
    }

    /// The host `a`, and these machines. `w` is a witness.
    fn with(others: &[&str]) -> Self {
        let registry = Registry::start();
        let script = "trap 'exit 0' TERM; while :; do sleep 0.2; done";
        registry.push("service:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", script] })));
        let mut computers = Computers::up(Layout::Routed, &[&["a", "you"], others].concat());
        computers.reach_registry("a", &registry);
        let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
        for name in others {
            let option = if *name == "w" { "--witness" } else { "" };
            let has_joined = if *name == "b" { "b is in the cluster" } else { "3 arbiters" };
            computers.start(name, &format!("{join} {option}")).line_with(has_joined);
        }
        computers.run("you", &join.replace(" join ", " login "));
        computers.run("a", "lockstep protect db -m 300 --restart always -v data:/data:size=64M service:1");
        let site = Site { computers, daemons: Vec::new() };
        site.write("echo old");
        site
    }

    fn start(&mut self, hosts: &[&str]) {
        self.daemons.extend(hosts.iter().map(|host| self.computers.start(host, "lockstep cluster start")));
    }

    fn write(&self, words: &str) {
        self.computers.prints("you", READ, ".");
        self.computers.run("you", &format!("lockstep exec db -- sh -c '{words} >>/data/words; sync'"));
    }

    /// Takes an image of a host, and waits until it has its copy again.
    fn take_image(&mut self, host: &str) {
        self.computers.crash(host);
        self.computers.run(host, "tar -cSf /mnt/shared/image.tar -C / var/lib/lockstep etc/lockstep");
        self.start(&[host]);
        self.computers.prints("you", "lockstep volume status data", " tail ");
        self.computers.prints("you", "lockstep vms --json", r#""condition":"protected""#);
    }

    fn restore_image(&self, host: &str) {
        self.restore_directories(host, "var/lib/lockstep etc/lockstep");
    }

    fn restore_directories(&self, host: &str, directories: &str) {
        let restore = format!("find {directories} -mindepth 1 -delete; tar -xf /mnt/shared/image.tar {directories}");
        self.computers.run(host, &format!("cd /; {restore}; sync -f /var/lib/lockstep"));
    }

    fn heals(&self) {
        eventually("the cluster is whole", || readme::has_healed(&self.computers).then_some(()));
    }
}

/// The first command in backquotes that begins so.
fn advised(status: &str, beginning: &str) -> String {
    status.split('`').find(|part| part.starts_with(beginning)).unwrap_or_else(|| panic!("{status}")).into()
}

#[test]
fn a_restored_host_forms_no_majority_with_the_witness() {
    let mut site = Site::up();
    site.take_image("b");
    // An arbiter stores the others' positions with a change that comes a second after them.
    site.write("for i in $(seq 16); do date >/data/clock; sync; sleep 0.5; done; echo new");
    site.computers.crash_together(&["a", "b", "w"]);
    site.restore_image("b");
    site.start(&["b", "w"]);
    site.computers.prints("you", STATUS, "its disk was restored from an image, so its arbiter counts for no majority");
    // It gets as far as its question.
    site.computers.refuses("b", "lockstep cluster recover </dev/null", "no terminal to ask for a confirmation");
    site.start(&["a"]);
    site.computers.prints("you", READ, "old new.");
    site.heals();
}

#[test]
fn the_first_of_two_hosts_takes_the_newer_records_of_the_second() {
    let mut site = Site::with(&["b"]);
    site.take_image("a");
    site.computers.run("you", "lockstep volume create later --size 16M --chain 1,2");
    site.computers.run("you", "lockstep exec db -- sh -c 'echo kept >/tmp/memory'");
    site.write("echo new");
    site.computers.crash("a");
    site.restore_image("a");
    site.start(&["a"]);
    site.computers.prints("you", READ, "old new.");
    site.computers.prints("you", "lockstep exec db -- cat /tmp/memory", "kept");
    site.computers.prints("you", "lockstep vms --json", r#""condition":"protected""#);
    site.computers.prints("you", "lockstep volume status later", " tail ");
    site.computers.run("you", "lockstep restart db && lockstep stop db && lockstep start db");
    site.computers.prints("you", READ, "old new.");
}

#[test]
fn a_vm_whose_log_is_older_than_its_volume_boots_anew() {
    let (mut site, hosts) = (Site::with(&["b", "c"]), ["a", "b", "c"]);
    site.heals();
    site.computers.run("you", "lockstep exec db -- sh -c 'echo old >/tmp/memory'");
    // Only the log goes back, and by less than the arbiter's marks notice.
    let log = "/var/lib/lockstep/cluster/store/logs/????????????????";
    hosts.iter().for_each(|host| drop(site.computers.run(host, &format!("cp -a {log} /mnt/shared/log-{host}"))));
    site.write("echo new");
    site.computers.crash_together(&hosts);
    for host in hosts {
        site.computers.run(host, &format!("log=$(echo {log}); rm -r $log; cp -a /mnt/shared/log-{host} $log"));
    }
    site.start(&hosts);
    site.computers.prints("you", READ, "old new.");
    site.computers.run("you", "lockstep exec db -- test ! -e /tmp/memory");
}

#[test]
fn a_volume_waits_for_the_host_with_the_newer_copy() {
    let mut site = Site::up();
    site.take_image("b");
    // The nodes write the mark after five seconds with flushes.
    site.write("for i in $(seq 16); do date >/data/clock; sync; sleep 0.5; done; echo new");
    site.computers.crash_together(&["a", "b", "w"]);
    site.restore_directories("b", "var/lib/lockstep/cluster/store");
    site.start(&["b", "w"]);
    site.computers.prints("you", STATUS, "it waits, because the copy on b (node 2) lacks");
    site.computers.prints(
        "you",
        "lockstep volume status data",
        "To give those changes up: lockstep volume choose data 2",
    );
    site.start(&["a"]);
    site.computers.prints("you", READ, "old new.");
    site.heals();
    site.computers.refuses("you", "lockstep volume choose data 2", "nothing to choose");
}

#[test]
fn with_a_witness_that_was_behind_the_newer_copy_is_kept_and_can_be_chosen() {
    let mut site = Site::up();
    site.heals();
    site.computers.crash("w");
    site.take_image("b");
    site.computers.run("you", "lockstep volume resize data --size 128M");
    site.computers.prints(
        "you",
        "lockstep exec db -- sh -c 'head -c 83886080 /dev/zero | tr -c x x >/data/large; wc -c </data/large'",
        LARGE,
    );
    // The nodes note a flush within two seconds.
    site.write("echo new >>/data/words; sync; sleep 3; true");
    site.computers.crash_together(&["a", "b"]);
    site.restore_image("b");
    site.start(&["b", "w"]);
    // The agents cannot know that the silent host does not run the guest.
    site.computers.prints("you", "lockstep restart db", "");
    site.write("echo other");
    site.computers.prints("you", READ, "old other.");

    site.start(&["a"]);
    site.computers.prints("you", STATUS, "lacks flushed writes that the copy on a (node 1) has");
    site.computers.prints("you", STATUS, "lockstep arbiter discard");
    let status = site.computers.run("you", STATUS);
    let choose = advised(&status, "lockstep volume choose");
    site.computers.run("a", &advised(&status, "lockstep arbiter discard"));
    site.computers.refuses("you", &choose, "stop it first");
    site.computers.run("you", &format!("lockstep stop db && {choose} && lockstep start db"));
    site.computers.prints("you", READ, "old new.");
    site.heals();
    site.computers.crash("a");
    site.computers.prints("you", READ, "old new.");
    // The arbiters had forgotten that the volume has grown.
    site.computers.prints("you", "lockstep exec db -- sh -c 'tr -cd x </data/large | wc -c'", LARGE);
}
