//! Tests that history, recordings, output and images give way on real file systems, and that `lockstep df` shows them.

use std::collections::BTreeSet;

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::eventually;
use support::registry::{Image, Registry};

const MIB: u64 = 1 << 20;

/// The JSON lines of a command. `None`: it has failed.
fn lines(computers: &Computers, command: &str) -> Option<Vec<Value>> {
    let output = computers.start("a", &format!("lockstep {command} --json 2>/dev/null")).ends().ok()?;
    Some(output.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect())
}

/// A figure of one kind in a host's line of `lockstep df`.
#[track_caller]
fn figure(host: &Value, kind: &str, name: &str) -> u64 {
    let mut rows = host["file_systems"].as_array().unwrap().iter().flat_map(|disk| disk["usage"].as_array().unwrap());
    rows.find(|row| row["kind"] == kind).and_then(|row| row[name].as_u64()).unwrap_or_else(|| panic!("{kind}: {host}"))
}

/// Waits until a shell command succeeds on `a`.
#[track_caller]
fn until(computers: &Computers, command: &str) {
    eventually(command, || computers.start("a", command).ends().ok());
}

/// Waits until the nodes have had `made` snapshots of a VM, and keep `kept` at most.
#[track_caller]
fn keeps(computers: &Computers, vm: &str, made: usize, kept: usize) {
    let mut seen = BTreeSet::new();
    eventually(&format!("the nodes keep {kept} of {made} snapshots of `{vm}`"), || {
        let mut snapshots = lines(computers, &format!("history {vm}"))?;
        seen.extend(snapshots.iter().map(|snapshot| snapshot["entry"].as_u64()));
        snapshots.retain(|snapshot| snapshot["archive"].is_null());
        (seen.len() >= made && snapshots.len() <= kept).then_some(())
    });
}

#[test]
fn history_gives_way_to_a_volume_and_to_its_budget() {
    let registry = Registry::start();
    registry.push("busybox:1", &Image::busybox(json!({})));
    let mut computers = Computers::up(Layout::Routed, &["a"]);
    computers.reach_registry("a", &registry);
    computers.variables.push(("LOCKSTEP_ARBITER".into(), "zk://127.0.0.1:2181".into()));
    computers.start("a", "lockstep arbiter --id 1 --peers 1=127.0.0.1:7710");
    computers.start("a", "lockstep agent --address 127.0.0.1");
    until(&computers, "lockstep hosts --json | grep -q capacity");
    // It does not share the agent's images, as if it were on another host.
    let start_node = |options: &str| {
        let place = "XDG_CACHE_HOME=/root/node TMPDIR=/var/lib/lockstep";
        let node = "lockstep store --id 1 --listen 127.0.0.1:7720 --keep-free 300M";
        computers.start("a", &format!("echo $$ >/root/node.pid; exec env {place} {node} {options}"))
    };
    let node = start_node("--snapshot-every 1");
    until(&computers, "lockstep volume create data --size 64M --chain 1");
    let protect = |vm: &str, options: &str, script: &str| {
        let protect = format!("lockstep protect {vm} -m 300 --backups 0 --log-quorum 1/1 {options} busybox:1");
        computers.run("a", &format!("{protect} sh -c 'trap exit TERM; {script}; while sleep 0.2; do :; done'"));
    };

    // Nobody can restore the earlier states of a VM with a disk.
    protect("db", "-v data:/data", "true");
    keeps(&computers, "db", 5, 2);
    computers.run("a", "lockstep stop db");

    protect("cache", "", "dd if=/dev/urandom of=/tmp/cache bs=1M count=50");
    let usage = || lines(&computers, "df --store /var/lib/lockstep/store-1").expect("the usage").remove(0);
    eventually("a long history", || (figure(&usage(), "history", "reclaimable_bytes") > 600 * MIB).then_some(()));
    let sum = computers.run("a", "lockstep exec cache -- md5sum /tmp/cache");
    computers.run("a", "lockstep volume create large --size 1G --chain 1");
    computers.leave_room("a", 250 * MIB);
    until(&computers, "qemu-img info nbd://127.0.0.1/large");
    computers.run("a", "qemu-img bench -f raw -w -c 320 -s 1M -d 4 --pattern 7 nbd://127.0.0.1/large");
    assert!(figure(&usage(), "volumes", "used_bytes") > 320 * MIB);

    // What is left restores the VM, and the node starts beside the image that it has fetched.
    computers.make_room("a");
    eventually("new history", || (figure(&usage(), "history", "reclaimable_bytes") > 100 * MIB).then_some(()));
    computers.run("a", "ls /var/lib/lockstep/store-1/images/*.img; mkdir /root/archive; kill $(cat /root/node.pid)");
    node.ends().unwrap();
    // No archive keeps up with a large snapshot each second.
    start_node("--snapshot-every 0 --history-budget 0 --archive file:///root/archive");
    let vms = lines(&computers, "vms").expect("the VMs");
    let pid = &vms.iter().find(|vm| vm["name"] == "cache").unwrap()["sides"][0]["record"]["process"]["pid"];
    computers.run("a", &format!("kill -9 {pid}"));
    until(&computers, &format!("lockstep exec cache -- md5sum /tmp/cache | grep {}", &sum[..32]));
    keeps(&computers, "cache", 2, 1);
    assert!(lines(&computers, "history cache").unwrap()[0]["archive"].is_string(), "it is archived first");
}

#[test]
fn an_agents_files_give_way_and_df_shows_every_host() {
    let computers = Computers::up(Layout::RoutedWithSystemd, &["a", "b"]);
    let alone = computers.run("a", "lockstep volume create --local v --size 1M; lockstep df");
    assert!(alone.starts_with("a: /") && alone.contains("\nrecordings  0 B"), "{alone}");
    let options = "recording-budget = '25M'\\noutput-budget = '3M'\\nimage-budget = '15M'\\nhistory-budget = '1G'";
    computers.run("a", &format!("mkdir -p /etc/lockstep; printf \"{options}\" >/etc/lockstep/agent.toml"));
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    computers.run("b", &join);

    // Three files of each kind, of which the first is the oldest.
    let in_agent = |script: &str| format!("cd /var/lib/lockstep/cluster/agent; {script}");
    let make = "mkdir -p images vm.files/logs vm.files/recordings
        put() { head -c $1 /dev/zero >new; touch -d \"2020-01-0$n\" new; mv new $2; }
        for n in 1 2 3; do
            put 10M images/$n.img; put 10M vm.files/recordings/2020010${n}T000000.000Z-1s-request.log
            put 2M vm.files/logs/0000000000000001-000000000000000$n
        done";
    computers.run("a", &in_agent(make));
    let has = |files: &str| {
        let list = "ls images; ls vm.files/recordings | cut -c 8; ls vm.files/logs | cut -c 33";
        until(&computers, &in_agent(&format!("test \"$(echo $({list}))\" = '{files}'")));
    };
    has("3.img 2 3 2 3");
    let hosts = lines(&computers, "df").expect("the usage");
    assert_eq!(hosts.iter().map(|host| host["state"].clone()).collect::<Vec<_>>(), ["up", "up"]);
    for (kind, expected) in [("recordings", [20, 20, 25]), ("output", [4, 2, 3]), ("images", [10, 10, 15])] {
        let found = ["used_bytes", "reclaimable_bytes", "budget_bytes"].map(|name| figure(&hosts[0], kind, name) / MIB);
        assert_eq!(found, expected, "{kind}");
    }
    assert_eq!(figure(&hosts[0], "history", "budget_bytes"), 1 << 30);
    assert!(figure(&hosts[0], "volumes", "used_bytes") > 0 && figure(&hosts[0], "arbiter", "used_bytes") > 0);

    // Only the guest's last output stays.
    computers.leave_room("a", 100 * MIB);
    has("3");
    computers.crash("b");
    let text = computers.run("a", "lockstep df");
    assert!(text.contains("a: /var/lib/lockstep has 1") && text.contains("\nb: it does not answer\n"), "{text}");
}
