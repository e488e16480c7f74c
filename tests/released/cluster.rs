//! The files of a whole cluster open: its keys and roster, its arbiter's records, a named volume, a network, a VM's
//! output, an address on the LAN, a pulled image, snapshots, schedules and notifications. So do those of Compose on a
//! lone machine, with a project that has moved in from Docker.

use std::net::TcpListener;

use lockstep_cluster::state::Condition;
use lockstep_testbed::agents::Agents;
use lockstep_testbed::site::Site;
use serde_json::Value;
use support::computers::{Computers, Layout};
use support::eventually;
use support::receiver::Receiver;

use crate::stored::{NEWEST, RELEASES, Release};

/// Makes two tests of each function: one for the newest release, and one for the older ones since the given number.
macro_rules! tests {
    ($($name:ident since $first:literal,)*) => {
        mod newest {
            $(#[test]
            fn $name() {
                super::$name(super::NEWEST);
            })*
        }

        mod older {
            $(#[test]
            fn $name() {
                super::older_since($first).for_each(super::$name);
            })*
        }
    };
}

tests! {
    a_cluster_starts_again_from_the_records_of_its_arbiter_and_its_agents since "0.1",
    a_cluster_starts_again_from_the_files_of_its_host since "0.3",
    a_project_of_a_lone_machine_starts_again_and_is_unchanged since "0.4",
    a_project_from_docker_keeps_its_link_and_its_grown_volume_and_moves_back since "0.8",
}

fn older_since(number: &str) -> impl Iterator<Item = Release> {
    let older = RELEASES.into_iter().filter(|release| release.number != NEWEST.number);
    older.filter(move |release| release.is_at_least(number)).inspect(|release| println!("release {}", release.number))
}

/// Whether JSON values have all that the released ones have, apart from the ports that the system chooses.
fn covers(now: &str, released: &str) -> bool {
    fn has(now: &Value, released: &Value) -> bool {
        match released {
            Value::Object(fields) => fields.iter().all(|(name, it)| now.get(name).is_some_and(|now| has(now, it))),
            Value::Array(all) => all.iter().enumerate().all(|(at, it)| now.get(at).is_some_and(|now| has(now, it))),
            _ => now == released,
        }
    }
    let all =
        |text| Value::from_iter(serde_json::Deserializer::from_str(text).into_iter::<Value>().map(Result::unwrap));
    has(&all(now), &all(released))
}

fn a_cluster_starts_again_from_the_records_of_its_arbiter_and_its_agents(release: Release) {
    const ARBITER: &str = "zk://127.0.0.1:2181";
    // The records have addresses, which are free in this network namespace.
    let site = Site::new(0, 0).unwrap();
    let stored = release.unpack(Some(site.client()));
    let _arbiter = stored.start("arbiter --id 1 --peers 1=127.0.0.1:2888 --client 127.0.0.1:2181 --data arbiter");
    let cluster = Agents::follow(ARBITER, stored.namespace.clone()).unwrap();
    let view = cluster.sees("the records", |view| view.vms.contains_key("web").then(|| view.clone())).unwrap();
    assert_eq!(view.unreadable, []);
    let vm = &view.vms["web"];
    let (spec, placement) = (&vm.spec.as_ref().unwrap().is, &vm.placement.as_ref().unwrap().is);
    let guest = spec.guest.as_ref().unwrap();
    assert_eq!((guest.name.as_str(), &guest.arguments[..]), ("transcript", &["hz=50".to_owned()][..]));
    assert_eq!((spec.memory_mib, spec.timeout_ms, spec.require["rack"].as_str()), (16, 5000, "7"));
    assert_eq!((placement.primary.as_deref(), placement.standby.as_deref()), (Some("alpha"), Some("beta")));
    assert_eq!(vm.register.as_ref().unwrap().host_name, "alpha");

    // `--restart` boots the VM only if its agents' own records say that its processes are gone.
    let agents = ["alpha", "beta"].map(|host| {
        let options = "--address 127.0.0.1 --capacity 256 --label rack=7";
        stored.start(&format!("agent --arbiter {ARBITER} --host {host} {options} --data @/agent-{host}"))
    });
    let protected = cluster.sees("the VM is protected again", |view| {
        let again = view.vms.get("web")?;
        (again.generation() > vm.generation() && again.condition() == Condition::Protected).then_some(())
    });
    protected.unwrap_or_else(|error| panic!("{error:#}\n{:#?}", agents.each_ref().map(|agent| agent.said())));
    drop(agents);
    stored.run(&format!("stop web --arbiter {ARBITER}"));
}

fn a_project_of_a_lone_machine_starts_again_and_is_unchanged(release: Release) {
    let computers = Computers::up(Layout::Routed, &["a"]);
    // The agent's records have absolute paths.
    computers.run("a", &format!("mkdir /run/stored; tar -xJf {} -C /run/stored ./user", release.archive().display()));
    let run = |command: &str| computers.run("a", &format!("cd /run/stored/user; HOME=$PWD; {command}"));

    let [first, second] = ["booted\n", "booted\nbooted\n"].map(|marks| format!("from the project\n{marks}"));
    let output = eventually("the service has booted again", || {
        Some(run("lockstep compose logs --no-log-prefix 2>/dev/null")).filter(|it| it.matches("booted").count() >= 3)
    });
    assert_eq!(output, first + &second);
    assert_eq!(run("lockstep compose up -d 2>/dev/null"), "shop-db: nothing changes\n");
    let services = run("cat services.json");
    eventually("it is listed as before", || covers(&run("lockstep compose ps --format json"), &services).then_some(()));

    let member = run("lockstep run --name solo --network home --pull never -m 272 127.0.0.1:5000/program:1");
    assert!(member.contains("from the pulled image"), "{member}");
    if release.is_at_least("0.6") {
        // Only the volume's identity has these facts. The project's own `up` would write it anew.
        let other = "services: {other: {image: nginx, volumes: [./data:/data]}}";
        run(&format!("mkdir -p other/pod/data; echo '{other}' >other/pod/compose.yaml"));
        let refusal = run("cd other/pod; ! lockstep compose backup saved");
        let identity = "keeps /run/stored/user/pod/data of another computer for the project `pod` (reader, writer)";
        assert!(refusal.contains(identity), "{refusal}");
    }
    if release.is_at_least("0.7") {
        assert_eq!(run("lockstep logs ended 2>/dev/null"), "from the pulled image\n");
        let ended = run("lockstep inspect ended");
        assert!(covers(&ended, &run("cat ended.json")), "{ended}");
    }
    if release.is_at_least("0.5") {
        services_share_their_vm_and_the_volume_of_their_directory(|command| run(&format!("cd pod; {command}")));
    }
}

fn a_project_from_docker_keeps_its_link_and_its_grown_volume_and_moves_back(release: Release) {
    let computers = Computers::up(Layout::Routed, &["a"]);
    computers.start_docker("a");
    computers.run("a", &format!("mkdir /run/stored; tar -xJf {} -C /run/stored ./mover", release.archive().display()));
    let there = |command: &str| format!("cd /run/stored/mover; export DOCKER_CONFIG=~/.docker; HOME=$PWD; {command}");
    let run = |command: &str| computers.run("a", &there(command));
    run("docker network create moved_default");

    // The first mark is from Docker. Those of the second volume are behind the size with which it began.
    let marks = "booted\n".repeat(4);
    computers.prints("a", &there("lockstep compose logs --no-log-prefix"), &format!("{marks}grown\ngrown\n"));
    let services = run("cat services.json");
    eventually("it is listed as before", || covers(&run("lockstep compose ps --format json"), &services).then_some(()));
    computers.prints("a", "docker ps --filter network=moved_default", "lockstep-stand-in");
    // Without the record of the move, this would copy Docker's empty volume.
    let said = run("lockstep compose up -d --from-docker");
    assert!(said.contains("moved-app: nothing changes"), "{said}");

    run("lockstep compose down --to-docker");
    assert_eq!(run("cat /var/lib/docker/volumes/moved_data/_data/marks"), marks);
}

fn services_share_their_vm_and_the_volume_of_their_directory(run: impl Fn(&str) -> String) {
    let (greeting, marks) = ("from the pulled image\n", "from the directory\nbooted\n");
    for (service, output) in
        [("writer", [greeting, marks].concat().repeat(2) + "booted\n"), ("reader", greeting.repeat(2))]
    {
        let logs = format!("lockstep compose logs --no-log-prefix {service} 2>/dev/null");
        assert_eq!(eventually(&logs, || Some(run(&logs)).filter(|it| it.len() >= output.len())), output);
    }
    let services = run("cat services.json");
    eventually("they are listed as before", || {
        covers(&run("lockstep compose ps --format json"), &services).then_some(())
    });
    // It would warn if it took the directory for changed.
    let said = run("lockstep compose up -d");
    assert!(said.contains("nothing changes") && !said.contains("warning"), "{said}");
    assert_eq!(run("lockstep compose cp reader:/shared/marks - 2>/dev/null | tar -xO"), format!("{marks}booted\n"));
}

fn a_cluster_starts_again_from_the_files_of_its_host(release: Release) {
    let computers = Computers::up(Layout::RoutedWithSystemd, &["a"]);
    let unpack = format!("tar -xJf {} --strip-components", release.archive().display());
    computers.run("a", &format!("{unpack} 2 -C / ./cluster/etc/lockstep ./cluster/var/lib/lockstep"));
    computers.run("a", &format!("{unpack} 3 -C ~ ./cluster/home"));
    let receiver = release.is_at_least("0.7").then(|| {
        computers.run("a", &format!("{unpack} 2 -C / ./cluster/srv"));
        Receiver::on(computers.within("a", || TcpListener::bind("127.0.0.1:8080")).unwrap())
    });
    computers.run("a", "lockstep cluster start");

    // The VM's restart policy boots it. Each boot adds a mark to the volume, and prints all marks.
    let [first, second] = ["booted\n", "booted\nbooted\n"].map(|marks| format!("from the pulled image\n{marks}"));
    let output = eventually("the VM has booted again", || {
        let output = computers.start("a", "lockstep logs db 2>/dev/null").ends().ok()?;
        (output.matches("booted").count() >= 3).then_some(output)
    });
    assert_eq!(output, first + &second);

    if release.has_compose {
        let times = computers.run("a", "lockstep logs --timestamps db");
        assert!(times.starts_with(&computers.run("a", "cat ~/timestamps.txt")), "{times}");
        let networks = computers.run("a", "cat ~/networks.json");
        eventually("it has its address and its names", || {
            covers(&computers.run("a", "lockstep network list --json"), &networks).then_some(())
        });
    }

    // Its settings mean the same to this release, so to name them again changes nothing.
    let again = "lockstep update db -v data:/data:size=16M -e KEPT=secret --hostname kept -p 7000:7000";
    assert_eq!(computers.run("a", again), "db: nothing changes\n");
    let run = computers.run("a", "lockstep run --pull never -m 272 127.0.0.1:5000/program:1");
    assert!(run.contains("from the pulled image"), "{run}");
    assert!(computers.run("a", "lockstep cluster token").contains("lockstep cluster join 10.0.1.1 "));
    if release.is_at_least("0.6") {
        a_service_keeps_its_address_and_its_rewritten_image(&computers);
    }
    if let Some(receiver) = receiver {
        notifications_go_on(&computers, &receiver);
        schedules_go_on(&computers);
        a_rollback_undoes_the_update(&computers);
    }
    if release.number == "0.5" {
        // That release's unit, which is not in the archive, gave a shutdown no time.
        let unit = "/etc/systemd/system/lockstep-cluster.service";
        computers.run("a", &format!("sed -i /TimeoutStopSec/d {unit}; systemctl restart lockstep-cluster"));
        computers.prints("a", &format!("cat {unit}.d/*"), "TimeoutStopSec=");
    }
}

fn a_service_keeps_its_address_and_its_rewritten_image(computers: &Computers) {
    let compose = |words: &str| format!("cd; lockstep compose {words} 2>/dev/null");
    computers.prints("a", &compose("logs --no-log-prefix"), &"from the pulled image\n".repeat(2));
    let services = computers.run("a", "cat ~/services.json");
    eventually("it is listed as before", || {
        covers(&computers.run("a", &compose("ps --format json")), &services).then_some(())
    });
    computers
        .on_router("busybox ping -c 1 10.0.1.50 >/dev/null; ip neighbour show 10.0.1.50 | grep -q 02:00:00:00:00:50");
    let said = computers.run("a", &compose("up -d"));
    assert!(said.contains("home-broker: nothing changes"), "{said}");
}

fn notifications_go_on(computers: &Computers, receiver: &Receiver) {
    let settings =
        "receiver: http://127.0.0.1:8080/***, in the format json\nping: http://127.0.0.1:8080/***\ninterval: 1s\n";
    computers.prints("a", "lockstep cluster notify", settings);
    // Only the queue still knows this VM.
    assert_eq!(receiver.item("crash", "VM gone: all its replicas were lost")["name"], "gone");
    eventually("a ping", || (receiver.pings() > 0).then_some(()));
}

/// Depending on the date, a schedule has taken another snapshot by now.
fn schedules_go_on(computers: &Computers) {
    let new = computers.run("a", "lockstep snapshots take notes 2>/dev/null");
    let listed = computers.run("a", "lockstep snapshots list");
    for schedule in [
        "the VM `db` gets snapshots at 03:00,15:30 (Europe/Paris), of which the cluster keeps last=8,monthly=3",
        "the project `notes` gets snapshots every 6h (UTC), of which /srv/restic keeps last=9,weekly=2",
    ] {
        assert!(listed.contains(schedule), "{listed}");
    }
    assert!(new.starts_with("backup-") && listed.contains(new.trim()), "{new}{listed}");

    let now = computers.run("a", "lockstep snapshots list --json");
    let released = computers.run("a", "cat ~/snapshots.json");
    assert!(released.lines().all(|old| now.lines().any(|it| covers(it, old))), "{now}\n{released}");
    let released = Vec::from_iter(released.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()));
    for (kind, owner) in [("scheduled", "db"), ("update", "notes")] {
        let name = released.iter().find(|it| it["kind"] == kind).expect(kind)["name"].as_str().unwrap();
        let get = format!("lockstep snapshots get {owner} --snapshot {name} data marks 2>/dev/null");
        assert_eq!(computers.run("a", &get), "booted\n", "{name}");
    }
}

fn a_rollback_undoes_the_update(computers: &Computers) {
    let compose = |words: &str| format!("cd ~/notes; lockstep compose {words} 2>/dev/null");
    let file = |path: &str| computers.run("a", &format!("{} | tar -xO", compose(&format!("cp app:{path} -"))));
    computers.prints("a", &compose("logs --no-log-prefix"), "from the newer image\nbooted\nbooted\nbooted\n");
    assert_eq!(computers.run("a", "cd ~/notes; lockstep compose up -d"), "notes-app: nothing changes\n");
    assert_eq!(file("/data/marks"), "booted\n".repeat(3));

    computers.run("a", &compose("rollback"));
    // One mark is that of the snapshot.
    computers.prints("a", &compose("logs --no-log-prefix"), "from the pulled image\nbooted\nbooted\n");
    assert_eq!([file("/greeting"), file("/data/marks")], ["from the pulled image\n", "booted\nbooted\n"]);
}
