//! Tests agents with real hosts. `tests/agents/agents.rs` tests their decisions in a simulation.
//!
//! An agent cluster runs a VM on two of three hosts. When one host is lost, the third one protects the VM without an
//! operator, and the lost host becomes the spare when it is back. An operator moves the VM, gets specific errors for
//! impossible requests, and takes the VM out of the agents' control. An agent that is stopped or restarted loses
//! nothing and starts nothing twice.

use std::process::Command;
use std::time::{Duration, Instant};

use lockstep_agent::process_table::processes_of;
use lockstep_cluster::state::{Condition, View};
use lockstep_testbed::process::{Process, program};
use lockstep_testbed::store::{Node, address};
use nix::sys::signal::Signal;
use support::console::Console;
use support::linux::{busybox_image, redis_image};
use support::load::{Job, Load};
use support::{Random, eventually, seed};
use tokio::sync::watch;

use crate::agent_cluster::{Cluster, HOSTS};

/// A guest that prints a checksum of its input, and also prints by itself. The timeout is longer than in production,
/// because the tests share two processors.
const PROTECT: &str = "protect vm --memory 32 --timeout 1000 --guest transcript -- tick";

/// The console ports of a VM's hosts.
fn consoles(view: &View) -> Option<Vec<String>> {
    Some(view.vms.get("vm")?.replicas.iter().map(|side| side.control.clone()).collect())
}

fn spare([runner, protector]: [&str; 2]) -> &'static str {
    HOSTS.into_iter().find(|host| *host != runner && *host != protector).expect("three hosts")
}

#[test]
fn what_is_lost_is_made_up_for_without_a_person() {
    let mut random = Random::new(seed());
    let mut cluster = Cluster::start(3, 40);
    let said = cluster.does(PROTECT);
    let [runner, protector] = cluster.protected("vm", None);
    assert!(said.contains(&format!("vm: runs on {runner}, protected by {protector}")), "{said}");

    // The host that runs the VM dies, with its agent.
    let console = Console::attach(&cluster.sees("two sides", consoles), None);
    let mut load = Load::begin(Job::Typing, console, &mut random);
    load.work_for(Duration::from_millis(200), &mut random);
    let third = spare([runner, protector]);
    let died = Instant::now();
    cluster.agents.kill(runner);
    let now = cluster.protected("vm", Some(runner));
    println!("protected again {} ms after the death of the host that ran it", died.elapsed().as_millis());
    assert_eq!(now, [protector, third]);
    load.work_for(Duration::from_millis(200), &mut random);

    // The dead host returns without processes and is the spare. When the backup dies, the spare takes its place.
    cluster.agents.agent(runner).restart().unwrap();
    cluster.lists(runner);
    assert_eq!((cluster.protected("vm", None), cluster.agents.replicas(runner)), (now, vec![]));
    let died = Instant::now();
    cluster.agents.kill(third);
    assert_eq!(cluster.protected("vm", Some(third)), [protector, runner]);
    println!("protected again {} ms after the death of the host that protected it", died.elapsed().as_millis());

    // The guest continued through all failures. When it ends, its processes end too, and no agent starts new ones.
    load.finish(&mut random);
    let ended = |view: &View| {
        let vm = &view.vms["vm"];
        vm.placement.as_ref()?.is.ended.clone().filter(|_| vm.replicas.is_empty())
    };
    cluster.sees("how it has ended", ended);
    assert!(cluster.refuses("place vm --primary alpha").contains("no host runs `vm`"));
    // An operator boots it again.
    cluster.does("protect vm --boot-anew");
    cluster.protected("vm", Some(third));
}

/// The hosts with the VM die at the same moment. Storage nodes have its log, so the third host restores it. Then that
/// host dies as well, and is the first one to return.
#[test]
fn a_vm_with_a_log_outlives_all_its_hosts() {
    let mut random = Random::new(seed());
    let mut cluster = Cluster::start(1, 40);
    let files = tempfile::tempdir().unwrap();
    let node = |id: usize| Node::start(id, files.path().join(id.to_string()), cluster.agents.arbiter()).unwrap();
    let nodes: Vec<Node> = (1..=3).map(node).collect();
    nodes.iter().for_each(|node| support::is_listed(&node.process));
    cluster.does(&PROTECT.replace("--timeout", "--log-quorum 2/3 --timeout"));
    let [runner, protector] = cluster.protected("vm", None);
    let (hosts, followed) = watch::channel(cluster.sees("two sides", consoles));
    let mut load = Load::begin(Job::Typing, Console::follow(followed, None), &mut random);
    load.work_for(Duration::from_millis(200), &mut random);

    let third = spare([runner, protector]);
    let lost = Instant::now();
    for host in [runner, protector] {
        cluster.agents.signal(host, Signal::SIGKILL);
    }
    let restored = |host: &'static str| {
        move |view: &View| Some(vec![view.vms["vm"].runner().filter(|side| side.host == host)?.control.clone()])
    };
    hosts.send_replace(cluster.sees("the third host runs it", restored(third)));
    println!("restored {} ms after the loss of both hosts", lost.elapsed().as_millis());
    load.work_for(Duration::from_millis(200), &mut random);

    cluster.agents.kill(third);
    cluster.agents.kill(runner);
    cluster.agents.agent(runner).restart().unwrap();
    hosts.send_replace(cluster.sees("the host that is back runs it", restored(runner)));
    cluster.agents.kill(protector);
    cluster.agents.agent(protector).restart().unwrap();
    assert_eq!(cluster.protected("vm", None), [runner, protector]);
    load.finish(&mut random);
}

/// An agent starts its host's storage node again. The node has the number that its data belong to, and outlives the
/// agent.
#[test]
fn an_agent_keeps_a_storage_node() {
    let mut cluster = Cluster::start(1, 40);
    let files = tempfile::tempdir().unwrap();
    cluster.agents.boot("delta", None, &format!("--store {} --address {}", files.path().display(), address())).unwrap();
    let created = || cluster.agents.lockstep("volume create v --size 1M --chain 1").is_ok_and(|it| it.status.success());
    eventually("node 1 has a volume", || created().then_some(()));
    let node = cluster.agents.replicas("delta");
    cluster.agents.signal_replicas("delta", Signal::SIGKILL);
    let another = || Some(cluster.agents.replicas("delta")).filter(|now| now.len() == 1 && *now != node);
    let node = eventually("it runs again", another);
    cluster.agents.agent("delta").kill();
    // As if it was killed before it had recorded the node.
    let record = cluster.agents.data("delta").join("storage.node");
    std::fs::remove_file(&record).unwrap();
    cluster.agents.agent("delta").restart().unwrap();
    cluster.lists("delta");
    let is_back = || cluster.does("volume status v --json").contains(r#""is_reachable":true"#).then_some(());
    eventually("the same node has the volume", is_back);
    assert_eq!(cluster.agents.replicas("delta"), node);
}

#[test]
fn a_linux_program_goes_on_wherever_its_host_is_lost() {
    let mut cluster = Cluster::start(1, 1024);
    let root = redis_image();
    let program = "--env A=b --workdir /tmp -- redis-server --save 3600 1";
    cluster.does(&format!("protect vm --root {root} --memory 300 --timeout 1000 {program}"));
    let [runner, protector] = cluster.protected("vm", None);
    cluster.agents.kill(runner);
    assert_eq!(cluster.protected("vm", Some(runner)), [protector, spare([runner, protector])]);
    assert!(cluster.refuses("protect other --workdir /tmp").contains("--root"));
    assert!(cluster.refuses(&format!("protect other --root {root} --memory 200")).contains("at least 272 MiB"));
    assert!(cluster.refuses("protect other --root redis.img").contains("absolute path"));
}

#[test]
fn a_person_moves_it_and_takes_it_back() {
    let cluster = Cluster::start(1, 96);
    cluster.does(&format!("{PROTECT} now").replace(" --timeout", " --primary alpha --backup beta --timeout"));
    assert_eq!(cluster.protected("vm", None), ["alpha", "beta"]);
    let generation = |view: &View| Some(view.vms["vm"].generation());
    let first = cluster.sees("a generation", generation);

    // Move the primary to a host without a process of the VM, and the backup to the old primary's host.
    cluster.does("place vm --primary gamma --backup alpha");
    assert_eq!(cluster.protected("vm", Some("beta")), ["gamma", "alpha"]);
    assert!(cluster.sees("a generation", generation) > first);
    cluster.does("place vm --primary alpha");
    assert_eq!(cluster.protected("vm", None)[0], "alpha");
    cluster.does("place vm --backup beta");
    assert_eq!(cluster.protected("vm", None), ["alpha", "beta"]);

    // Impossible requests.
    let big = cluster.refuses("protect big --memory 200 --guest idle");
    assert!(HOSTS.iter().all(|host| big.contains(&format!("{host}: "))), "{big}");
    assert!(big.contains("64 of 96 MiB are free, 200 are needed") && big.contains("96 of 96"), "{big}");
    let meets = cluster.refuses("protect other --memory 32 --guest idle --avoid vm --primary alpha");
    assert!(meets.contains("host alpha cannot run `other`: `vm` runs there"), "{meets}");
    let same = cluster.refuses("place vm --primary alpha --backup alpha");
    assert!(same.contains("cannot be on the same host, alpha"), "{same}");
    let unknown = cluster.refuses("place vm --backup delta");
    assert!(unknown.contains("cannot be moved to delta: there is no such host"), "{unknown}");
    assert!(cluster.refuses("place nothing --backup beta").contains("there is no VM `nothing`"));
    let view = cluster.agents.view().expect("a view");
    assert!(!view.vms.contains_key("big") && !view.vms.contains_key("other"), "what was refused has left something");

    // A VM that avoids another one is placed on another host, and cannot be moved to the same one.
    cluster.does("protect other --memory 32 --guest idle --avoid vm --backups 0");
    let other = |view: &View| Some(view.vms["other"].runner()?.host.clone());
    assert_eq!(cluster.sees("where the other one runs", other), "gamma");
    let meets = cluster.refuses("place vm --primary gamma");
    assert!(meets.contains("cannot be moved to gamma: `other` runs there"), "{meets}");
    cluster.does("stop other");
    cluster.does("forget other");
    cluster.sees("nothing of it is kept", |view| (!view.vms.contains_key("other")).then_some(()));

    // Run without a backup, with one again, and without the agents. The VM continues each time.
    cluster.does("unprotect vm");
    let alone = |view: &View| {
        let vm = &view.vms["vm"];
        (vm.condition() == Condition::Unprotected && vm.replicas.len() == 1).then(|| vm.replicas[0].host.clone())
    };
    assert_eq!(cluster.sees("it runs alone", alone), "alpha");
    cluster.does("protect vm --backups 1");
    let [runner, protector] = cluster.protected("vm", None);
    cluster.does("forget vm");
    let forgotten = |view: &View| {
        let vm = &view.vms["vm"];
        (vm.spec.is_none() && vm.placement.is_none()).then_some(())
    };
    cluster.sees("this VM is not managed", forgotten);
    cluster.agents.signal_replicas(protector, Signal::SIGKILL);
    assert_eq!(cluster.sees("it runs alone", alone), runner);
    assert!(cluster.refuses("unprotect vm").contains("`vm` is not managed by the agents"));

    // `unprotect --forget` keeps the backup, and the generation of a VM that does not run.
    cluster.does("protect vm");
    let hosts = cluster.protected("vm", None);
    cluster.does("unprotect vm --forget");
    cluster.sees("this VM is not managed", forgotten);
    assert_eq!(cluster.protected("vm", None), hosts);
    cluster.does("protect vm");
    cluster.does("stop vm");
    cluster.does("unprotect vm --forget");
    cluster.sees("only its register is left", |view| forgotten(view).and(view.vms["vm"].register.clone()));
}

#[test]
fn an_agent_that_stands_still_or_starts_again_does_nothing_twice() {
    let mut cluster = Cluster::start(1, 40);
    cluster.does(&PROTECT.replace("--timeout", "--protect checkpoint=20 --timeout"));
    let [runner, protector] = cluster.protected("vm", None);
    assert!(cluster.does("status vm").contains("checkpoint=20"));
    let generation = |view: &View| Some(view.vms["vm"].generation());
    let before = cluster.sees("a generation", generation);

    // Ctrl-C only ends the agent. The next agent finds the VM's processes and keeps them.
    let processes = HOSTS.map(|host| cluster.agents.replicas(host));
    for host in [runner, protector] {
        cluster.agents.agent(host).signal(Signal::SIGINT);
        assert!(cluster.agents.agent(host).ends().unwrap().success());
        let said = cluster.agents.agent(host).said();
        assert!(said.iter().any(|line| line.ends_with("these VMs keep running here: vm")), "{said:?}");
        cluster.agents.agent(host).restart().unwrap();
        cluster.lists(host);
    }
    assert_eq!(cluster.protected("vm", None), [runner, protector]);
    assert_eq!(HOSTS.map(|host| cluster.agents.replicas(host)), processes);
    // A second agent on the same host is refused.
    let data = cluster.refuses(&format!("agent --host {runner} --data {}", cluster.agents.data(runner).display()));
    assert!(data.contains("another agent uses the directory"), "{data}");

    // The agent in charge of the VM is stopped, and the backup is lost. Another agent acts, and the stopped one later
    // finds nothing to do.
    cluster.agents.agent(runner).signal(Signal::SIGSTOP);
    cluster.agents.signal_replicas(protector, Signal::SIGKILL);
    let now = cluster.sees("protected without its agent", |view| {
        let vm = &view.vms["vm"];
        let side = vm.runner().filter(|_| vm.condition() == Condition::Protected)?;
        (vm.generation() > before).then(|| side.peer.clone())
    });
    let after = cluster.sees("a generation", generation);
    cluster.agents.agent(runner).signal(Signal::SIGCONT);
    let asleep = |line: &str| line.contains("this agent was suspended").then_some(());
    cluster.agents.agent(runner).hears("that it was asleep", asleep).unwrap();
    cluster.lists(runner);

    // The backup's host is stopped with everything on it until the third host protects the VM. When it resumes, its
    // process ends.
    let now = now.as_deref().and_then(|host| HOSTS.into_iter().find(|name| *name == host)).expect("a standby");
    let next = spare([runner, now]);
    cluster.agents.signal(now, Signal::SIGSTOP);
    let healed = |view: &View| {
        let vm = &view.vms["vm"];
        let side = vm.runner().filter(|_| vm.condition() == Condition::Protected)?;
        (side.host == runner && side.peer.as_deref() == Some(next)).then_some(())
    };
    cluster.sees("the third host protects it", healed);
    cluster.agents.signal(now, Signal::SIGCONT);
    eventually("what was asleep goes away", || cluster.agents.replicas(now).is_empty().then_some(()));
    assert_eq!(cluster.protected("vm", Some(now)), [runner, next]);
    assert!(cluster.sees("a generation", generation) > after);
    cluster.does("stop vm");
}

/// `root` is the one user who may use /dev/kvm on every host.
#[test]
fn a_vm_runs_as_the_user_that_its_agent_names_or_as_one_of_its_own() {
    let mut cluster = Cluster::of(&["alpha"], 40);
    cluster.agents.boot("beta", None, "--capacity 40 --run-as root").unwrap();
    cluster.lists("beta");
    cluster.does(PROTECT);
    cluster.protected("vm", None);
    let user_on = |host| {
        let replica = cluster.agents.replicas(host)[0];
        let status = std::fs::read_to_string(format!("/proc/{replica}/status")).expect("it runs");
        let user = status.lines().find_map(|line| line.strip_prefix("Uid:")?.split_whitespace().next()?.parse().ok());
        (user, replica.as_raw())
    };
    let (own, process) = user_on("alpha");
    assert_eq!((own, user_on("beta").0), (Some(0x7000_0000 + process), Some(0)));
}

/// An upgrade replaces the program while agents run. They start the new one, and their own while there is none.
#[test]
fn an_agent_starts_processes_after_its_program_was_replaced() {
    let mut cluster = Cluster::of(&["alpha"], 40);
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [installed, new, used] = ["lockstep", "new", "used"].map(|name| directory.path().join(name));
    std::fs::hard_link(program(), &installed).unwrap();
    cluster.agents.boot_at(&installed, "beta", None, "--capacity 40").unwrap();
    cluster.lists("beta");
    cluster.does(&PROTECT.replace("--timeout", "--primary alpha --timeout"));
    let gets_another_backup = || {
        let before = cluster.sees("a generation", |view| Some(view.vms["vm"].generation()));
        cluster.agents.signal_replicas("beta", Signal::SIGKILL);
        cluster.sees("another standby", |view| {
            let vm = &view.vms["vm"];
            cluster.agents.hosts_of(vm).filter(|_| vm.generation() > before)
        });
    };
    std::fs::remove_file(&installed).unwrap();
    gets_another_backup();

    let script = format!("#!/bin/sh\ntouch '{}'\nexec '{}' \"$@\"\n", used.display(), program().display());
    std::fs::write(&new, script).unwrap();
    // Another process writes the file: a thread of this one that forks could keep it open, and so busy.
    assert!(Command::new("install").args([&new, &installed]).status().unwrap().success());
    gets_another_backup();
    assert!(used.exists(), "the new program was not started");
}

/// The program of another release knows no launch of this agent. `LOCKSTEP_RELEASED` may name a real one.
#[test]
fn another_program_boots_a_guest_from_options_and_gets_its_variables_apart() {
    let mut cluster = Cluster::of(&["alpha"], 40);
    let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let [installed, new, words] = ["lockstep", "new", "words"].map(|name| directory.path().join(name));
    std::fs::hard_link(program(), &installed).unwrap();
    cluster.agents.boot_at(&installed, "beta", None, "--capacity 400").unwrap();
    cluster.lists("beta");
    let other = std::env::var_os("LOCKSTEP_RELEASED").map_or_else(program, Into::into);
    let script = format!("#!/bin/sh\necho \"$@\" >>'{}'\nexec '{}' \"$@\"\n", words.display(), other.display());
    std::fs::write(&new, script).unwrap();
    std::fs::remove_file(&installed).unwrap();
    assert!(Command::new("install").args([&new, &installed]).status().unwrap().success());

    let image = busybox_image(directory.path(), "image", &[]);
    let guest = format!("--root {image} --memory 300 --env A=\"\\é=secret -- busybox sleep 1000");
    cluster.does(&format!("protect vm --backups 0 --timeout 2000 {guest}"));
    assert!(cluster.does("exec vm busybox env").contains("A=\"\\é=secret\n"));
    let words = std::fs::read_to_string(words).unwrap();
    assert!(words.contains("--memory 300") && !words.contains("secret"), "{words}");
}

#[test]
fn the_same_path_in_another_mount_namespace_is_another_agents_directory() {
    let directory = tempfile::tempdir().unwrap();
    let start = |prepare: &str| {
        let mut command = Command::new("unshare");
        command.args(["--mount", "sh", "-c", &format!("{prepare} && echo ready >&2 && exec sleep infinity")]);
        command.env("TMPDIR", directory.path().join(""));
        let process = Process::start("a daemon", command, None).unwrap();
        process.hears("it is ready", |line| line.contains("ready").then_some(())).unwrap();
        process
    };
    let (own, _foreign) = (start("true"), start("mount -t tmpfs none $TMPDIR"));
    let found = || Some(processes_of(directory.path()).unwrap()).filter(|found| !found.is_empty());
    assert_eq!(eventually("a process is found", found), [own.pid().as_raw() as u32]);
}
