//! Tests that a host which half works is named and left, whatever its role, and returns after its repair.

use lockstep_testbed::process::program;
use support::computers::Computers;
use support::net::tellers::{Tellers, audit};
use support::readme::{self, HOSTS, PAUSE};
use support::receiver::Receiver;
use support::{Random, eventually};

use super::faults::{Fault, Faults, Kind};

#[derive(Clone, Copy, PartialEq)]
enum Role {
    Primary,
    Backup,
    Spare,
}

/// The hosts with each role, in a whole cluster.
fn hosts(computers: &Computers) -> [usize; 3] {
    eventually("the cluster is whole", || readme::has_healed(computers).then_some(()));
    let vm = eventually("the VM is listed", || readme::database(computers));
    let [primary, backup] =
        [&vm["runs_on"], &vm["backups"][0]].map(|name| HOSTS.iter().position(|host| name == host).unwrap());
    [primary, backup, 3 - primary - backup]
}

/// Each fault strikes the host with a role, which also has the arbiters' leader if `leads`.
fn survive(steps: &[(Kind, Role)], leads: bool) {
    let computers = &readme::cluster(&program(), "");
    let receiver = Receiver::beside(computers);
    computers.run("a", &format!("lockstep cluster notify {} --interval 1s", receiver.url()));
    let mut random = Random::new(1);
    let (tellers, mut faults) = (Tellers::begin_slowly(computers, &mut random, PAUSE), Faults::new(computers, &[]));
    for &(kind, role) in steps {
        let before = hosts(computers);
        let fault = Fault { kind, host: before[role as usize] };
        if leads {
            faults.elect(fault.host);
        }
        assert!(faults.inject(fault));
        let (sick, symptom) =
            (HOSTS[fault.host], if kind == Kind::Starved { "late-answers" } else { "long-packets-lost" });
        let runner = eventually(symptom, || {
            let (status, vm) = (readme::status(computers), readme::database(computers)?);
            let findings = status["findings"].as_array()?;
            let is_named = findings.iter().any(|it| it["name"] == sick && it["symptom"] == symptom);
            let is_left = vm["condition"] == "protected" && vm["runs_on"] != sick && vm["backups"][0] != sick;
            (is_named && is_left && findings.iter().any(|it| it["copies"] == 2)).then(|| vm["runs_on"].clone())
        });
        let expected = if role == Role::Primary { Role::Backup } else { Role::Primary };
        assert_eq!(runner, HOSTS[before[expected as usize]], "moving the VM comes last");
        receiver.item(
            "finding",
            &format!("{sick}: {}", if kind == Kind::Starved { "it is much slower" } else { "its link loses" }),
        );
        let commits = tellers.committed();
        let have_committed = || tellers.committed().iter().zip(&commits).all(|(now, then)| *now >= then + 2);
        eventually("the clients are served", || have_committed().then_some(()));
        faults.repair(fault);
    }
    hosts(computers);
    assert_eq!(tellers.end(), audit(computers), "what was committed, and what is there");
}

#[test]
fn a_sick_host_is_named_and_avoided_and_returns_after_its_repair() {
    survive(&[(Kind::LosesLongPackets, Role::Spare), (Kind::Starved, Role::Backup)], false);
}

#[test]
fn a_vm_leaves_a_sick_host_that_leads_the_arbiters() {
    let steps = [(Kind::LosesLongPackets, Role::Primary), (Kind::LosesLongPackets, Role::Backup)];
    survive(&[steps[0], steps[1], (Kind::Starved, Role::Primary)], true);
}
