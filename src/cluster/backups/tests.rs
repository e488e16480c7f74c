//! Backups of images into a real repository, without a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::process::Command;

use super::device::Device;
use super::layout::{self, FORMAT, Form, Label, Manifest, Volume};
use super::restore::Download;
use super::upload::{self, Upload};
use super::{inodes, worker};
use crate::schedules::Repository;
use crate::schedules::calendar::Zone;
use crate::schedules::record::Schedule;
use crate::snapshots::{Owner, Settings};

struct Site(tempfile::TempDir);

fn schedule() -> Schedule {
    let (timing, keep) = ("1h".parse().unwrap(), "last=1".parse().unwrap());
    Schedule { timing, zone: Zone::find(Some("UTC")).unwrap(), keep, volumes: BTreeSet::new() }
}

fn label(vm: &str, cluster: &str, time: u64) -> Label {
    Label { name: format!("backup-{time}"), owner: Owner::Vm(vm.into()), cluster: cluster.into(), time }
}

impl Site {
    fn new() -> Self {
        let site = Site(tempfile::tempdir().unwrap());
        site.shell(
            "export RESTIC_PASSWORD=hush RESTIC_REPOSITORY=$PWD/repository; env | grep ^RESTIC_ >env; restic init",
        );
        site
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        let script = format!("PATH=$PATH:/usr/sbin:/sbin; {script}");
        let output = Command::new("bash").args(["-ec", &script]).current_dir(&self.0).output().unwrap();
        assert!(output.status.success(), "{script}: {output:?}");
    }

    fn repository(&self) -> Repository {
        Repository::find(None, Some(&self.0.path().join("env")), None).unwrap()
    }

    fn device(&self, name: &str) -> Device {
        Device::of_file(File::open(self.0.path().join(name)).unwrap()).unwrap()
    }

    fn upload(&self) -> Upload {
        Upload::new(self.0.path().into())
    }

    fn commit(&self, label: &Label, volumes: BTreeMap<String, Volume>) {
        let (images, settings) = (BTreeSet::new(), Settings::default());
        let manifest = Manifest { format: FORMAT, volumes, images, settings, schedule: schedule() };
        upload::commit(&self.repository(), label, &manifest).unwrap();
    }
}

#[test]
fn every_kind_of_file_and_volume_comes_back() {
    let site = Site::new();
    site.shell(
        r#"mkdir -p data/many data/none; cd data; seq 200000 >long; ln long many/twin; ln -s $'\xff' link; mkfifo fifo
        mknod device c 1 3; truncate -s 3M holes; echo a >>holes; truncate -s 5M holes; echo b >$'\xfe\n'$(seq -s- 60)
        chown 3000000:7 long; chmod 4750 long; (cd many; seq 1500 | xargs touch); cd ..
        mke2fs -q -t ext4 -N 2000 -d data files 16M; printf origin | dd of=files conv=notrunc; printf 'a\n\377' >value
        printf '%s\n' 'ea_set -f value long user.a' 'ea_set long user.b=c d' 'sif long mtime_extra 400' | debugfs -w files
        cp files cycle; debugfs -w -R 'link /many /many/again' cycle; truncate -s 16M blank"#,
    );
    let (mut upload, mut volumes, label) = (site.upload(), BTreeMap::new(), label("a,b &ü", "1", 1000));
    for (name, form) in [("files", Form::Files), ("cycle", Form::Disk), ("blank", Form::Blank)] {
        assert_eq!(upload.add_volume(name, site.device(name)).unwrap(), form);
        volumes.insert(name.to_owned(), Volume { size: 16 << 20, form });
    }
    upload.save(&site.repository(), &label).unwrap();
    site.commit(&label, volumes.clone());

    let backup = layout::list(&site.repository()).unwrap().remove(0);
    assert_eq!(backup.label, label);
    let download = Download { repository: site.repository(), backup, scratch: site.0.path().into() };
    let create = |name: String| File::create(site.0.path().join(name)).unwrap();
    for (name, volume) in &volumes {
        std::io::copy(&mut download.volume(name, *volume).unwrap(), &mut create(format!("{name}.back"))).unwrap();
    }
    for name in ["files", "files.back"] {
        let mut system = lockstep_ext4::FileSystem::mount(site.device(name), true).unwrap();
        inodes::list(&mut system, &create(format!("{name}.list"))).unwrap();
    }
    site.shell(
        r#"cmp cycle cycle.back; cmp blank blank.back; e2fsck -fn files.back; grep -q user.b=c files.list
        list() { sed 's/"inode":[0-9]*/linked/' $1 | sort; }; diff <(list files.list) <(list files.back.list)
        debugfs -R 'stat holes' files.back | grep -q 'Blockcount: 8$'
        mkdir back; debugfs -R 'rdump / back' files.back; set -a; . ./env; restic restore latest --target plain
        for copy in back plain/lockstep/volumes/files; do diff -r -x fifo -x device -x link -x lost+found data $copy; done
        [ "$(stat -c '%u %a %h' plain/lockstep/volumes/files/long)" = '3000000 4750 2' ]
        for pack in repository/data/*/*; do printf damage | dd of=$pack bs=1 seek=20 conv=notrunc; done"#,
    );
    assert!(volumes.iter().any(|(name, volume)| download.volume(name, *volume).is_err()), "damage is noticed");
}

#[test]
fn a_backup_that_was_cut_short_does_not_count_and_retention_spares_those_of_others() {
    let (site, newest) = (Site::new(), label("db", "1", 60));
    let repository = site.repository();
    for (label, is_complete) in [
        (label("db", "1", 10), true),
        (label("db", "2", 20), false),
        (label("web", "1", 30), false),
        (label("db", "1", 40), false),
        (newest.clone(), true),
    ] {
        site.upload().save(&repository, &label).unwrap();
        if is_complete {
            site.commit(&label, BTreeMap::new());
        }
    }
    layout::delete(&repository, &worker::expired(&layout::list(&repository).unwrap(), &newest, &schedule())).unwrap();
    let left = layout::list(&repository).unwrap().into_iter().map(|it| (it.label.time, it.is_complete()));
    assert_eq!(Vec::from_iter(left), [(20, false), (30, false), (60, true)]);

    let mut upload = site.upload();
    site.shell("truncate -s 2M disk");
    upload.add_disk("disk", site.device("disk"));
    site.shell("truncate -s 1M disk");
    let error = upload.save(&repository, &label("db", "1", 70)).unwrap_err().to_string();
    assert!(error.contains("`disk.img`: cannot read the snapshot"), "{error}");
}
