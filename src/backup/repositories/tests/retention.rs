//! Which backups are deleted.

use super::*;

pub fn incomplete_backups_expire_and_those_of_others_stay(site: &Site) {
    site.back_up(label("db", "1", 10));
    for cut_short in [label("db", "2", 20), label("web", "1", 30), label("db", "1", 40)] {
        site.upload().save(&site.repository(), &cut_short).unwrap();
    }
    site.apply(&retention(&site.back_up(label("db", "1", 50)))).unwrap();
    let left = site.backups().into_iter().map(|it| (it.label.time, it.is_complete()));
    assert_eq!(Vec::from_iter(left), [(20, false), (30, false), (50, true)]);
}

pub fn the_last_backup_of_a_replaced_volume_and_a_pinned_one_stay(site: &Site) {
    let all = [(10, &[1][..]), (20, &[1, u64::MAX]), (30, &[1, 3]), (40, &[1, 3])].map(|(time, volumes)| {
        let (volumes, predecessors) = (Some(volumes.iter().copied().collect()), [("lost".into(), 5)].into());
        site.back_up(Label { volumes, predecessors, ..label("db", "1", time) })
    });
    site.apply(&Retention { pinned: [all[2].name.clone()].into(), ..retention(&all[3]) }).unwrap();
    assert_eq!(Vec::from_iter(site.backups().into_iter().map(|it| it.label)), all[1..]);
    site.apply(&retention(&all[3])).unwrap();
    assert_eq!(site.times(), [20, 40]);
}

pub fn a_plain_forget_keeps_a_whole_backup_of_each_owner(site: &Site) {
    const DAY: u64 = 86_400;
    for (vm, moment) in [("db", DAY + 9), ("db", 2 * DAY), ("web", 2 * DAY + 9)] {
        site.back_up(label(vm, "1", Label::time_of(moment * 1000)));
    }
    site.shell("restic forget --keep-daily 2");
    assert_eq!(site.times(), [DAY + 9, 2 * DAY + 1, 2 * DAY + 9]);
}

pub fn an_append_only_server_gets_nothing_from_retention(site: &Site) {
    const FILES: &str = "find repository/data repository/index -type f | sort";
    // The pack of this backup has data that the next one needs, and others, so a prune would repack it.
    let (mut upload, older) = (site.upload(), label("db", "1", 10));
    site.shell("seq 100000 >disk; seq 500000 600000 >other");
    ["disk", "other"].into_iter().for_each(|name| _ = upload.add_disk(name, site.device(name)));
    upload.save(&site.repository(), &older).unwrap();
    site.commit(&older, BTreeMap::new());
    let mut retention = retention(&site.back_up(label("db", "1", 20)));
    let mut apply = || retention.apply(&site.repository(), layout::list(&site.repository())?);

    site.serve_append_only();
    site.shell(&format!("{FILES} >before"));
    fails_with(apply(), "403");
    assert_eq!(site.times(), [10, 20]);
    site.shell(&format!("{FILES} | diff before -"));

    // The owner deletes the backup. That says nothing about what the hosts may do.
    site.shell("restic --repo repository forget --keep-last 1");
    apply().unwrap();
    site.shell(&format!("{FILES} | diff before -"));
}

pub fn backups_of_release_0_7_are_found_kept_and_read(site: &Site) {
    site.shell(&format!(
        "tar -xJf {PROJECT}/tests/released/9fa6be12.tar.xz --strip-components 3 ./cluster/srv
        cat restic.env >>env; echo RESTIC_REPOSITORY=$PWD/restic >>env"
    ));
    let released = site.backups().remove(0);
    assert_eq!((released.label.owner.name(), &released.label.volumes), ("notes", &None));
    let (name, time) = ("new".into(), released.label.time + 1000);
    let newest = site.back_up(Label { name, time, volumes: Some([1].into()), ..released.label.clone() });
    site.apply(&retention(&newest)).unwrap();
    assert!(released.manifest(&site.repository()).unwrap().volumes.contains_key("notes_data"));
}
