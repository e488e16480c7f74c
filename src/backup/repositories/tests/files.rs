//! What a backup has.

use std::fs::File;

use lockstep_tree::listing;

use super::*;
use crate::repositories::restore::Download;

pub fn every_kind_of_file_and_volume_comes_back(site: &Site) {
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

    let backup = site.backups().remove(0);
    assert_eq!(backup.label, label);
    let download = Download { repository: site.repository(), backup, scratch: site.0.clone() };
    let create = |name: String| File::create(site.0.join(name)).unwrap();
    for (name, volume) in &volumes {
        std::io::copy(&mut download.volume(name, *volume).unwrap(), &mut create(format!("{name}.back"))).unwrap();
    }
    for name in ["files", "files.back"] {
        let mut system = lockstep_ext4::FileSystem::mount(site.device(name), true).unwrap();
        listing::list(&mut system, &create(format!("{name}.list"))).unwrap();
    }
    site.shell(
        r#"cmp cycle cycle.back; cmp blank blank.back; e2fsck -fn files.back; grep -q user.b=c files.list
        list() { sed 's/"inode":[0-9]*/linked/' $1 | sort; }; diff <(list files.list) <(list files.back.list)
        debugfs -R 'stat holes' files.back | grep -q 'Blockcount: 8$'
        mkdir back; debugfs -R 'rdump / back' files.back; restic restore latest --target plain
        for copy in back plain/lockstep/volumes/files; do diff -r -x fifo -x device -x link -x lost+found data $copy; done
        [ "$(stat -c '%u %a %h' plain/lockstep/volumes/files/long)" = '3000000 4750 2' ]
        for pack in repository/data/*/*; do printf damage | dd of=$pack bs=1 seek=20 conv=notrunc; done"#,
    );
    assert!(volumes.iter().any(|(name, volume)| download.volume(name, *volume).is_err()), "damage is noticed");
}

pub fn a_snapshot_that_cannot_be_read_fails_its_backup(site: &Site) {
    let mut upload = site.upload();
    site.shell("truncate -s 2M disk");
    upload.add_disk("disk", site.device("disk"));
    site.shell("truncate -s 1M disk");
    fails_with(upload.save(&site.repository(), &label("db", "1", 70)), "`disk.img`: cannot read the snapshot");
}
