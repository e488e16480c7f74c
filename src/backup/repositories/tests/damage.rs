//! Repositories that have lost or changed a file.

use super::*;
use crate::repositories::check;
use crate::repositories::messages::Cause;

const PACK: &str = "pack=$(ls -S repository/data/*/* | head -n 1)";

pub fn a_check_finds_changed_data_and_stops_retention(site: &Site) {
    let [_, newest] = [10, 20].map(|time| site.back_up(label("db", "1", time)));
    site.shell(&format!("{PACK}; cp $pack whole; printf damage | dd of=$pack bs=1 seek=20 conv=notrunc"));
    let failed = check::run(&site.repository(), None).unwrap();
    assert!(failed.damage.is_some());
    fails_with(site.apply(&Retention { check: failed.clone(), ..retention(&newest) }), "has failed its check");
    assert_eq!(site.times(), [10, 20]);

    site.shell(&format!("{PACK}; cp whole $pack"));
    let check = check::run(&site.repository(), Some(&failed)).unwrap();
    site.apply(&Retention { check, ..retention(&newest) }).unwrap();
    assert_eq!(site.times(), [20]);
}

pub fn a_prune_fails_until_the_repository_is_repaired(site: &Site) {
    let [older, newest] = [10, 20].map(|time| site.back_up(label("db", "1", time)));
    site.shell(&format!("{PACK}; mv $pack lost; echo $pack >place"));
    let mut retry = Retention { needs_prune: true, pinned: [older.name].into(), ..retention(&newest) };
    for retention in [&retention(&newest), &retry] {
        assert_eq!(Cause::of(&fails_with(site.apply(retention), "missing")), Cause::Damaged);
    }
    assert_eq!(site.times(), [10, 20]);
    site.shell("mv lost $(<place)");
    retry.apply(&site.repository(), layout::list(&site.repository()).unwrap()).unwrap();
    assert!(!retry.needs_prune);
}

pub fn an_unreadable_snapshot_is_reported_and_stops_retention(site: &Site) {
    let [_, newest] = [10, 20].map(|time| site.back_up(label("db", "1", time)));
    site.shell(
        "echo foreign | restic backup --stdin
        id=$(restic snapshots --json --tag backup=backup-10,part=manifest | jq -r '.[0].id')
        printf damage | dd of=repository/snapshots/$id bs=1 seek=20 conv=notrunc; rm -r cache
        touch repository/snapshots/$(echo interrupted | sha256sum | cut -c -64)",
    );
    fails_with(site.apply(&retention(&newest)), "some snapshots are unreadable");
    let listing = layout::list(&site.repository()).unwrap();
    assert_eq!(Vec::from_iter(listing.backups.iter().map(Backup::is_complete)), [false, true]);
    listing.backups[1].manifest(&site.repository()).unwrap();
    assert!(check::run(&site.repository(), None).unwrap().damage.is_some());
}
