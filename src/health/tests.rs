//! Tests of [`assess`], on a healthy cluster into which each test puts faults.

use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::Claim;
use lockstep_cluster::local_system::report::{Disk, DiskFault, Failure, HostReport, Service};
use lockstep_cluster::records::placement::Placement;
use lockstep_cluster::records::{Host, Replica};
use lockstep_cluster::state::{HostView, Versioned, View, Vm};
use lockstep_hypervisor::status::services::ServiceStatus;
use lockstep_hypervisor::status::{
    ArbiterStatus, GuestState, Health, LogKindStatus, LogNodeStatus, LogStatus, Role, SafeModeCause, SnapshotStatus,
    Status,
};
use lockstep_replication::phase::Phase;
use lockstep_spec::protection::MachineLog;
use lockstep_spec::{Guest, VmSpec};
use lockstep_store::catalogue::{NodeRecord, Owner};
use lockstep_store::chain::config::Config;
use lockstep_store::chain::node::{self, Standing};
use lockstep_store::machine_log::configuration::{self, Configuration, Replicas};
use lockstep_store::wire::{DiskHealth, NodeState, VolumeState};
use lockstep_transport::roster::{Kind, Member, Roster};
use serde_json::json;

use super::observation::ArbiterMode;
use super::*;

const HOSTS: [&str; 5] = ["a", "b", "c", "d", "e"];

/// So many hosts, each with an arbiter and a node of the log of the VM `db`. That runs on `a` and `b`, and its volume
/// `data` is on the first three.
fn cluster(hosts: usize) -> Observation {
    let (mut seen, mut view, mut roster) = (Observation::default(), View::default(), Roster::default());
    let mut log_nodes = Vec::new();
    for (number, name) in (1..).zip(&HOSTS[..hosts]) {
        let (ip, name, log_node) =
            (format!("10.0.0.{number}"), name.to_string(), lockstep_store::machine_log::NodeId(number));
        let (id, authority, address) = (name.clone(), String::new(), ip.parse().ok());
        roster
            .members
            .insert(name.clone(), Member { id, kind: Kind::Host, address, authority, seat: None, is_leaving: false });
        let agent = Host { name: name.clone(), addresses: vec![ip.clone()], capacity_mib: 4096, ..Host::default() };
        view.hosts.insert(name.clone(), HostView { record: Some(agent), ..HostView::default() });
        seen.arbiters.insert(format!("{ip}:2181"), ArbiterMode::Follower);
        seen.daemons.insert(name.clone(), Daemon::default());
        let (address, nbd, site) = (format!("{ip}:7720"), String::new(), name.clone());
        seen.catalogue.nodes.insert(number, NodeRecord { address, nbd, process: 0, log_node, site, archive: None });
        seen.nodes.insert(number, NodeState { is_full: false, volumes: BTreeMap::new(), log_node, catalogue: 0 });
        log_nodes.push(configuration::Member { node: log_node, site: name });
    }
    let replicas = Replicas::new(log_nodes, hosts / 2 + 1).unwrap();
    seen.catalogue.begin_log("db", Configuration { epoch: 1, generation: 1, replicas, next: None });
    seen.catalogue.create("data", 1 << 20, &[1, 2, 3]).unwrap();
    let volume = seen.catalogue.volume_mut("data").unwrap();
    volume.chain = Config::parse(3, "1@1 2@2 3@3").unwrap();
    volume.owner = Some(Owner { number: 1, is_live: true, metadata: json!({ "vm": "db" }) });
    for since in 1..=3 {
        let (last, committed, silent) = Default::default();
        let standing = Standing::Complete { since };
        let status = node::Status { epoch: 3, standing, last, committed, generation: 1, is_full: false, silent };
        let part = VolumeState { chain: volume.chain.clone(), status, reads: 0 };
        seen.nodes.get_mut(&since).unwrap().volumes.insert(volume.number, part);
    }
    let log = Some(MachineLog { quorum: "2/3".parse().unwrap(), release_on: lockstep_replication::ReleaseOn::Both });
    let mut vm = Vm {
        register: Some(Claim { generation: 1, host: 1, host_name: "a".into(), shared_with: None, control: None }),
        spec: Some(Versioned { is: VmSpec { standbys: 1, memory_mib: 64, log, ..VmSpec::default() }, version: 0 }),
        placement: Some(Versioned::default()),
        replicas: Vec::new(),
    };
    for (host, peer, role, state) in
        [("a", "b", Role::Primary, Phase::Protected), ("b", "a", Role::Backup, Phase::Following)]
    {
        let (peer, control) = (Some(peer.into()), host.into());
        vm.replicas.push(Replica {
            host: host.into(),
            role,
            state,
            generation: 1,
            peer,
            control,
            ..Replica::default()
        });
        seen.figures
            .insert(host.into(), Ok(Box::new(Status { role, state, guest: GuestState::Running, ..Status::default() })));
    }
    view.vms.insert("db".into(), vm);
    Observation { roster: Some(Arc::new(roster)), view: Arc::new(view), ..seen }
}

/// The assessment of three hosts after `fault`.
fn after(fault: impl FnOnce(&mut Observation)) -> Assessment {
    let mut seen = cluster(3);
    fault(&mut seen);
    assess(&seen)
}

fn status<'a>(seen: &'a mut Observation, host: &str) -> &'a mut Status {
    seen.figures.get_mut(host).unwrap().as_mut().unwrap()
}

fn vm(seen: &mut Observation) -> &mut Vm {
    Arc::make_mut(&mut seen.view).vms.get_mut("db").unwrap()
}

fn kill_c(seen: &mut Observation) {
    seen.arbiters.insert("10.0.0.3:2181".into(), ArbiterMode::Silent);
    seen.nodes.remove(&3);
    seen.daemons.remove("c");
    Arc::make_mut(&mut seen.view).hosts.remove("c");
}

fn drop_c_from_the_chain(seen: &mut Observation) {
    seen.catalogue.volume_mut("data").unwrap().chain.members.pop();
}

/// The machines whose loss would be survived.
fn dispensable(health: &Assessment) -> String {
    health.machines.iter().filter(|(_, machine)| machine.if_lost.is_empty()).map(|(name, _)| name.as_str()).collect()
}

#[track_caller]
fn says(health: &Assessment, severity: Severity, text: &str) {
    let is_it = |finding: &Finding| finding.severity() == severity && finding.to_string().contains(text);
    assert!(health.findings.iter().any(is_it), "{text}: {:#?}", health.findings);
}

#[test]
fn a_healthy_cluster_has_no_findings_with_or_without_a_roster() {
    for (hosts, survives) in [(3, 1), (5, 2)] {
        for seen in [cluster(hosts), Observation { roster: None, daemons: BTreeMap::new(), ..cluster(hosts) }] {
            let health = assess(&seen);
            assert_eq!((health.findings, health.survives), (Vec::new(), survives));
            assert_eq!((health.vms["db"].state, health.machines.len()), (VmState::Protected, hosts));
        }
    }
}

#[test]
fn a_pair_whose_guest_has_not_started_is_not_protected() {
    for (guest, state) in [(GuestState::Starting, VmState::Waiting), (GuestState::Running, VmState::Protected)] {
        let health = after(|seen| {
            let primary = status(seen, "a");
            (primary.guest, primary.arbiter) = (guest, Some(ArbiterStatus::default()));
        });
        assert_eq!(health.vms["db"].state, state);
    }
}

/// A cluster of this size with the defaults of `protect`. A machine that is no host is a witness.
fn sized(hosts: usize, arbiters: usize, has_log: bool) -> Observation {
    let machines = hosts.max(arbiters);
    let mut seen = cluster(machines.max(3));
    let is_among = |count: usize, name: &String| HOSTS[..count].contains(&name.as_str());
    let members = &mut Arc::make_mut(seen.roster.as_mut().unwrap()).members;
    members.retain(|name, _| is_among(machines, name));
    members.values_mut().skip(hosts).for_each(|member| member.kind = Kind::Witness);
    seen.arbiters = std::mem::take(&mut seen.arbiters).into_iter().take(arbiters).collect();
    Arc::make_mut(&mut seen.view).hosts.retain(|name, _| is_among(hosts, name));
    seen.catalogue.nodes.retain(|node, _| *node <= hosts as u64);
    let volume = seen.catalogue.volume_mut("data").unwrap();
    volume.nodes.truncate(hosts);
    volume.chain.members.truncate(hosts);
    vm(&mut seen).replicas.truncate(hosts);
    if has_log {
        seen.catalogue.logs = cluster(arbiters).catalogue.logs;
    } else {
        seen.catalogue.logs.clear();
        vm(&mut seen).spec.as_mut().unwrap().is.log = None;
    }
    seen
}

#[test]
fn each_size_of_cluster_survives_what_the_manual_says() {
    let manual =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cluster.md")).unwrap();
    for (machines, hosts) in [
        ("one host", 1),
        ("two hosts", 2),
        ("two hosts and a witness", 2),
        ("three or four hosts", 3),
        ("three or four hosts", 4),
        ("five or more hosts", 5),
    ] {
        let row = manual.lines().find_map(|line| line.strip_prefix(&format!("| {machines} | "))).expect(machines);
        let [arbiters, log, survived, ..] = row.split(" | ").collect::<Vec<_>>()[..] else { panic!("{row}") };
        let health = assess(&sized(hosts, arbiters.parse().unwrap(), log != "none"));
        let predicted = match (health.survives, dispensable(&health).as_str()) {
            (0, "") => "nothing",
            (0, "b") => "the host without the arbiter",
            (1, _) => "any one",
            (2, _) => "any two",
            other => panic!("{machines}: {other:?}"),
        };
        assert_eq!(predicted, survived, "{machines}");
    }
}

#[test]
fn the_host_with_the_only_current_copy_is_named_as_the_one_to_start() {
    let health = after(|seen| {
        kill_c(seen);
        let volume = seen.catalogue.volume_mut("data").unwrap();
        volume.chain = Config::parse(4, "3@3").unwrap();
        assert!(!volume.last_resort("data", true).contains("delete"), "a and b have older copies");
    });
    says(&health, Severity::Outage, "c: start it: it has the newest data of volume data");
    assert!(!after(kill_c).findings.iter().any(|it| matches!(it.problem, Problem::CopyAwaited { .. })));
}

#[test]
fn a_host_without_a_link_to_the_vms_lan_is_not_counted_on() {
    let without_link = |host: &str| {
        after(|seen| {
            let guest = lockstep_spec::Guest {
                options: lockstep_spec::options::Options::parse(&["--address=dhcp".into()]).unwrap().into(),
                ..Default::default()
            };
            vm(seen).spec.as_mut().unwrap().is.guest = Some(guest);
            let agent = Arc::make_mut(&mut seen.view).hosts.get_mut(host).unwrap().record.as_mut().unwrap();
            agent.labels.insert("lan-dhcp".into(), "no: eth1 has no link".into());
        })
    };
    says(&without_link("a"), Severity::Outage, "its host a has no link");
    assert_eq!(["b", "c"].map(|host| dispensable(&without_link(host))), ["bc", "abc"]);
}

#[test]
fn a_vm_without_its_address_is_an_outage() {
    let health = after(|seen| {
        let fault = lockstep_hypervisor::status::address::AddressFault::NoLease;
        seen.address_faults = seen.view.vms.keys().map(|vm| (vm.clone(), fault.clone())).collect();
    });
    says(&health, Severity::Outage, "it has no lease");
    assert_eq!(serde_json::json!(health.findings[0])["fault"], "no-lease");
}

#[test]
fn two_hosts_that_do_not_reach_each_other_need_the_third() {
    let health = after(|seen| seen.daemons.get_mut("a").unwrap().report.unreachable.push("c".into()));
    says(&health, Severity::Risk, "a: it does not reach c");
    assert_eq!((dispensable(&health), health.survives), ("ac".into(), 0));
}

#[test]
fn a_vm_is_not_protected_when_the_next_loss_ends_the_majority() {
    for has_roster in [true, false] {
        let health = after(|seen| {
            seen.roster.take_if(|_| !has_roster);
            seen.arbiters.insert("10.0.0.3:2181".into(), ArbiterMode::Isolated);
        });
        assert_eq!((health.vms["db"].state, &health.vms["db"].if_lost), (VmState::Degraded, &vec![Harm::NoMajority]));
        assert_eq!((dispensable(&health).as_str(), health.survives, health.has_trouble()), ("c", 0, true));
        says(&health, Severity::Risk, "if a or b is lost now, the arbiters have no majority");
    }
}

#[test]
fn a_sick_disk_is_named_as_the_cause_and_nothing_on_it_is_counted() {
    for (fault, text) in [
        (DiskFault::Full, "c: its disk is full (/data)"),
        (DiskFault::Hung { seconds: Some(7) }, "c: its disk is hung (/data): a write has waited for 7 s"),
        (DiskFault::Failing { error: "EIO".into() }, "c: its disk is failing (/data): EIO"),
    ] {
        for mode in [ArbiterMode::Follower, ArbiterMode::Silent] {
            let health = after(|seen| {
                let disks = vec![Disk { path: "/data".into(), fault: Some(fault.clone()), ..Disk::default() }];
                seen.agents.insert("c".into(), HostReport { disks, ..HostReport::default() });
                seen.arbiters.insert("10.0.0.3:2181".into(), mode);
            });
            says(&health, Severity::Risk, text);
            says(&health, Severity::Risk, "VM db: its volume `data` has 2 of 3 copies");
            assert_eq!(health.about(Subject::Machine("c".into())).count(), 1);
            assert_eq!(health.machines["a"].if_lost, [Harm::NoMajority, Harm::NoQuorum("db".into())]);
        }
    }
    assert_eq!(dispensable(&after(|seen| drop(seen.daemons.remove("c")))), "c", "nobody has examined its disk");
}

#[test]
fn the_loss_of_a_host_whose_disk_hangs_is_survived_although_it_runs_the_vm() {
    let hang = |seen: &mut Observation| {
        let disks = vec![Disk { fault: Some(DiskFault::Hung { seconds: None }), ..Disk::default() }];
        seen.agents.insert("a".into(), HostReport { disks, ..HostReport::default() });
    };
    assert_eq!(dispensable(&after(hang)), "a");
    let restored = after(|seen| {
        hang(seen);
        vm(seen).replicas.pop();
        (vm(seen).replicas[0].role, status(seen, "a").role) = (Role::Unprotected, Role::Unprotected);
    });
    assert_eq!(dispensable(&restored), "a");
    let without_successor = after(|seen| {
        hang(seen);
        seen.figures.insert("b".into(), Err(String::new()));
    });
    assert_eq!(without_successor.machines["a"].if_lost, [Harm::VmDown("db".into())]);
}

#[test]
fn a_service_that_a_boot_has_left_down_is_a_notice_unless_it_is_a_job_or_was_stopped() {
    let options = "--compose-service=shop/db --pod=db:restart=always --pod=db:after=completed:job --pod=job:image=x \
                   --pod=web:image=x --pod=off:image=x --pod-started=db --pod-started=job --pod-started=web";
    let health = after(|seen| {
        let guest = Guest {
            options: lockstep_spec::options::Options::parse(&Vec::from_iter(options.split(' ').map(String::from)))
                .unwrap()
                .into(),
            ..Guest::default()
        };
        vm(seen).spec.as_mut().unwrap().is.guest = Some(guest);
        let unstarted = |name| serde_json::from_value::<ServiceStatus>(json!({ "name": name })).unwrap();
        seen.services.insert("db".into(), ["db", "job", "web", "off"].map(unstarted).into());
    });
    says(&health, Severity::Notice, "lockstep compose -p shop start web");
    assert_eq!(health.findings.len(), 1);
}

#[test]
fn safe_mode_is_a_notice_with_its_cause_and_its_remedy() {
    let cause = |has_diverged| Some(SafeModeCause { has_diverged, suspect: Some("java[7] has `rdtsc`".into()) });
    for (cause, text) in [
        (cause(false), "java[7] has `rdtsc`. For a lack of memory, raise --memory"),
        (cause(true), "a standby has diverged (java[7] has `rdtsc`). A new boot ends it"),
        (None, "See lockstep events db"),
    ] {
        let health = after(|seen| {
            status(seen, "a").log_kinds.push(LogKindStatus { kind: "safe-mode".into(), ..LogKindStatus::default() });
            seen.safe_modes.extend(cause.map(|cause| ("db".into(), cause)));
        });
        says(&health, Severity::Notice, text);
        assert_eq!((health.vms["db"].state, health.has_trouble()), (VmState::Protected, false));
    }
}

#[test]
fn preemptions_are_a_notice_only_while_they_dominate() {
    let with = |entries_per_s, bytes_per_s| {
        let kind = LogKindStatus { kind: "preempt".into(), entries_per_s, bytes_per_s, ..LogKindStatus::default() };
        after(|seen| status(seen, "a").log_kinds.push(kind.clone()))
    };
    says(&with(200, 30_000_000), Severity::Notice, "preemptions of generated code slow it down, and log 30 MB/s");
    says(&with(900, 2_000_000), Severity::Notice, "log 2 MB/s");
    assert!(with(50, 2_000_000).findings.is_empty());
}

#[test]
fn memory_and_volumes_get_a_notice_before_they_run_out() {
    use lockstep_hypervisor::status::space::GuestMemory;
    use lockstep_hypervisor::status::{DiskStatus, VolumeUsage};
    let with_left = |mib: u64| {
        after(|seen| {
            let (total_bytes, available_bytes) = (1000 << 20, mib << 20);
            seen.memories.insert("db".into(), GuestMemory { total_bytes, available_bytes, ..GuestMemory::default() });
            let (used_bytes, available_bytes) = (Some(total_bytes - available_bytes), Some(available_bytes));
            let volumes =
                vec![VolumeUsage { name: "data".into(), size_bytes: total_bytes, used_bytes, available_bytes }];
            status(seen, "a").disk = Some(DiskStatus { volumes, ..DiskStatus::default() });
        })
    };
    assert_eq!(with_left(120).findings, []);
    let low = with_left(90);
    says(&low, Severity::Notice, "its memory has only 90 of 1000 MiB left: raise --memory");
    says(&low, Severity::Notice, "`data` has only 90 MiB left (lockstep volume resize data)");
    let json = json!(low.findings[0]);
    assert_eq!([&json["kind"], &json["resource"]], ["nearly-full", "memory"]);
    let severities = Vec::from_iter(with_left(0).findings.iter().map(Finding::severity));
    assert_eq!(severities, [Severity::Outage, Severity::Notice]);
}

#[test]
fn a_volume_gets_a_notice_before_its_inodes_run_out() {
    use lockstep_hypervisor::status::space::Inodes;
    use lockstep_hypervisor::status::{DiskStatus, VolumeUsage};
    let with_free = |free| {
        after(|seen| {
            seen.inodes.insert("db".into(), [("data".into(), Inodes { total: 1000, free })].into());
            let volumes = vec![VolumeUsage { name: "data".into(), ..VolumeUsage::default() }];
            status(seen, "a").disk = Some(DiskStatus { volumes, ..DiskStatus::default() });
        })
    };
    assert_eq!(with_free(100).findings, []);
    says(&with_free(99), Severity::Notice, "`data` has inodes for only 99 more files");
    says(&with_free(0), Severity::Outage, "`data` is full");
}

#[test]
fn a_vm_whose_writes_do_not_complete_is_stalled_and_no_loss_is_called_survived() {
    let stalled = |text, fault: fn(&mut Observation)| {
        let health = after(fault);
        says(&health, Severity::Outage, text);
        assert_eq!((health.vms["db"].state, dispensable(&health).as_str()), (VmState::Stalled, ""), "{text}");
    };
    stalled("volume data: it waits for c", kill_c);
    stalled("volume data: it waits for its nodes", |seen| seen.nodes.values_mut().for_each(|it| it.volumes.clear()));
    stalled("disks of all its copies are full", |seen| {
        seen.sick_nodes.extend((1..=3).map(|it| (it, DiskHealth::Full)))
    });
    stalled("too few hosts can save its state", |seen| {
        seen.sick_nodes.extend([(2, DiskHealth::Hung), (3, DiskHealth::Full)])
    });
    stalled("its packets have been held", |seen| seen.stalls.extend([("db".into(), Stall::Network)]));
    stalled("it waits for an answer", |seen| status(seen, "a").waits_for = Some("an answer".into()));
}

#[test]
fn a_vm_is_not_stalled_while_only_a_join_waits() {
    let health = after(|seen| status(seen, "a").waits_for = Some("a pause (only a new backup waits)".into()));
    assert_ne!(health.vms["db"].state, VmState::Stalled);
}

#[test]
fn a_log_that_cannot_be_shortened_is_a_risk() {
    let status = SnapshotStatus { failure: Some("its disk is full".into()), lacks_room: true };
    let health = after(|seen| seen.snapshots.extend([("db".into(), status)]));
    says(&health, Severity::Risk, "its snapshots keep failing, so its log grows: its disk is full");
    says(&health, Severity::Risk, "it is slowed");
}

/// The status of a VM that logs 100 entries a second. 9,000 are durable, and the third node has so many.
fn logging(entries: Option<u64>) -> Status {
    let node = |(node, entries)| LogNodeStatus { node: Some(node), is_reachable: true, entries, ..Default::default() };
    let nodes = [(1, Some(9000)), (2, Some(9000)), (3, entries)].map(node).into();
    let machine_log = Some(LogStatus { entries: 9000, durable_entries: 9000, write_quorum: 2, nodes });
    let log_kinds = vec![LogKindStatus { entries_per_s: 100, ..LogKindStatus::default() }];
    Status { role: Role::Primary, state: Phase::Protected, machine_log, log_kinds, ..Status::default() }
}

#[test]
fn a_full_volume_is_the_only_outage_while_the_log_has_room() {
    let health = after(|seen| {
        *status(seen, "a") = logging(Some(9000));
        seen.sick_nodes.extend((1..=3).map(|node| (node, DiskHealth::Full)));
    });
    says(&health, Severity::Outage, "disks of all its copies are full");
    let text = String::from_iter(health.findings.iter().map(|finding| format!("{finding}\n")));
    assert!(!text.contains("quorum") && !text.contains("no copy") && !text.contains("majority"), "{text}");
}

#[track_caller]
fn does_not_count_on_the_log_of_c(health: &Assessment) {
    says(health, Severity::Risk, "VM db: the copy of its log on c counts in no quorum");
    says(health, Severity::Risk, "if a or b is lost now, too few hosts can save the state of db");
    assert_eq!((dispensable(health).as_str(), health.survives, health.vms["db"].state), ("c", 0, VmState::Degraded));
}

#[tokio::test]
async fn a_copy_of_a_log_that_is_catching_up_is_not_counted_and_a_spare_is() {
    for (first, later, counts) in [
        (Some(10), Some(8000), false),
        (None, None, false),
        (Some(10), Some(9000), true),
        (Some(8950), Some(8950), true),
    ] {
        let lagging =
            log_lag::behind(&logging(first), Duration::from_millis(250), || async { Some(logging(later)) }).await;
        let health = after(|seen| {
            *status(seen, "a") = logging(first);
            seen.lagging.insert("db".into(), lagging);
        });
        match counts {
            true => assert_eq!((health.findings, health.survives), (Vec::new(), 1)),
            false => does_not_count_on_the_log_of_c(&health),
        }
    }
}

#[test]
fn a_new_copy_of_a_log_counts_only_when_it_has_replaced_the_old_one() {
    let (mut seen, copy) = (cluster(3), lockstep_store::machine_log::NodeId(3).of_copy(1));
    let log = seen.catalogue.logs["db"].clone();
    let renewed = log.configuration.replicas.clone().with_copy(copy);
    seen.new_copies.0.insert((3, log.number), copy);
    let mut with = |configuration| {
        seen.catalogue.logs.get_mut("db").unwrap().configuration = configuration;
        assess(&seen)
    };
    does_not_count_on_the_log_of_c(&with(log.configuration.clone()));
    does_not_count_on_the_log_of_c(&with(log.configuration.joint(renewed.clone())));
    assert_eq!(with(log.configuration.only(renewed)).findings, []);
}

#[test]
fn the_progress_of_a_restore_is_shown() {
    let health = after(|seen| {
        vm(seen).replicas.remove(0);
        vm(seen).replicas[0].state = Phase::GoingLive;
        status(seen, "b").waits_for = Some("the replay of its log: 75 % of 200 entries".into());
    });
    says(&health, Severity::Outage, "it waits for the replay of its log: 75 %");
}

#[test]
fn after_the_loss_of_a_host_the_rest_works_and_is_at_risk() {
    let health = after(|seen| [kill_c, drop_c_from_the_chain].iter().for_each(|fault| fault(seen)));
    assert!(health.findings.iter().all(|finding| finding.severity() == Severity::Risk), "{:#?}", health.findings);
    assert_eq!((health.machines["c"].state, health.vms["db"].state), (MachineState::Down, VmState::Degraded));
    says(&health, Severity::Risk, "lockstep cluster remove c");
}

#[test]
fn a_replica_that_was_not_seen_to_work_is_not_counted() {
    let cut_off = || Some(ArbiterStatus { reachable: Some(false), ..ArbiterStatus::default() });
    assert_eq!(dispensable(&after(|seen| drop(seen.figures.insert("b".into(), Err(String::new()))))), "bc");
    assert_eq!(dispensable(&after(|seen| drop(vm(seen).replicas.pop()))), "bc");
    assert_eq!(dispensable(&after(|seen| status(seen, "b").arbiter = cut_off())), "bc");
    // Without the arbiter, the primary cannot go on alone, but its standby can.
    assert_eq!(dispensable(&after(|seen| status(seen, "a").arbiter = cut_off())), "ac");
    let health = after(|seen| drop(seen.figures.insert("a".into(), Err(String::new()))));
    assert_eq!((health.vms["db"].state, dispensable(&health).as_str()), (VmState::Unknown, ""));
}

#[test]
fn a_vm_without_a_backup_survives_only_where_it_can_be_restored() {
    let alone = |seen: &mut Observation| {
        vm(seen).replicas.pop();
        (vm(seen).replicas[0].role, status(seen, "a").role) = (Role::Unprotected, Role::Unprotected);
    };
    let health = after(alone);
    assert_eq!((dispensable(&health).as_str(), health.has_trouble()), ("abc", true));
    let health = after(|seen| {
        alone(seen);
        let spec = &mut vm(seen).spec.as_mut().unwrap().is;
        (spec.standbys, spec.memory_mib) = (0, 1 << 20);
    });
    assert_eq!((dispensable(&health).as_str(), health.has_trouble()), ("bc", false), "its owner wants no standby");
}

#[test]
fn a_failing_health_check_and_a_crash_are_trouble_and_a_stop_is_not() {
    let health = after(|seen| status(seen, "a").health = Some(Health::Unhealthy));
    assert_eq!((health.vms["db"].state, health.has_trouble()), (VmState::Unhealthy, true));
    for crashes in [0, 1] {
        let health = after(|seen| {
            let is = Placement { ended: Some("it has ended".into()), crashes, ..Placement::default() };
            (vm(seen).replicas, vm(seen).placement) = (Vec::new(), Some(Versioned { is, version: 0 }));
        });
        assert_eq!((health.vms["db"].is_stopped, health.has_trouble()), (crashes == 0, crashes == 1));
    }
}

#[test]
fn a_process_that_keeps_ending_is_shown_with_its_error() {
    let health = after(|seen| {
        seen.arbiters.insert("10.0.0.3:2181".into(), ArbiterMode::Silent);
        let failure = Failure::from_output(Service::Arbiter, b"lockstep: /data/log is damaged\n");
        seen.daemons.get_mut("c").unwrap().report.failures.extend(failure);
    });
    let finding = json!(health.about(Subject::Machine("c".into())).next());
    assert_eq!([&finding["subject"], &finding["name"], &finding["kind"]], ["machine", "c", "service-fails"]);
    says(&health, Severity::Risk, "/data/log is damaged");
}

#[test]
fn without_the_records_no_loss_is_survived_and_the_way_out_is_named() {
    let mut seen = Observation { error: Some("no answer".into()), view: Arc::default(), ..cluster(3) };
    kill_c(&mut seen);
    let health = assess(&seen);
    assert_eq!(dispensable(&health), "");
    says(
        &health,
        Severity::Outage,
        "no answer. Start c. If their addresses have changed: lockstep cluster readdress. \
         If a majority of the hosts is gone for good, run `lockstep cluster recover`",
    );
}

#[test]
fn a_lack_of_inodes_is_not_called_a_full_disk() {
    let health = after(|seen| {
        let disk = Disk { path: "/data".into(), fault: Some(DiskFault::Full), lacks_inodes: true, ..Disk::default() };
        seen.daemons.get_mut("c").unwrap().report.disks.push(disk);
    });
    says(&health, Severity::Risk, "c: its disk has no inodes left (/data)");
    assert!(!health.findings.iter().any(|it| matches!(it.problem, Problem::SickDisk { .. })));
}

#[test]
fn a_slow_host_or_link_is_named_with_what_was_observed() {
    use lockstep_store::chain::slowness::{Opinion, Symptom};
    let blaming = |pairs: [(u64, u64); 2], symptom| {
        after(|seen| {
            seen.daemons.retain(|name, _| name != "c" || symptom != Symptom::LongPacketsLost);
            seen.catalogue.opinions.set(3, Opinion { sound: [1, 2].into(), ..Opinion::default() });
            for (node, other) in pairs {
                seen.catalogue.opinions.set(node, Opinion { slow: [(other, symptom)].into(), ..Opinion::default() });
            }
        })
    };
    let (host, link) = ([(1, 3), (2, 3)], [(1, 2), (2, 1)]);
    says(&blaming(host, Symptom::SlowDisk { ms: 900 }), Severity::Risk, "c: its disk is much slower");
    says(&blaming(link, Symptom::LateAnswers { ms: 200 }), Severity::Risk, "a: its link to b is slow");
    says(&blaming(link, Symptom::Outages { ms: 2900 }), Severity::Risk, "a: its link to b comes and goes");
    let hole = blaming(host, Symptom::LongPacketsLost);
    says(&hole, Severity::Risk, "c: its link loses long packets");
    assert_eq!(
        (dispensable(&hole).as_str(), json!(hole.findings[0])["symptom"].as_str()),
        ("c", Some("long-packets-lost"))
    );
    assert!(!hole.findings.iter().any(|it| matches!(it.problem, Problem::ServiceSilent { .. })), "no daemon is blamed");
}

fn headline(seen: &Observation) -> headline::Headline {
    assess(seen).headline(seen)
}

/// Three hosts, of which `a` and `b` have so many VMs like `db`, each with a volume and a log.
fn with_vms(count: usize) -> Observation {
    let mut seen = cluster(3);
    let (db, log, data) =
        (vm(&mut seen).clone(), seen.catalogue.logs["db"].clone(), seen.catalogue.volumes["data"].clone());
    for name in (1..count).map(|number| format!("vm{number:02}")) {
        Arc::make_mut(&mut seen.view).vms.insert(name.clone(), db.clone());
        seen.catalogue.logs.insert(name.clone(), log.clone());
        let mut volume = data.clone();
        volume.owner.as_mut().unwrap().metadata = json!({ "vm": name });
        seen.catalogue.volumes.insert(name, volume);
    }
    seen
}

#[test]
fn with_a_host_down_the_headline_has_the_services_the_cause_and_the_step_and_repeats_nothing() {
    let mut seen = with_vms(25);
    assert_eq!(headline(&seen), headline::Headline { text: "All 25 services are up.".into(), ..Default::default() });
    kill_c(&mut seen);
    seen.catalogue.volumes.values_mut().for_each(|volume| _ = volume.chain.members.pop());
    let (health, said) = (assess(&seen), headline(&seen));
    assert_eq!(said.text, "All 25 services are up, but at risk.");
    assert_eq!(said.cause.unwrap(), "c does not answer.");
    assert!(said.step.unwrap().starts_with("Start it"));
    let [detail] = &said.details[..] else { panic!("{:#?}", said.details) };
    assert!(
        detail.text.contains("2 of 3 copies") && detail.text.contains("vm01, vm02, vm03 and 21 more"),
        "{detail:?}"
    );
    let harm = "the arbiters have no majority; too few hosts can save the state of 25 VMs";
    assert_eq!(brief::harms(&health.machines["a"].if_lost), harm);
    assert_eq!(brief::losses(&health.findings), [format!("if a or b is lost now, {harm}")]);
}

#[test]
fn without_a_majority_the_cause_names_the_hosts_and_no_advice_needs_one() {
    let mut seen = cluster(3);
    kill_c(&mut seen);
    (seen.error, seen.view, seen.nodes) = (Some("a record is damaged".into()), Arc::default(), BTreeMap::new());
    seen.catalogue = Default::default();
    assert_eq!(headline(&seen).cause.unwrap(), "a record is damaged");
    seen.arbiters.insert("10.0.0.2:2181".into(), ArbiterMode::Silent);
    seen.daemons.remove("b");
    let said = headline(&seen);
    assert_eq!(said.cause.unwrap(), "The arbiters have no majority: b, c do not answer.");
    assert_eq!(said.details, []);
}

#[test]
fn a_service_is_up_only_if_that_was_observed() {
    let says = |text: &str, fault: fn(&mut Observation)| {
        let mut seen = cluster(3);
        fault(&mut seen);
        assert_eq!(headline(&seen).text, text);
    };
    says("db is up.", |_| ());
    says("No service is up. No answer: db.", |seen| seen.figures.clear());
    says("No service is up. No answer: db.", |seen| drop(seen.figures.insert("a".into(), Err(String::new()))));
    says("No service is up. Starting: db.", |seen| status(seen, "a").guest = GuestState::Starting);
    says("No service is up. Starting: db.", |seen| status(seen, "a").health = Some(Health::Starting));
    says("No service is up. Down: db.", |seen| status(seen, "a").health = Some(Health::Unhealthy));
    says("No service is up. Down: db.", |seen| status(seen, "a").guest = GuestState::Paused);
    says("No service is up. Down: db.", |seen| status(seen, "a").guest = GuestState::Ended(String::new()));
    says("No service is up. Down: db.", kill_c);
    says("It is unknown whether the services are up.", |seen| {
        (seen.error, seen.view) = (Some("?".into()), Arc::default())
    });
}

#[test]
fn services_that_share_a_vm_are_counted_singly() {
    let options = "--compose-service=shop/db --pod=db:restart=always --pod=web:restart=always --pod=job:image=x \
                   --pod-started=db --pod-started=web --pod-started=job";
    let mut seen = cluster(3);
    let guest = Guest {
        options: lockstep_spec::options::Options::parse(&Vec::from_iter(options.split(' ').map(String::from)))
            .unwrap()
            .into(),
        ..Guest::default()
    };
    vm(&mut seen).spec.as_mut().unwrap().is.guest = Some(guest);
    assert!(headline(&seen).text.starts_with("No service is up. No answer: "));
    let services = json!([
        { "name": "db", "is_running": true },
        { "name": "web", "is_restarting": true, "end": "exited with status 1" },
        { "name": "job", "end": "exited with status 0" },
    ]);
    seen.services.insert("db".into(), serde_json::from_value(services).unwrap());
    let said = headline(&seen);
    assert_eq!(said.text, "1 of 2 services is up. Down: shop-web. 1 more is stopped.");
    assert!(said.step.unwrap().ends_with("lockstep compose -p shop logs web"));

    let states = |seen: &Observation| {
        let vm = json::assessed_vm_json(seen, &assess(seen), "db");
        let services = vm["services"].as_array().unwrap().iter();
        json!([vm["paused"], Vec::from_iter(services.map(|it| [&it["name"], &it["state"]]))])
    };
    assert_eq!(states(&seen), json!([false, [["db", "up"], ["web", "failing"], ["job", "stopped"]]]));
    status(&mut seen, "a").guest = GuestState::Paused;
    assert_eq!(states(&seen), json!([true, [["db", "down"], ["web", "failing"], ["job", "stopped"]]]));
}

#[test]
fn an_application_that_keeps_crashing_is_no_weakness_of_the_cluster_but_a_lost_vm_is() {
    let with = |is: Placement| {
        let mut seen = with_vms(2);
        let db = vm(&mut seen);
        (db.replicas, db.placement) = (Vec::new(), Some(Versioned { is, version: 0 }));
        let spec = &mut db.spec.as_mut().unwrap().is;
        (spec.restart, spec.guest) = (true, Some(Guest::default()));
        seen
    };
    let unrecorded = Placement { crashes: 3, boot: Some(0), primary: Some("a".into()), ..Placement::default() };
    let ended = Placement { ended: Some("the guest ended with code 1".into()), ..unrecorded.clone() };
    let booting = Placement { boot: Some(1), standby: Some("b".into()), ..unrecorded.clone() };
    for placement in [unrecorded.clone(), ended.clone(), booting] {
        let seen = with(placement);
        let (health, said) = (assess(&seen), headline(&seen));
        assert_eq!((dispensable(&health).as_str(), health.survives, health.has_trouble()), ("abc", 1, true));
        assert_eq!(said.text, "1 of 2 services is up. Down: db.");
        assert_eq!(said.step.unwrap(), "The application has failed, not the cluster. See why: lockstep logs db");
    }
    assert_eq!(assess(&with(Placement { lost: Some(1), ..unrecorded })).survives, 0);

    let mut seen = with(ended);
    seen.daemons.remove("c");
    assert!(headline(&seen).cause.unwrap().starts_with("VM db"), "the host does not explain the first line");
}

#[test]
fn a_failed_trial_is_a_notice_if_the_host_falls_back_and_otherwise_a_risk() {
    use lockstep_cluster::local_system::report::FailedTrial;
    for (falls_back, severity, state) in
        [(true, Severity::Notice, MachineState::Up), (false, Severity::Risk, MachineState::Impaired)]
    {
        let failure = FailedTrial { backend: "kvm".into(), reason: "why".into(), file: Some("/f".into()), falls_back };
        let mut seen = cluster(3);
        seen.agents.insert("c".into(), HostReport { failed_trial: Some(failure), ..HostReport::default() });
        let (health, said) = (assess(&seen), headline(&seen));
        says(&health, severity, "c: the back end `kvm` has failed the trial of replay (why)");
        assert_eq!((health.machines["c"].state, json!(health.findings[0])["file"].as_str()), (state, Some("/f")));
        assert!(said.cause.or_else(|| Some(said.details.first()?.text.clone())).unwrap().ends_with("the file /f"));
    }
}
