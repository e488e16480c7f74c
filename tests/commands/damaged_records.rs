//! Tests that a record which cannot be read is an error, and never an absence.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_arbiter::SharedValue;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_backup::snapshots::Owner;
use lockstep_cluster::state::reader;
use lockstep_docker::links::tables;
use lockstep_testbed::ensemble::{Arbiters, Kind};
use lockstep_testbed::process::lockstep;
use serde_json::json;
use support::{background, eventually};

struct Records {
    uri: String,
    sessions: Arc<Sessions>,
    _arbiter: Arbiters,
}

impl Records {
    fn start() -> Self {
        let arbiter = Arbiters::start(Kind::Lockstep, 1).unwrap();
        let uri = arbiter.uri("/lockstep");
        Records { sessions: reader::open(&uri.parse().unwrap()).unwrap(), uri, _arbiter: arbiter }
    }

    fn node(&self, path: &str) -> Value {
        Value::at(format!("{}/{path}", self.sessions.root()), self.sessions.clone())
    }

    fn write(&self, path: &str, text: &str) {
        let node = self.node(path);
        let number = node.read().unwrap().map_or(0, |(number, _)| number);
        assert!(node.set(number + 1, text.as_bytes()).unwrap());
    }

    /// Runs a command, and returns its messages if it fails.
    fn run(&self, words: &str) -> Result<(), String> {
        let home = tempfile::tempdir_in(support::scratch()).unwrap();
        let mut command = lockstep(words.split(' '));
        let output = command.env("LOCKSTEP_ARBITER", &self.uri).env("HOME", home.path()).current_dir(&home).output();
        let output = output.unwrap();
        if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into()) }
    }

    /// The number of VMs that a snapshot of the project would save.
    fn saved_vms(&self, project: &str) -> Result<usize, String> {
        let view = background().block_on(reader::read_current_over(&self.sessions)).unwrap();
        Owner::Project(project.into()).vms(&view).map(|vms| vms.len()).map_err(|error| format!("{error:#}"))
    }
}

fn service(more: &[&str]) -> String {
    json!({"guest": {"root": "/r", "options": ([&["--compose-service=shop/db"], more].concat())}}).to_string()
}

#[test]
fn no_command_of_a_project_skips_a_vm_whose_record_it_cannot_read() {
    let records = Records::start();
    records.write("vms/shop-db/spec", &service(&[]));
    assert_eq!(records.saved_vms("shop"), Ok(1));

    records.write("vms/shop-db/spec", &service(&["--later=1"]));
    for refusal in [records.run("compose -p shop down").unwrap_err(), records.saved_vms("shop").unwrap_err()] {
        assert!(refusal.contains("the VM `shop-db` needs a later release") && refusal.contains("--later"), "{refusal}");
    }
    assert_eq!(records.saved_vms("other"), Ok(0));

    records.write("vms/shop-db/spec", &service(&[])[..20]);
    for refusal in [records.run("compose -p shop down").unwrap_err(), records.saved_vms("shop").unwrap_err()] {
        assert!(refusal.contains("the record of the VM `shop-db` is unusable: it cannot be read"), "{refusal}");
    }

    // The VM may have the port.
    let refusal = records.run("protect other --guest kv --publish 7000:7000").unwrap_err();
    assert!(refusal.contains("the record of the VM `shop-db` is unusable"), "{refusal}");

    records.run("rm --force shop-db").unwrap();
    assert_eq!(records.saved_vms("shop"), Ok(0));
}

#[test]
fn a_damaged_table_of_links_is_not_an_empty_one() {
    let records = Records::start();
    records.write("links", r#"{"a": {"networks": ["front"]}}"#);
    let followed = tables::links(&records.sessions).follow();
    let hosts = || followed.borrow().as_deref().map(|rows| Vec::from_iter(rows.keys().cloned()));
    assert_eq!(eventually("the table is read", hosts), ["a"]);

    records.write("links", r#"{"a": {"netw"#);
    let refusal = records.run("network ls").unwrap_err();
    assert!(refusal.contains("the record `links` is damaged"), "{refusal}");
    assert_eq!(hosts().unwrap(), ["a"], "an agent would remove its links");

    records.write("links", r#"{"b": {"networks": ["front"]}}"#);
    eventually("the repaired table is read", || hosts().filter(|hosts| *hosts == ["b"]));
}

#[test]
fn damaged_reports_of_links_keep_no_replica_from_its_neighbours() {
    let records = Records::start();
    records.write("link-reports", "{");
    let followed = tables::reports(&records.sessions).follow_or_empty();
    assert!(eventually("the replica goes on", || followed.borrow().clone()).is_empty());
}

#[test]
fn a_change_of_a_table_keeps_the_fields_of_a_later_release() {
    let records = Records::start();
    records.write("links", r#"{"a": {"networks": ["front"], "later": 1}, "b": {"networks": ["front"], "later": 2}}"#);
    let link =
        |rows: &mut BTreeMap<String, tables::Link>| _ = rows.get_mut("a").unwrap().networks.insert("back".into());
    background().block_on(tables::links(&records.sessions).change(link)).unwrap();
    let stored: serde_json::Value = serde_json::from_slice(&records.node("links").read().unwrap().unwrap().1).unwrap();
    assert_eq!([&stored["a"]["later"], &stored["b"]["later"]], [1, 2]);
    assert_eq!(stored["a"]["networks"], json!(["back", "front"]));
}
