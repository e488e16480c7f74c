//! Tests of `--keep-last`: what is saved and when, which host does the work, and that every recording replays.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use lockstep_guests::write_stress_image;
use lockstep_hypervisor::keeper::directory;
use lockstep_hypervisor::status::Status;
use lockstep_machine::log::file::LogReader;
use lockstep_testbed::pair::{Host, words};
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{SERVER, Site, guests_address};
use support::console::reports;
use support::disk_pair::{DiskPair, Disks, image};
use support::linux::busybox_image;
use support::net::crowd::Crowd;
use support::pair::{Pair, Setup};
use support::recording::process::{lockstep, path, text};
use support::{Random, eventually, seed};

fn recordings(directory: &Path) -> Vec<PathBuf> {
    directory::list(directory).iter().map(|name| directory.join(name.to_string())).collect()
}

/// Replays a recording that begins with a snapshot, and returns the summary of its log.
#[track_caller]
fn replays(recording: &Path) -> String {
    let output = lockstep(&["replay", path(recording)]);
    let said = text(&output);
    assert!(output.status.success() && said.contains("equivalent") && !said.contains("incomplete"), "{said}");
    assert!(LogReader::open(recording).unwrap().from_snapshot());
    text(&lockstep(&["log", path(recording), "--summary"]))
}

fn after_the_boot(status: &Status) -> Option<()> {
    status.stretch.filter(|stretch| stretch.since_ns > 0 && stretch.length_ms >= 500).map(drop)
}

/// Has a replica save its stretch as soon as that begins with a snapshot. Returns the recording.
#[track_caller]
fn saves(replica: &Process) -> PathBuf {
    reports(replica, "a stretch after the boot", after_the_boot);
    let save = Process::lockstep("save", replica.namespace(), ["save", &replica.control().unwrap()]);
    let said = save.and_then(Process::succeeds).unwrap();
    said.trim_end().split_once(": saved ").expect("the answer names the file").1.into()
}

const CRASHES: &str = "
for signal in TERM KILL PIPE INT SEGV SEGV SEGV SEGV; do sh -c \"busybox kill -$signal \\$\\$\"; busybox sleep 0.25; done
busybox tail /dev/zero
busybox sleep 0.25
busybox kill -ABRT $$";

#[test]
fn crashes_are_saved_and_other_deaths_and_loops_are_not() {
    let files = tempfile::tempdir().unwrap();
    let (root, directory) = (busybox_image(files.path(), "root", &[("crashes", CRASHES)]), files.path().join("saved"));
    let keep = format!("--keep-last 1s --recordings {}", path(&directory));
    let health = "--health-cmd false --health-interval 500ms --health-retries 1";
    let line = format!("run {keep} {health} --memory 272 --root {root} -- sh /crashes");
    let output = lockstep(&line.split(' ').collect::<Vec<_>>());
    assert_eq!(output.status.code(), Some(134), "{}", text(&output));
    let saved = recordings(&directory);
    let mut causes: Vec<&str> = saved.iter().map(|file| path(file).rsplit_once("s-").unwrap().1).collect();
    causes.remove(causes.iter().position(|cause| *cause == "health.log").expect("a recording of the health check"));
    let expected = ["SIGSEGV", "SIGSEGV", "SIGSEGV", "memory", "SIGABRT"].map(|cause| format!("busybox-{cause}.log"));
    assert_eq!(causes, expected, "{}", text(&output));
    let last = saved.last().unwrap();
    let hint = format!("saved a recording (busybox[1] died of SIGABRT): lockstep debug {}", path(last));
    assert!(text(&output).contains(&hint), "{}", text(&output));
    let modes = [&directory, last].map(|path| path.metadata().unwrap().permissions().mode() & 0o777);
    assert_eq!(modes, [0o700, 0o600]);
    replays(last);
}

#[test]
fn the_log_and_the_directory_stay_within_their_limits() {
    let files = tempfile::tempdir().unwrap();
    let (disk, directory) = (files.path().join("disk"), files.path().join("saved"));
    image(&disk);
    let keep = format!("--keep-last 1h --keep-log 8M --keep-recordings 2 --recordings {}", path(&directory));
    let guest = format!("--disk {} --memory 32 --guest disk -- operations=0 size=1048576 depth=2", path(&disk));
    let host = Process::lockstep("host", None, words(&format!("run --detached {keep} {guest}"))).unwrap();
    reports(&host, "a stretch after the boot", |status| {
        let stretch = status.stretch?;
        assert!(stretch.log_bytes <= 8 << 20, "{stretch:?}");
        (stretch.since_ns > 0).then_some(())
    });
    // A guest that is faster than the snapshots loses its stretch now and then.
    let saves = || lockstep(&["save", &host.control().unwrap()]).status.success().then_some(());
    (0..3).for_each(|_| eventually("a recording is saved", saves));
    drop(host);
    let saved = recordings(&directory);
    assert_eq!(saved.len(), 2);
    replays(&saved[1]);
}

#[test]
fn a_guest_that_is_preempted_is_kept_through_a_switch_and_saved_in_a_pause() {
    let files = tempfile::tempdir().unwrap();
    let [image, directory] = ["image", "saved"].map(|name| files.path().join(name));
    write_stress_image(&image).unwrap();
    let mut setup = Setup::program(path(&image).into(), words("/stress 0"));
    (setup.memory_mib, setup.options) = (272, words(&format!("--keep-last 1s --recordings {}", path(&directory))));
    let mut pair = Pair::new(["alpha", "beta"].map(Host::loopback), &setup);
    // No failover, however slow the processor is.
    pair.vm.boots[1] = "60000".into();
    pair.boots(0, false);
    pair.joins(1);
    reports(pair.side(1), "a stretch after the boot", after_the_boot);
    pair.operates("switch");
    pair.protected(1);
    reports(pair.side(0), "a stretch after the boot", after_the_boot);
    pair.operates("pause");
    let summary = replays(&saves(pair.side(0)));
    assert!(summary.contains("\npreempt "), "{summary}");
    pair.nothing_is_wrong();
}

/// The pair's own log lacks the data of disk reads here.
#[test]
fn the_backup_keeps_a_server_with_a_disk_and_a_network_and_goes_on_after_a_failover() {
    let directory = tempfile::tempdir().unwrap();
    let options = words(&format!("--keep-last 1s --digest-interval 100 --recordings {}", path(directory.path())));
    let setup = Setup { options, ..Setup::durable_redis() };
    let mut pair = DiskPair::start(Some(Site::new(2, 0).unwrap()), Disks::SharedBackupReads, &setup, "");
    pair.joins(None, "");
    let crowd = Crowd::gather(SERVER, &pair.site().client(), 2, &mut Random::new(seed()));
    reports(pair.live(), "that it leaves the work to its standby", |status| status.stretch.is_none().then_some(()));
    let mut saved = vec![saves(pair.backup())];
    pair.kills_live();
    saved.push(saves(pair.live()));

    // A new backup takes the work over, and the primary takes it back when that one is lost.
    pair.joins(None, "");
    reports(pair.live(), "that it leaves the work to its standby", |status| status.stretch.is_none().then_some(()));
    saved.push(saves(pair.backup()));
    pair.kills_backup();
    saved.push(saves(pair.live()));
    drop(crowd);
    pair.stops();
    let summaries: String = saved.iter().map(|recording| replays(recording)).collect();
    for kind in ["digest", "packets", "disk"] {
        assert!(summaries.contains(kind), "no {kind}: {summaries}");
    }
}

#[test]
fn an_agent_gives_recordings_only_to_operators() {
    let (site, files) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let start = |line: &str| {
        let mut command = process::lockstep(line.split(' '));
        command.current_dir(files.path()).env("LOCKSTEP_ARBITER", "zk://127.0.0.1");
        Process::start(line, command, Some(&site.host(0))).unwrap()
    };
    for line in ["keys init", "keys issue host", "keys issue --role operator operator"] {
        start(line).succeeds().unwrap();
    }
    let (directory, name) = (files.path().join("agent/vm.files/recordings"), "20260101T000000.000Z-1s-request.log");
    std::fs::create_dir_all(&directory).and_then(|()| std::fs::write(directory.join(name), "secret")).unwrap();
    let _arbiter = start("arbiter --id 1 --peers 1=127.0.0.1:7710 --client 127.0.0.1:2181 --data arbiter");
    // Connections to this address need keys.
    let _agent = start(&format!("agent --keys lockstep-keys/host.pem --data agent --address {}", guests_address(0)));
    let fetches = |who| start(&format!("debug vm --keys lockstep-keys/{who}.pem --save {who}")).output().unwrap();
    eventually("an operator gets it", || fetches("operator").status.success().then_some(()));
    assert_eq!(std::fs::read(files.path().join("operator")).unwrap(), b"secret");
    let refused = fetches("host");
    assert!(!refused.status.success() && text(&refused).contains("need an operator's keys"), "{}", text(&refused));
}
