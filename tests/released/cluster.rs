//! The files of a whole cluster open: its keys and roster, its arbiter's records, a named volume, a network, a VM's
//! output, and a pulled image. So do those of Compose on a lone machine.

use serde_json::Value;
use support::computers::{Computers, Layout};
use support::eventually;

use crate::stored::RELEASES;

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

#[test]
fn a_project_of_a_lone_machine_starts_again_and_is_unchanged() {
    for release in RELEASES.iter().filter(|release| release.has_compose) {
        let computers = Computers::up(Layout::Routed, &["a"]);
        // The agent's records have absolute paths.
        computers
            .run("a", &format!("mkdir /run/stored; tar -xJf {} -C /run/stored ./user", release.archive().display()));
        let run = |command: &str| computers.run("a", &format!("cd /run/stored/user; HOME=$PWD; {command}"));

        let [first, second] = ["booted\n", "booted\nbooted\n"].map(|marks| format!("from the project\n{marks}"));
        let output = eventually("the service has booted again", || {
            Some(run("lockstep compose logs --no-log-prefix 2>/dev/null"))
                .filter(|it| it.matches("booted").count() >= 3)
        });
        assert_eq!(output, first + &second);
        assert_eq!(run("lockstep compose up -d 2>/dev/null"), "shop-db: nothing changes\n");
        let services = run("cat services.json");
        eventually("it is listed as before", || {
            covers(&run("lockstep compose ps --format json"), &services).then_some(())
        });

        let member = run("lockstep run --name solo --network home --pull never -m 272 127.0.0.1:5000/program:1");
        assert!(member.contains("from the pulled image"), "{member}");
        if release.is_at_least("0.5") {
            services_share_their_vm_and_the_volume_of_their_directory(|command| run(&format!("cd pod; {command}")));
        }
    }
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

#[test]
fn a_cluster_starts_again_from_the_files_of_its_host() {
    for release in RELEASES.iter().filter(|release| release.has_roster) {
        let computers = Computers::up(Layout::RoutedWithSystemd, &["a"]);
        let unpack = format!("tar -xJf {} --strip-components", release.archive().display());
        computers.run("a", &format!("{unpack} 2 -C / ./cluster/etc/lockstep ./cluster/var/lib/lockstep"));
        computers.run("a", &format!("{unpack} 3 -C ~ ./cluster/home"));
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
    }
}
