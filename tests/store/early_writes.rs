//! Tests that a guest does not wait for its volume, and that its outputs and its end do, on whichever host.

use std::io::{BufRead, BufReader, ErrorKind, Write};
use std::net::TcpStream;

use lockstep_hypervisor::status::{Health, Role, Status};
use lockstep_replication::phase::Phase;
use lockstep_testbed::pair::{Host, Vm, words};
use lockstep_testbed::process::{Process, lockstep, run};
use lockstep_testbed::site::{GUEST, Site};
use lockstep_testbed::store::{Store, address};
use nix::sys::signal::Signal;
use support::console::{Console, reports};
use support::linux::busybox_image;
use support::pair::Setup;

use crate::nodes;
use crate::small_disk::SmallDisk;

/// Flushes a file for each line of the input, and says whether it could.
const SCRIPT: &str = r#"echo ready
while read name && [ "$name" != end ]; do
    if echo "$name" | busybox dd of="/data/$name" conv=fsync 2>/dev/null; then echo "stored $name"; else echo "lost $name"; fi
    : >"/dev/shm/$name"
done
exit 7"#;

/// A pair that runs the script on the volume `v`.
struct Clerk {
    vm: Vm,
    /// The first one runs the guest.
    hosts: Vec<Process>,
    console: Console,
}

impl Clerk {
    /// It is healthy when it has dealt with the name `third`.
    fn start(store: &Store, options: &str) -> Self {
        let root = busybox_image(store.files.path(), "root", &[("run", SCRIPT)]);
        let mut setup =
            Setup { memory_mib: 300, arbiter: Some(store.arbiter.clone()), ..Setup::program(root, words("sh /run")) };
        setup.primary_options = words(&format!("-v v:/data --health-interval 200ms {options}"));
        setup.primary_options.extend(["--health-cmd", "test -e /dev/shm/third"].map(Into::into));
        let host = |name| {
            let ip = address();
            Host { control: format!("{ip}:7701"), channel: format!("{ip}:7700"), ..Host::loopback(name) }
        };
        let vm = setup.vm(["first", "second"].map(host));
        let primary = vm.primary(&vm.hosts[0], &[]).unwrap();
        let disk = ["--disk", "chain://v,format=volumes"];
        let backup = vm.backup(&vm.hosts[1], &primary.address("logging channel").unwrap(), &disk).unwrap();
        let console = Console::attach(&vm.hosts.each_ref().map(|host| host.control.clone()), None);
        console.shows("ready");
        let clerk = Clerk { vm, hosts: vec![primary, backup], console };
        clerk.stores("first");
        // The nodes promise room with their answers.
        clerk.stores("second");
        clerk
    }

    fn stores(&self, name: &str) {
        self.console.type_bytes(format!("{name}\n").as_bytes());
        self.console.shows(&format!("stored {name}"));
    }

    /// Stops the nodes, and waits until the guest has flushed a file all the same, and said so.
    fn stores_without(&self, store: &Store, name: &str) {
        reports(&self.hosts[0], "an idle disk", |status| (status.disk.as_ref()?.in_flight == 0).then_some(()));
        store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGSTOP));
        let produced = reports(&self.hosts[0], "its output", |status| Some(status.console.produced_bytes));
        self.console.type_bytes(format!("{name}\n").as_bytes());
        let has_said = |status: &Status| status.console.produced_bytes > produced + 2 * name.len() as u64 + 2;
        reports(&self.hosts[0], "output that waits", |status| {
            (has_said(status) && status.console.held_bytes > 0).then_some(())
        });
    }

    /// Waits until the disk has waited for seconds, and checks that the output has too.
    fn withholds(&self, name: &str) {
        let health = |status: &Status| status.disk.as_ref()?.trouble.as_ref().map(|_| status.health);
        assert_ne!(reports(&self.hosts[0], "what its disk waits for", health), Some(Health::Healthy));
        let text = self.console.seen().text();
        assert!(!text.contains(&format!("stored {name}")), "{text}");
    }

    fn loses_writes_at(&self, command: &str) {
        let address = self.hosts[0].address("console").unwrap();
        let output = lockstep(words(&format!("{command} {address}"))).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains("writes were lost"), "{output:?}");
    }

    fn operates(&self, command: &str) {
        let address = self.hosts[0].address("console").unwrap();
        Process::start("command", lockstep(words(&format!("{command} {address}"))), None).unwrap().succeeds().unwrap();
    }
}

/// The nodes lose what was on its way to them.
fn restart(store: &mut Store) {
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGKILL));
    store.nodes.iter_mut().for_each(|node| node.process.restart().unwrap());
}

/// A file of the volume, as the next mount would find it.
fn stored(store: &Store, name: &str) -> Vec<u8> {
    let copy = store.files.path().join("v.img").display().to_string();
    run(&format!("qemu-img convert -f raw -O raw {} {copy}", store.nbd(0))).unwrap();
    run(&format!("/usr/sbin/e2fsck -E journal_only -y {copy}")).unwrap();
    run(&format!("/usr/sbin/e2fsck -f -n {copy}")).unwrap();
    std::process::Command::new("/usr/sbin/debugfs")
        .args(["-R", &format!("cat /{name}"), &copy])
        .output()
        .unwrap()
        .stdout
}

#[test]
fn outputs_and_the_end_wait_for_a_flush_through_a_switch_and_a_failover() {
    let mut store = nodes::start(None, "16M");
    let mut clerk = Clerk::start(&store, "");
    clerk.stores_without(&store, "third");
    clerk.operates("switch");
    clerk.hosts.reverse();
    reports(&clerk.hosts[0], "protection", |status| (status.state == Phase::Protected).then_some(()));
    clerk.console.type_bytes(b"end\n");
    clerk.withholds("third");
    clerk.hosts.remove(0).kill();
    reports(&clerk.hosts[0], "the take-over", |status| (status.role == Role::Unprotected).then_some(()));
    clerk.withholds("third");
    assert_eq!(clerk.hosts[0].ended(), None);

    restart(&mut store);
    clerk.console.shows("stored third");
    assert_eq!(clerk.hosts[0].ends().unwrap().code(), Some(7), "{:?}", clerk.hosts[0].said());
    assert_eq!(stored(&store, "third"), b"third\n");
}

#[test]
fn packets_wait_for_a_flush() {
    let site = Site::new(2, 3).unwrap();
    let store = nodes::start(Some(&site), "16M");
    let root = busybox_image(store.files.path(), "root", &[("run", SCRIPT)]);
    let mut setup = Setup::program(root, words("busybox nc -l -p 70 -e /bin/sh /run"));
    (setup.net, setup.arbiter, setup.primary_options) = (true, Some(store.arbiter.clone()), words("-v v:/data"));
    let mut vm = setup.vm([0, 1].map(|host| Host::of(&site, host)));
    vm.follows.extend(words("--disk chain://v,format=volumes"));
    let pair = vm.pair().unwrap();
    let client =
        support::eventually("the server", || site.client().within(|| TcpStream::connect((GUEST, 70))).unwrap().ok());
    let mut answers = BufReader::new(&client).lines().map(Result::unwrap);
    (&client).write_all(b"first\nsecond\n").unwrap();
    assert_eq!(answers.nth(2).unwrap(), "stored second");

    reports(&pair.primary, "an idle disk", |status| (status.disk.as_ref()?.in_flight == 0).then_some(()));
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGSTOP));
    (&client).write_all(b"third\n").unwrap();
    // A guest that waited for its disk would have nothing to send.
    reports(&pair.primary, "packets that have waited for seconds", |status| {
        (status.disk.as_ref()?.trouble.is_some() && status.net.as_ref()?.tx_held > 0).then_some(())
    });
    client.set_nonblocking(true).unwrap();
    assert_eq!(client.peek(&mut [0]).map_err(|error| error.kind()), Err(ErrorKind::WouldBlock));
    client.set_nonblocking(false).unwrap();
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGCONT));
    assert_eq!(answers.next().unwrap(), "stored third");
}

#[test]
fn a_stop_waits_for_nodes_that_pause() {
    let store = nodes::start(None, "16M");
    let clerk = Clerk::start(&store, "");
    clerk.stores_without(&store, "third");
    let stop = lockstep(words(&format!("stop --grace 0 {}", clerk.hosts[0].address("console").unwrap())));
    let mut stop = Process::start("stop", stop, None).unwrap();
    // This is the pause, which is shorter than the disk's time-out.
    std::thread::sleep(std::time::Duration::from_secs(3));
    assert_eq!(stop.ended(), None);
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGCONT));
    stop.succeeds().unwrap();
    assert_eq!(stored(&store, "third"), b"third\n");
}

#[test]
fn a_health_check_passes_when_the_flushes_before_it_are_stable() {
    let store = nodes::start(None, "16M");
    let clerk = Clerk::start(&store, "");
    clerk.stores_without(&store, "third");
    clerk.withholds("third");
    store.nodes.iter().for_each(|node| node.process.signal(Signal::SIGCONT));
    for host in &clerk.hosts {
        reports(host, "its health", |status| (status.health == Some(Health::Healthy)).then_some(()));
    }
}

#[test]
fn a_stop_that_gives_up_writes_fails_withholds_their_outputs_and_replays() {
    let store = nodes::start(None, "16M");
    let log = store.files.path().join("run.lslog").display().to_string();
    let report = store.files.path().join("report.json");
    let mut clerk = Clerk::start(&store, &format!("--log {log} --outcome {}", report.display()));
    clerk.stores_without(&store, "third");
    // The guest ends by itself, but its status would claim the file.
    clerk.console.type_bytes(b"end\n");
    clerk.withholds("third");
    clerk.loses_writes_at("stop --grace 0");
    for host in &mut clerk.hosts {
        assert_eq!(host.ends().unwrap().code(), Some(0), "{:?}", host.said());
    }
    assert!(!clerk.console.seen().text().contains("stored third"));
    assert!(!std::fs::read_to_string(report).unwrap().contains("stored third"));

    let command = |line: String| Process::start("command", lockstep(words(&line)), None).unwrap().succeeds().unwrap();
    command(format!("replay {log} {}", clerk.vm.follows.join(" ")));
    assert!(command(format!("log {log}")).contains("done early"));
}

#[test]
fn promised_room_is_there_after_another_volume_has_filled_the_node_and_then_the_guest_is_told() {
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = SmallDisk::at(&files.path().join("disk"));
    let arbiter = files.path().display().to_string();
    let node = disk.node(1, &arbiter);
    node.process.address("NBD at").unwrap();
    let store = Store { nodes: vec![node], arbiter, files };
    support::eventually("the volume is created", || store.volume("create v --size 16M --chain 1").ok());
    store.volume("create other --size 1G --chain 1").unwrap();
    let clerk = Clerk::start(&store, "");
    // Nothing tells the paused guest's host that the room is gone.
    clerk.operates("pause");
    disk.shrink();
    let other = format!("nbd://{}/other", store.nodes[0].address);
    let fill = format!("qemu-img bench -w -f raw --pattern 7 -s 1M -d 1 -c 1000 {other}");
    support::eventually("the node is full", || run(&fill).err().filter(|error| error.to_string().contains("No space")));
    // A read waits until the node has written all that it has accepted.
    run(&format!("qemu-img bench -f raw -c 1 {other}")).unwrap();
    clerk.operates("resume");
    // The first batch is promised room, and its answer ends the promise. That must not come between the file's writes.
    clerk.stores_without(&store, "third");
    store.nodes[0].process.signal(Signal::SIGCONT);
    let answers = ["stored third", "lost third"];
    let answer = clerk.console.sees("an answer", |seen| answers.into_iter().find(|it| seen.text().contains(it)));
    assert_eq!(answer, "stored third");
    assert_eq!(stored(&store, "third"), b"third\n");
    clerk.console.type_bytes(b"fourth\n");
    clerk.console.shows("lost fourth");
    clerk.loses_writes_at("stop --grace 1");
    drop(clerk);
    drop(store.nodes);
    drop(disk);
}
