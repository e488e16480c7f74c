//! Tests that a cluster of the previous release is upgraded by the steps of `docs/guide/upgrading.md` while PostgreSQL
//! runs on it: no connection breaks, no commit is lost, and no old process is left.
//!
//! This is a test program of its own, because it needs the previous release. `scripts/campaign upgrade` runs all of it,
//! and CI runs `upgrade_compose`, `upgrade_readme` and `upgrade_hung`.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

#[allow(dead_code, reason = "the suite `pairs` uses the rest")]
mod matrix;
mod upgrade_compose;
mod upgrade_hung;
mod upgrade_readme;
mod upgrade_volume;

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, lockstep_at, program};
use lockstep_testbed::site::{Machine, NAMES};
use nix::sys::signal::{Signal, kill};
use support::console::Console;
use support::linux::{postgres_image_by, postgres_program};
use support::net::tellers::{Tellers, audit, database};
use support::{Random, count_from, eventually, seed};

use crate::matrix::cluster::{Cluster, VM, install, machines, protect};
use crate::matrix::schedule::{Fault, Group};
use crate::matrix::storage::STORED;
use crate::matrix::{ARBITERS, HOSTS};

/// A cluster under load.
struct Upgrade {
    cluster: Cluster,
    tellers: Tellers,
    /// The previous release.
    old: PathBuf,
    /// The version of this build.
    new_version: String,
}

impl Upgrade {
    /// Waits until the cluster is complete and has served all sessions. Returns the hosts of the primary and the backup,
    /// and the spare.
    #[track_caller]
    fn settles(&mut self, step: &str) -> [usize; HOSTS] {
        println!("{step}");
        self.cluster.runs_the_guest();
        self.tellers.go_on(3);
        let hosts = self.cluster.heals().hosts;
        self.cluster.nothing_is_wrong();
        hosts
    }

    /// Runs a command of this build.
    #[track_caller]
    fn does(&mut self, command: &str) -> [usize; HOSTS] {
        self.cluster.does(command);
        self.settles(&format!("lockstep {command}"))
    }

    /// The number of processes of a kind that `lockstep versions` lists with this build's version.
    #[track_caller]
    fn new_ones(&self, kind: &str) -> usize {
        self.cluster.versions().iter().filter(|listed| listed.0 == kind && listed.1 == self.new_version).count()
    }

    /// Whether the primary and the backup are of this build.
    #[track_caller]
    fn replicas_are_new(&self) -> [bool; 2] {
        ["primary", "backup"].map(|kind| self.new_ones(kind) == 1)
    }

    /// Installs a program on a machine, and restarts the machine's daemon as systemd does.
    #[track_caller]
    fn installs(&mut self, machine: Machine, program: &Path) {
        install(program, &self.cluster.path(machine, "lockstep"));
        let daemon = self.cluster.daemon(machine);
        daemon.signal(Signal::SIGTERM);
        assert!(daemon.ends().unwrap().success(), "{:?}", daemon.said());
        daemon.restart().unwrap();
        if let Machine::Host(host) = machine {
            let agents = &self.cluster.agents;
            agents.sees("the agent is back", |view| agents.is_listed(view, NAMES[host]).then_some(())).unwrap();
        }
        self.settles(&format!("{machine:?} has {}", program.display()));
    }

    /// Ends the storage node of a host. Its agent starts the installed program in its place.
    #[track_caller]
    fn replaces_storage_node(&mut self, host: usize) {
        let before = self.new_ones("store");
        kill(self.cluster.processes(host, &["store"])[0], Signal::SIGTERM).expect("the node runs");
        eventually("the new node answers", || (self.new_ones("store") > before).then_some(()));
        self.settles(&format!("the storage node on {} is replaced", NAMES[host]));
    }

    /// Runs the commands that only read, with the programs of both releases.
    #[track_caller]
    fn both_command_lines_work(&self) {
        let of_vm = ["status", "events", "history"].map(|command| format!("{command} {VM}"));
        for program in [&self.old, &program()] {
            for command in ["hosts", "vms", "volume status v"].into_iter().chain(of_vm.iter().map(String::as_str)) {
                let output = self.cluster.agents.lockstep_at(program, command).unwrap();
                assert!(output.status.success(), "{} {command}: {output:?}", program.display());
            }
        }
    }
}

/// The program of the previous release.
fn released() -> PathBuf {
    std::env::var_os("LOCKSTEP_RELEASED").expect("LOCKSTEP_RELEASED names the old program").into()
}

/// What a script of the project prints about release 0.6.
fn of_release_0_6(script: &str) -> String {
    let mut command = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts").join(script));
    let output = command.arg("0.6").stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "{script}: {}", output.status);
    String::from_utf8(output.stdout).unwrap().trim().into()
}

fn file_of(path: impl AsRef<Path>) -> (u64, u64) {
    let file = path.as_ref().metadata().expect("a program");
    (file.dev(), file.ino())
}

#[test]
fn a_cluster_is_upgraded_under_load() {
    let old = released();
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    let (cluster, image) = (Cluster::without_vm(&old, true), PathBuf::from(database(files.path())));
    cluster.create_volume(&old, &image);
    let options = "-D /data/pg -k /tmp -h 0.0.0.0";
    let postgres = format!("{STORED} --user postgres -- {} {options}", postgres_program("postgres"));
    let boot = protect(&postgres_image_by(&old), count_from("LOCKSTEP_TIMEOUT_MS", 1000), &postgres);
    let booted = cluster.agents.lockstep_at(&old, &boot).unwrap();
    assert!(booted.status.success(), "{booted:?}");
    let tellers = Tellers::begin(&cluster.site, &mut Random::new(seed()));
    let new_version = cluster.agents.does("--version").unwrap().trim().trim_start_matches("lockstep ").into();
    let mut upgrade = Upgrade { cluster, tellers, old: old.clone(), new_version };
    upgrade.settles("the previous release runs PostgreSQL");
    let versions = upgrade.cluster.versions();
    assert!(versions.iter().all(|(_, version)| ![&*upgrade.new_version, ""].contains(&&**version)), "{versions:?}");

    // The new command line controls the old VM.
    upgrade.both_command_lines_work();
    upgrade.cluster.does(&format!("pause {VM}"));
    upgrade.does(&format!("resume {VM}"));
    upgrade.does(&format!("switch {VM}"));

    for arbiter in 0..ARBITERS {
        upgrade.installs(Machine::Arbiter(arbiter), &program());
        assert_eq!(upgrade.new_ones("arbiter"), arbiter + 1);
    }
    for host in 0..HOSTS {
        upgrade.installs(Machine::Host(host), &program());
        assert_eq!(upgrade.new_ones("agent"), host + 1);
        upgrade.replaces_storage_node(host);
        upgrade.both_command_lines_work();
    }

    // A new backup joins the old primary and takes over. The old process follows it.
    let [_, _, spare] = upgrade.settles("only the VM's processes are left");
    let [primary, ..] = upgrade.does(&format!("place {VM} --backup {}", NAMES[spare]));
    assert_eq!(upgrade.replicas_are_new(), [false, true]);
    let [_, backup, spare] = upgrade.does(&format!("switch {VM}"));
    assert_eq!((backup, upgrade.replicas_are_new()), (primary, [true, false]));
    upgrade.both_command_lines_work();

    // Not a step of the guide: a host that is not upgraded yet protects the new primary, and can take over from it.
    upgrade.installs(Machine::Host(spare), &old);
    upgrade.does(&format!("place {VM} --backup {}", NAMES[spare]));
    upgrade.does(&format!("switch {VM}"));
    assert_eq!(upgrade.replicas_are_new(), [false, true]);
    upgrade.installs(Machine::Host(spare), &program());
    upgrade.does(&format!("switch {VM}"));
    assert_eq!(upgrade.replicas_are_new(), [true, false]);

    // The last old process is replaced, in the way that needs no third host.
    upgrade.cluster.does(&format!("unprotect {VM}"));
    upgrade.does(&format!("protect {VM} --backups 1"));
    let versions = upgrade.cluster.versions();
    assert!(versions.len() == 11 && versions.iter().all(|listed| listed.1 == upgrade.new_version), "{versions:?}");
    for machine in machines() {
        let installed = file_of(upgrade.cluster.path(machine, "lockstep"));
        for process in upgrade.cluster.site.namespace(machine).processes() {
            assert_eq!(file_of(format!("/proc/{process}/exe")), installed, "process {process} on {machine:?}");
        }
    }

    // Both releases have written the log, and its guest has the old kernel.
    Fault::KillAll(Group::Replicas).inject(&mut upgrade.cluster);
    upgrade.settles("the VM is restored from its log");
    let Upgrade { mut cluster, tellers, .. } = upgrade;
    let committed = tellers.end();
    assert_eq!(audit(&cluster.site), committed, "what is there, and what was committed");

    // The new kernel finds the same data.
    cluster.stop_vm();
    cluster.read_volume(&image);
    cluster.does(&format!("protect {VM} --boot-anew"));
    assert_eq!(audit(&cluster.site), committed, "after a boot with the new kernel");
    cluster.nothing_is_wrong();
    println!("{} transactions: none lost, no connection broke, no old process is left", committed.iter().sum::<u64>());
}

/// With shadow paging, the page faults after a reset depend on whether KVM keeps its translations to the root image. The
/// emulated AMD-V has nested paging, so no recording in `tests/released` can show a difference.
#[test]
fn a_recording_of_a_linux_guest_that_was_reset_replays() {
    let (old, files) = (released(), tempfile::tempdir().expect("a temporary directory"));
    let (log, root) = (files.path().join("reset.log").display().to_string(), postgres_image_by(&old));
    let start =
        |program: &Path, words: Vec<String>| Process::start("lockstep", lockstep_at(program, words), None).unwrap();
    let mut record = words(&format!("record --detached --control 127.0.0.1:0 --log {log} --root {root} -- /bin/sh -c"));
    record.push("/bin/true; echo booted; read line".into());
    let mut host = start(&old, record);
    let address = host.address("console").unwrap();
    let console = Console::attach(std::slice::from_ref(&address), None);
    console.shows("booted");
    start(&old, words(&format!("reset {address}"))).succeeds().unwrap();
    console.sees("the second boot", |seen| (seen.text().matches("booted").count() == 2).then_some(()));
    console.type_bytes(b"\n");
    host.ends().unwrap();
    start(&program(), words(&format!("replay {log} --root {root}"))).succeeds().unwrap();
}
