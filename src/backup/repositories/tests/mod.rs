//! Backups of images into a real repository, without a cluster. Each test runs with Debian's restic and a recent one.

mod access;
mod damage;
mod files;
mod locks;
mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;

use lockstep_tree::read_only::Device;

use super::layout::{self, Backup, FORMAT, Form, Label, Manifest, Volume};
use super::retention::Retention;
use super::upload::{self, Upload};
use crate::schedules::Repository;
use crate::schedules::calendar::Zone;
use crate::schedules::checks::Check;
use crate::schedules::record::Schedule;
use crate::snapshots::{Owner, Settings};

const PROJECT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");
const SITE: &str = "LOCKSTEP_TEST_SITE";

macro_rules! tests_with {
    ($restic:ident, $directory:expr, $($module:ident::$name:ident,)*) => {
        mod $restic {
            $(#[test]
            fn $name() {
                super::isolate(concat!(module_path!(), "::", stringify!($name)), $directory, super::$module::$name);
            })*
        }
    };
}

macro_rules! tests {
    ($($all:tt)*) => {
        tests_with!(debian, "/usr/bin", $($all)*);
        tests_with!(recent, "target/conda/restic/bin", $($all)*);
    };
}

tests! {
    access::a_repository_is_created_only_where_there_was_none,
    access::s3_gets_a_missing_bucket_and_keeps_a_repository_that_it_cannot_read,
    damage::a_check_finds_changed_data_and_stops_retention,
    damage::a_prune_fails_until_the_repository_is_repaired,
    damage::an_unreadable_snapshot_is_reported_and_stops_retention,
    files::a_snapshot_that_cannot_be_read_fails_its_backup,
    files::every_kind_of_file_and_volume_comes_back,
    locks::a_restore_locks_the_repository_if_it_can,
    locks::an_empty_lock_file_does_not_keep_a_dead_lock_alive,
    locks::only_old_locks_are_removed,
    retention::a_plain_forget_keeps_a_whole_backup_of_each_owner,
    retention::an_append_only_server_gets_nothing_from_retention,
    retention::backups_of_release_0_7_are_found_kept_and_read,
    retention::incomplete_backups_expire_and_those_of_others_stay,
    retention::the_last_backup_of_a_replaced_volume_and_a_pinned_one_stay,
}

/// Runs a test again as a process with the `restic` of this directory, and with a cache, a network and processes of its
/// own. It inherits variables that are meant for another repository.
fn isolate(path: &str, restic: &str, test: fn(&Site)) {
    if let Some(directory) = std::env::var_os(SITE) {
        return test(&Site::new(directory.into()));
    }
    let (directory, restic) = (tempfile::tempdir().unwrap(), Path::new(PROJECT).join(restic));
    assert!(restic.join("restic").exists(), "{} has no restic (scripts/install-test-tools)", restic.display());
    let mut command = Command::new("unshare");
    command.args(["--net", "--pid", "--fork", "--kill-child", "--mount-proc"]).arg(std::env::current_exe().unwrap());
    command.args(["--exact", path.split_once("::").unwrap().1]).env(SITE, directory.path());
    command.env("PATH", format!("{}:{PROJECT}/target/conda/bin:/usr/sbin:/usr/bin:/sbin:/bin", restic.display()));
    command.env("RESTIC_CACHE_DIR", directory.path().join("cache"));
    let output = command.env("RESTIC_HOST", "laptop").env("RESTIC_PASSWORD_COMMAND", "false").output().unwrap();
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && said.contains(" 1 passed"), "{said}");
}

fn schedule() -> Schedule {
    let (timing, keep) = ("1h".parse().unwrap(), "last=1".parse().unwrap());
    Schedule { timing, zone: Zone::find(Some("UTC")).unwrap(), keep, volumes: BTreeSet::new() }
}

fn label(vm: &str, cluster: &str, time: u64) -> Label {
    let (name, owner) = (format!("backup-{time}"), Owner::Vm(vm.into()));
    Label { name, owner, cluster: cluster.into(), time, volumes: Some([1].into()), predecessors: BTreeMap::new() }
}

/// A retention that keeps only the last backup.
fn retention(newest: &Label) -> Retention {
    let (check, pinned) = (Check::default(), BTreeSet::new());
    Retention { newest: newest.clone(), schedule: schedule(), check, pinned, needs_prune: false }
}

#[track_caller]
fn fails_with<T>(result: anyhow::Result<T>, text: &str) -> anyhow::Error {
    let error = result.err().expect("an error");
    assert!(format!("{error:#}").contains(text), "{error:#}");
    error
}

/// A directory with an empty `repository`, and with restic's variables in `env`.
struct Site(PathBuf);

impl Site {
    fn new(directory: PathBuf) -> Self {
        let variables = format!("RESTIC_PASSWORD=hush\nRESTIC_REPOSITORY={}/repository\n", directory.display());
        std::fs::write(directory.join("env"), variables).unwrap();
        let site = Site(directory);
        site.shell(&format!("cp -r {PROJECT}/tests/support/restic/repository ."));
        site
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        let script = format!("unset RESTIC_HOST RESTIC_PASSWORD_COMMAND; set -a; . ./env; set +a; {script}");
        let output = Command::new("bash").args(["-ec", &script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    /// From now on, the repository is reached through a REST server that deletes only locks.
    fn serve_append_only(&self) {
        self.shell(
            "ip link set lo up
            rclone serve restic --config /dev/null --append-only --addr 127.0.0.1:8000 repository &>rclone.log &
            until curl -fs --noproxy '*' 127.0.0.1:8000/config >/dev/null; do kill -0 $!; sleep 0.1; done
            echo RESTIC_REPOSITORY=rest:http://127.0.0.1:8000/ >>env",
        );
    }

    fn repository(&self) -> Repository {
        Repository::find(None, Some(&self.0.join("env")), None).unwrap()
    }

    fn device(&self, name: &str) -> Device {
        Device::of_file(File::open(self.0.join(name)).unwrap()).unwrap()
    }

    fn upload(&self) -> Upload {
        Upload::new(self.0.clone())
    }

    fn commit(&self, label: &Label, volumes: BTreeMap<String, Volume>) {
        let (images, settings) = (BTreeSet::new(), Settings::default());
        let manifest = Manifest { format: FORMAT, volumes, images, settings, schedule: schedule() };
        upload::commit(&self.repository(), label, &manifest).unwrap();
    }

    /// Saves a disk whose data are the largest pack, and the same each time.
    fn back_up(&self, label: Label) -> Label {
        self.shell("seq 100000 >disk");
        let (mut upload, device) = (self.upload(), self.device("disk"));
        let volume = Volume { size: device.size, form: upload.add_disk("disk", device) };
        upload.save(&self.repository(), &label).unwrap();
        self.commit(&label, [("disk".into(), volume)].into());
        label
    }

    fn backups(&self) -> Vec<Backup> {
        let listing = layout::list(&self.repository()).unwrap();
        assert!(listing.unreadable.is_none(), "{:?}", listing.unreadable);
        listing.backups
    }

    /// The times of the complete backups.
    fn times(&self) -> Vec<u64> {
        self.backups().iter().filter(|it| it.is_complete()).map(|it| it.label.time).collect()
    }

    fn apply(&self, retention: &Retention) -> anyhow::Result<()> {
        retention.clone().apply(&self.repository(), layout::list(&self.repository())?)
    }
}
