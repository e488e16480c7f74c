//! Decides which snapshots are deleted: those before updates, and what killed processes have left. It knows only
//! recorded snapshots, so never one that a user has made of a volume.

use std::collections::BTreeSet;

use lockstep_store::catalogue::{Catalogue, VolumeRecord};
use lockstep_store::chain::snapshots::MAX_SNAPSHOTS;
use lockstep_store::transfer::MAX_LISTED;

use super::record::{Kind, Rows, Snapshot, State};

const DAY_MS: u64 = 24 * 3600 * 1000;
/// How long a snapshot before an update stays, and a backup may take.
const MAX_AGE_MS: u64 = 7 * DAY_MS;
/// So many newer snapshots displace one before an update, unless it is the default of a rollback. Those of a lower
/// rank do not count, or edits of a configuration file would delete the way back to the previous image.
const MAX_UPDATES: usize = 3;

/// Only its own computer can tell that a process has ended, so a pin also has a time limit.
pub(super) fn is_pinned(snapshot: &Snapshot, now_ms: u64) -> bool {
    let is_copied = (snapshot.kind, snapshot.state) == (Kind::Backup, State::Complete);
    let limit_ms = if is_copied { MAX_AGE_MS } else { DAY_MS };
    snapshot.pin.as_ref().is_some_and(|pin| !pin.process.is_gone() && now_ms.saturating_sub(pin.since_ms) < limit_ms)
}

/// The snapshots to delete now. Of those that have a `short` volume, the oldest of the lowest rank gives way, and so it
/// does before the number of snapshots reaches a limit.
pub(super) fn expired(rows: &Rows, catalogue: &Catalogue, short: &BTreeSet<u64>, now_ms: u64) -> Vec<Snapshot> {
    let is_update = |it: &Snapshot| (it.kind, it.state) == (Kind::Update, State::Complete);
    let is_expired = |it: &Snapshot| match (it.state, it.kind) {
        (State::Deleting, _) => true,
        _ if is_pinned(it, now_ms) => false,
        (State::Taking, _) | (_, Kind::Backup) => true,
        _ if it.has_lost_all_volumes(catalogue) => true,
        (_, Kind::Update) => {
            let newer = rows.values().filter(|new| is_update(new) && new.owner == it.owner && new.time_ms > it.time_ms);
            let newer = newer.filter(|new| new.rank() >= it.rank());
            now_ms.saturating_sub(it.time_ms) > MAX_AGE_MS || (!it.is_default && newer.count() >= MAX_UPDATES)
        }
        (_, Kind::Scheduled | Kind::Rollback | Kind::Unknown) => false,
    };
    let listed: usize = catalogue.volumes.values().map(|volume| volume.snapshots.0.len()).sum();
    let is_crowded = |volume: &VolumeRecord| {
        short.contains(&volume.number)
            || volume.snapshots.0.len() > MAX_SNAPSHOTS / 4 * 3
            || listed > MAX_LISTED / 4 * 3
    };
    let (expired, mut others): (Vec<&Snapshot>, Vec<&Snapshot>) = rows.values().partition(|it| is_expired(it));
    others.retain(|it| is_update(it) && !is_pinned(it, now_ms));
    others.retain(|it| it.volumes.values().filter_map(|volume| volume.record(catalogue)).any(is_crowded));
    let least_needed = others.into_iter().min_by_key(|it| (it.is_default, it.rank(), it.time_ms));
    expired.into_iter().chain(least_needed).cloned().collect()
}

#[cfg(test)]
mod tests {
    use lockstep_cluster::local_system::process::Process;
    use serde_json::{Value, json};

    use super::*;

    /// The indices of the expired ones among snapshots of volume 1, which are given as changes to the stored format.
    fn expired_of(changes: &[Value], short: &[u64], now_ms: u64) -> String {
        let mut rows = Rows::new();
        for (index, change) in changes.iter().enumerate() {
            let mut row = json!({
                "name": index.to_string(), "owner": {"project": "shop"}, "kind": "update", "time_ms": index,
                "volumes": {"v": {"number": 1, "size": 4096}}, "images": [], "unheld": [], "state": "complete",
                "pin": null, "is_default": false, "is_pending": false,
            });
            row.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
            rows.insert(index.to_string(), serde_json::from_value(row).unwrap());
        }
        let (mut catalogue, (nodes, chain, owner, snapshots, log_snapshots)) =
            (Catalogue::default(), Default::default());
        let volume = VolumeRecord { number: 1, size: 4096, nodes, chain, owner, snapshots, log_snapshots };
        catalogue.volumes.insert("renamed".into(), volume);
        expired(&rows, &catalogue, &short.iter().copied().collect(), now_ms).into_iter().map(|it| it.name).collect()
    }

    #[test]
    fn only_snapshots_before_updates_expire_or_give_way() {
        let kinds = ["rollback", "scheduled", "later", "update", "update"].map(|kind| json!({ "kind": kind }));
        assert_eq!(expired_of(&kinds, &[2], MAX_AGE_MS), "");
        assert_eq!(expired_of(&kinds, &[1], 9), "3");
        assert_eq!(expired_of(&kinds, &[1], 999 * DAY_MS), "34");
        let mut retries = vec![json!({"is_default": true}), json!({"owner": {"vm": "shop"}})];
        retries.resize(3 + MAX_UPDATES, json!({}));
        assert_eq!(expired_of(&retries, &[], 9), "2");
    }

    #[test]
    fn edits_of_files_do_not_displace_the_snapshot_before_a_new_image() {
        let mut rows = vec![json!({}), json!({"cause": "later"}), json!({"cause": "code"})];
        rows.resize(4 + MAX_UPDATES, json!({"cause": "configuration"}));
        assert_eq!(expired_of(&rows, &[], 9), "3");
        assert_eq!(expired_of(&rows, &[1], 9), "34");
        rows.extend([json!({"cause": "code"}), json!({"cause": "code"}), json!({"cause": "image"})]);
        assert_eq!(expired_of(&rows, &[], 9), "23456");
        let mut steps = vec![json!({})];
        steps.resize(2 + MAX_UPDATES, json!({"is_intermediate": true}));
        assert_eq!(expired_of(&steps, &[], 9), "1");
    }

    #[test]
    fn a_snapshot_in_use_stays_and_leftovers_go() {
        let alive = Process::of(std::process::id());
        let killed = Process { started: alive.started + 1, ..alive.clone() };
        for (process, now_ms, expected) in [(&alive, 9, "34"), (&killed, 9, "01342"), (&alive, 2 * DAY_MS, "1342")] {
            let pin = json!({"process": process, "since_ms": 0});
            let rows = [
                json!({"kind": "backup", "pin": pin}),
                json!({"kind": "scheduled", "state": "taking", "pin": pin}),
                json!({"pin": pin}),
                json!({"state": "deleting", "pin": pin}),
                json!({"kind": "rollback", "volumes": {"deleted": {"number": 2, "size": 4096}}}),
            ];
            assert_eq!(expired_of(&rows, &[1], now_ms), expected);
        }
    }
}
