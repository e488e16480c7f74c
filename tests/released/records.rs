//! Released files that do not depend on a processor are read with their contents, and this version goes on with them.

use std::fs;

use lockstep::arbiter::register;
use lockstep::cluster::view::Condition;
use lockstep::disk::metadata::ImageMetadata;
use lockstep::log::file::{LogError, LogReader};
use lockstep::log::frame::{self, FrameError, HEADER_BYTES};
use lockstep::testbed::agents::Agents;
use lockstep::testbed::site::Site;
use serde_json::json;

use crate::stored::{RELEASES, Stored};

/// Runs a test on the files of each release, in a network namespace where their addresses are free.
fn with_each(test: impl Fn(&Stored)) {
    let site = Site::new(0, 0).unwrap();
    RELEASES.iter().for_each(|release| test(&release.unpack(Some(site.client()))));
}

#[test]
fn logs_and_snapshots_are_listed() {
    with_each(|stored| {
        let revision = LogReader::open(&stored.path("transcript.log")).unwrap().revision();
        assert_eq!(revision, stored.release.revision);
        let typed = stored.json("log --json --only console transcript.log");
        let typed: String = typed.iter().map(|entry| entry["text"].as_str().unwrap()).collect();
        assert_eq!(typed, r"before\none\ntwo\n");
        let commands = stored.json("log --json --only control transcript.log");
        assert_eq!(
            commands[..3].iter().map(|entry| &entry["operation"]).collect::<Vec<_>>(),
            ["pause", "resume", "reset"]
        );
        for file in ["kv.log", "kv.snapshot"] {
            let summary = &stored.json(&format!("log --json --summary {file}"))[0];
            assert_eq!(summary["guest"]["command_line"], "kv  ip=10.9.0.2/24", "{summary}");
            assert_eq!((&summary["guest"]["net"]["mtu"], &summary["complete"]), (&json!(1500), &json!(true)));
        }
    });
}

#[test]
fn an_old_frame_is_refused_on_a_connection_and_in_a_newer_log() {
    let [old, new] = [0, 1].map(|index| fs::read(RELEASES[index].unpack(None).path("kv.log")).unwrap());
    assert_eq!(frame::parse(&old).unwrap_err(), FrameError::Version(3));
    let at = new.len() - HEADER_BYTES;
    let mixed = [&new[..at], &old[old.len() - HEADER_BYTES..]].concat();
    let error = LogReader::new(&mixed[..]).unwrap().find_map(Result::err);
    assert!(matches!(error, Some(LogError::OtherVersion { offset }) if offset == at as u64), "{error:?}");
}

#[test]
fn a_vm_boots_again_with_its_register_and_its_disk() {
    with_each(|stored| {
        let metadata = || ImageMetadata::read(&stored.path("pair.img.lockstep")).unwrap().expect("metadata");
        let before = metadata();
        assert!(before.vm == "pair" && before.clean, "{before:?}");
        let claim = |generation: u64| {
            register::from_text("pair", &fs::read(stored.path(&format!("registers/pair.{generation}"))).unwrap())
                .unwrap()
        };
        assert_eq!((claim(1).generation, claim(1).host_name.as_str()), (1, "alpha"));
        if stored.release.has_store {
            let events = stored.json("events pair --json --arbiter @/registers");
            assert!(events.iter().any(|event| event["text"] == "protected by beta"), "{events:?}");
        }
        let output = stored.start(
            "primary --name pair --arbiter @/registers --host gamma --replace --start-alone --log verify.log \
             --disk pair.img,cache=writeback --memory 16 --guest disk -- verify seed=2 size=65536",
        );
        output.succeeds().unwrap();
        assert!(stored.run("replay --show verify.log").contains("disk: verified 30 operations, ok"));
        assert_eq!(metadata().disk, before.disk);
        assert_eq!((claim(2).generation, claim(2).host_name.as_str()), (2, "gamma"));
    });
}

#[test]
fn a_cluster_starts_again_from_the_records_of_its_arbiter_and_its_agents() {
    const ARBITER: &str = "zk://127.0.0.1:2181";
    with_each(|stored| {
        let _arbiter = stored.start("arbiter --id 1 --peers 1=127.0.0.1:2888 --client 127.0.0.1:2181 --data arbiter");
        let cluster = Agents::follow(ARBITER, stored.namespace.clone()).unwrap();
        let view = cluster.sees("the records", |view| view.vms.contains_key("web").then(|| view.clone())).unwrap();
        assert_eq!(view.unreadable, []);
        let vm = &view.vms["web"];
        let (spec, placement) = (&vm.spec.as_ref().unwrap().is, &vm.placement.as_ref().unwrap().is);
        let guest = spec.guest.as_ref().unwrap();
        assert_eq!((guest.name.as_str(), &guest.arguments[..]), ("transcript", &["hz=50".to_owned()][..]));
        assert_eq!((spec.memory_mib, spec.timeout_ms, spec.require["rack"].as_str()), (16, 5000, "7"));
        assert_eq!((placement.primary.as_deref(), placement.backup.as_deref()), (Some("alpha"), Some("beta")));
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
    });
}

#[test]
fn a_volume_has_its_blocks_and_its_snapshot() {
    with_each(|stored| {
        if !stored.release.has_store {
            return;
        }
        let _node =
            stored.start("store --arbiter @/catalogue --listen 127.0.0.1:7720 --data node --snapshot-every 9999");
        stored.run_when_ready("volume status data --arbiter @/catalogue");
        assert!(stored.run("volume list --arbiter @/catalogue").contains("data@first"));
        for (export, copy) in [("data", "volume.img"), ("data@first", "first.img")] {
            let convert = format!("qemu-img convert -f raw nbd://127.0.0.1/{export} {}", stored.path(copy).display());
            let copy_out = || support::within(stored.namespace.as_ref(), || lockstep::testbed::process::run(&convert));
            support::eventually("the node serves the volume", || copy_out().ok());
            let output =
                stored.run(&format!("run --disk {copy},cache=writeback --guest disk -- verify seed=3 size=65536"));
            assert!(output.contains("disk: verified 30 operations, ok"), "{export}: {output}");
        }
    });
}

#[test]
fn a_root_image_runs_on_this_kernel() {
    for release in RELEASES.iter().filter(|release| release.has_store) {
        let output = release.unpack(None).run("run --root root.img -- /program");
        assert!(output.contains("from the root image"), "{output}");
    }
}

#[test]
fn increments_count_as_snapshots() {
    with_each(|stored| {
        if !stored.release.has_compose {
            return;
        }
        let arbiter = "--arbiter @/catalogue";
        let _node = stored.start(&format!("store {arbiter} --listen 127.0.0.1:7720 --data node --snapshot-every 0"));
        let history = stored.run_when_ready(&format!("history logged --json {arbiter}"));
        assert!(history.lines().count() >= 4, "two whole snapshots, and two increments: {history}");
    });
}
