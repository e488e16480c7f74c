//! Tells apart the clusters that have backed up one project or VM into one repository, and which continues which.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::table::Table;

use super::layout::{Backup, Label};
use crate::schedules::record::Predecessors;

const ID: &str = "id";

fn table(sessions: &Arc<Sessions>) -> Table<String, String> {
    Table::open(sessions, "backup-source")
}

/// This cluster's ID in its backups, if it has made one.
pub(super) async fn cluster_id(sessions: &Arc<Sessions>) -> anyhow::Result<Option<String>> {
    Ok(table(sessions).read().await?.remove(ID))
}

/// This cluster's ID in its backups, drawn at the first use. A cluster that was set up by hand has no other.
pub(super) async fn provide_cluster_id(sessions: &Arc<Sessions>) -> anyhow::Result<String> {
    let new = format!("{:08x}", getrandom::u32()?);
    table(sessions).change(|rows| _ = rows.entry(ID.into()).or_insert_with(|| new.clone())).await?;
    cluster_id(sessions).await?.context("the cluster's ID is gone")
}

/// What a cluster continues once it has restored this backup. `all` are sorted, the oldest first.
pub(super) fn after_restore(all: &[Backup], restored: &Label) -> Predecessors {
    let newest = all.iter().rfind(|it| it.is_complete() && it.label.is_in_series_of(restored));
    let mut predecessors = restored.predecessors.clone();
    predecessors.insert(restored.cluster.clone(), newest.map_or(restored.time, |it| it.label.time));
    predecessors
}

/// The newest backup of each cluster that no other one continues. A cluster that has made a backup since, or that is
/// the caller's `own`, was not lost: the restore was a copy. `labels` are one owner's, the oldest first.
pub(super) fn heads<'a>(labels: impl Iterator<Item = &'a Label>, own: Option<&str>) -> Vec<&'a Label> {
    let newest = Vec::from_iter(BTreeMap::from_iter(labels.map(|it| (&it.cluster, it))).into_values());
    let is_continued = |old: &Label| {
        let others = newest.iter().filter(|new| new.cluster != old.cluster);
        others.filter_map(|new| new.predecessors.get(&old.cluster)).any(|until| old.time <= *until)
    };
    let heads =
        Vec::from_iter(newest.iter().copied().filter(|it| Some(it.cluster.as_str()) == own || !is_continued(it)));
    // Wrong clocks can make a cycle.
    if heads.is_empty() { newest } else { heads }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshots::Owner;

    #[test]
    fn a_restored_project_continues_a_cluster_only_while_that_is_silent() {
        let label = |cluster: &str, time: u64, predecessors: &[(&str, u64)]| Label {
            name: format!("{cluster}{time}"),
            owner: Owner::Vm("db".into()),
            cluster: cluster.into(),
            time,
            volumes: None,
            predecessors: predecessors.iter().map(|(cluster, until)| (cluster.to_string(), *until)).collect(),
        };
        let names =
            |labels: &[&Label], own| String::from_iter(heads(labels.iter().copied(), own).iter().map(|it| &*it.name));
        let (lost, restored) = (label("a", 5, &[]), label("b", 3, &[("a", 5)]));
        assert_eq!(names(&[&restored, &lost], Some("b")), "b3");
        assert_eq!(names(&[&restored, &lost, &label("c", 9, &[("a", 5), ("b", 3)])], None), "c9");
        assert_eq!(names(&[&restored, &lost, &label("a", 6, &[])], None), "a6b3");
        assert_eq!(names(&[&restored, &lost], Some("a")), "a5b3");
        assert_eq!(names(&[&lost, &label("empty", 7, &[])], None), "a5empty7");
    }
}
