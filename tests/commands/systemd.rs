//! Tests the Debian package and its units under the real systemd: set-up, restart, reboot, shutdown and removal.

use serde_json::{Value, json};
use support::computers::{Computers, Layout};
use support::eventually;
use support::readme::HOSTS;
use support::registry::{Image, Registry};

/// Notes each boot and each stop signal. It needs time for the second, does not flush it, and ends with status 0.
const DIARIST: &str =
    "trap 'sleep 1; echo saved >>/data/story; exit 0' TERM; echo boot >>/data/story; sync; sleep 9999 & wait";
const IS_HEALTHY: &str = "lockstep cluster status --check";

/// Hosts that have only the package's program. The first has the image `diarist:1`.
fn with_package(hosts: &[&str]) -> Computers {
    let registry = Registry::start();
    registry.push("diarist:1", &Image::busybox(json!({ "Cmd": ["/bin/sh", "-c", DIARIST] })));
    let mut computers = Computers::up(Layout::Booted, hosts);
    let build = "TMPDIR=/mnt/shared PROGRAM=/mnt/lockstep DPKG_DEB_COMPRESSOR_TYPE=none packaging/debian /mnt/shared";
    computers.run(hosts[0], &format!("rm /mnt/bin/lockstep; {build}"));
    hosts.iter().for_each(|host| drop(computers.run(host, "dpkg --install --no-triggers /mnt/shared/*.deb")));
    computers.reach_registry(hosts[0], &registry);
    computers.run(hosts[0], "lockstep image pull diarist:1");
    computers
}

/// `last`: options with which the last host joins.
fn cluster(last: &str) -> Computers {
    let computers = with_package(&HOSTS);
    let join = computers.start("a", "lockstep cluster init").line_with("lockstep cluster join");
    computers.run("b", &join);
    computers.run("c", &format!("{join} {last}"));
    computers
}

fn protect(computers: &Computers, vm: &str, options: &str) {
    computers.run("a", &format!("lockstep protect {vm} -m 272 -v {vm}:/data --timeout 3000 {options} diarist:1"));
    tells(computers, vm, "boot");
}

#[track_caller]
fn tells(computers: &Computers, vm: &str, story: &str) {
    let read = format!("lockstep exec {vm} -- sh -c 'echo $(cat /data/story)' 2>/dev/null");
    let boots = |text: &str| text.matches("boot").count();
    let told = eventually(story, || computers.start("a", &read).ends().ok().filter(|told| boots(told) >= boots(story)));
    assert_eq!(told.trim(), story, "{}", computers.run("a", &format!("lockstep events {vm}")));
}

fn of_each_vm(computers: &Computers, field: &str) -> Vec<Value> {
    let all = computers.run("b", "lockstep vms --json 2>/dev/null");
    all.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON")[field].take()).collect()
}

fn boot_all(computers: &Computers) {
    HOSTS.iter().for_each(|host| drop(computers.run(host, "true")));
}

#[test]
fn a_cluster_is_set_up_restarted_rebooted_shut_down_and_removed() {
    let computers = &cluster("");
    let unit = computers.run("a", "systemctl show --property FragmentPath,UnitFileState lockstep-cluster");
    assert!(unit.contains("/lib/systemd/system/") && unit.contains("=enabled"), "{unit}");
    protect(computers, "logged", "--primary a --backup b");
    protect(computers, "plain", "--primary a --backup c --log-quorum none --restart on-failure");
    computers.prints("a", IS_HEALTHY, "");

    let generations = of_each_vm(computers, "generation");
    computers.run("a", "systemctl restart lockstep-cluster");
    computers.prints("a", IS_HEALTHY, "");
    assert_eq!(of_each_vm(computers, "generation"), generations);

    computers.reboot("a");
    for vm in ["logged", "plain"] {
        let events = computers.run("b", &format!("lockstep events {vm}"));
        assert!(events.contains("took over from a as asked") && !events.contains("from a, unprotected"), "{events}");
    }
    computers.prints("a", IS_HEALTHY, "");

    computers.run("a", "for vm in logged plain; do lockstep exec $vm -- sh -c 'echo written >>/data/story'; done");
    computers.shut_down(&HOSTS);
    boot_all(computers);
    tells(computers, "logged", "boot written");
    tells(computers, "plain", "boot written saved boot");

    computers.run("a", "for vm in logged plain; do lockstep rm --force $vm; lockstep volume delete $vm; done");
    computers.run("a", "lockstep cluster remove c");
    computers.prints("c", "! pgrep -x lockstep && ! systemctl is-enabled lockstep-cluster", "disabled");
    computers.run("c", "dpkg --purge --no-triggers lockstep");
    computers.reboot("c");
    assert_eq!(computers.run("c", "systemctl list-units --all --no-legend 'lockstep*'"), "");
}

#[test]
fn two_hosts_and_a_witness_shut_down_one_by_one_or_together() {
    let computers = &cluster("--witness");
    protect(computers, "db", "--primary a --backup b --restart always");
    // This one has no volume.
    let service = "{image: diarist:1, mem_limit: 272m, working_dir: /data, restart: always}";
    computers.run("a", &format!("echo 'services: {{app: {service}}}' >compose.yaml; lockstep compose -p shop up -d"));
    tells(computers, "shop-app", "boot");
    HOSTS.iter().for_each(|host| computers.shut_down(&[host]));
    boot_all(computers);
    tells(computers, "db", "boot saved boot");
    tells(computers, "shop-app", "boot saved boot");
    computers.prints("a", IS_HEALTHY, "");
    computers.shut_down(&HOSTS);
    boot_all(computers);
    tells(computers, "db", "boot saved boot saved boot");
    tells(computers, "shop-app", "boot saved boot saved boot");
}

#[test]
fn vms_return_without_the_last_of_three_hosts_that_were_shut_down_in_turn() {
    let computers = &cluster("");
    protect(computers, "plain", "--primary a --backup b --log-quorum none --restart always");
    protect(computers, "logged", "--primary a --backup b");
    HOSTS.iter().for_each(|host| computers.shut_down(&[host]));
    HOSTS[..2].iter().for_each(|host| drop(computers.run(host, "true")));
    tells(computers, "logged", "boot");
    computers.run("a", "lockstep exec logged -- sh -c 'echo >/data/probe; sync'");
    tells(computers, "plain", "boot saved boot");
}

#[test]
fn without_the_witness_a_vm_outlives_a_reboot_and_needs_only_a_current_copy() {
    let computers = &cluster("--witness");
    computers.run("b", "systemctl set-environment LOCKSTEP_CPU_MODEL=2; systemctl restart lockstep-cluster");
    computers.prints("a", IS_HEALTHY, "");
    protect(computers, "db", "--primary a --backup b --restart always");
    computers.shut_down(&["c"]);
    computers.reboot("a");
    tells(computers, "db", "boot");
    computers.prints("a", "lockstep volume status db", "2 of 2 copies");
    ["a", "b"].iter().for_each(|host| computers.shut_down(&[host]));
    ["a", "c"].iter().for_each(|host| drop(computers.run(host, "true")));
    tells(computers, "db", "boot saved boot");
    // This agent has never seen the other host, but the guest is ready for its processor.
    assert!(computers.run("a", "pgrep --list-full --exact lockstep").contains("--mixed-hosts"));

    // That boot has left the other copy behind.
    computers.shut_down(&["a"]);
    computers.prints("b", "lockstep cluster status", "a: start it: it has the newest data of volume db");
    computers.refuses("b", "lockstep cluster remove a", "lockstep cluster recover --accept-incomplete db");
}

#[test]
fn the_units_of_a_host_that_is_set_up_by_hand_survive_a_reboot() {
    let mut computers = with_package(&["a"]);
    let set_up = r#"lockstep keys init; lockstep keys issue --role host,storage,arbiter a
        install -m 600 lockstep-keys/a.pem /etc/lockstep/keys.pem
        printf 'id = 1\npeers = ["1=10.0.1.1:7710"]\n' >/etc/lockstep/arbiter.toml
        printf 'arbiter = "zk://10.0.1.1"\nstore = "/var/lib/lockstep/store"\n' >/etc/lockstep/agent.toml
        systemctl enable --now lockstep-arbiter lockstep-agent"#;
    computers.run("a", set_up);
    computers.variables.push(("LOCKSTEP_ARBITER".into(), "zk://10.0.1.1".into()));
    computers.prints("a", "lockstep volume create probe --size 1M --chain 1", "");
    protect(&computers, "db", "--backups 0 --restart always");
    computers.reboot("a");
    tells(&computers, "db", "boot saved boot");
}

#[test]
fn a_service_of_compose_without_a_cluster_is_stopped_at_a_reboot() {
    let computers = with_package(&["a"]);
    let file = "services: {db: {image: 'diarist:1', mem_limit: 272m, restart: on-failure, volumes: ['./data:/data']}}";
    computers.run("a", &format!("echo \"{file}\" >compose.yaml; lockstep compose up -d"));
    let story = "lockstep compose exec db sh -c 'echo $(cat /data/story).'";
    computers.prints("a", story, "boot.");
    computers.reboot("a");
    computers.prints("a", story, "boot saved boot.");
}
