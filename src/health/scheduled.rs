//! Finds the scheduled snapshots that have failed or are overdue, and the repositories that are damaged.

use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_backup::schedules::calendar::{now, shown};
use lockstep_backup::schedules::checks;
use lockstep_backup::schedules::checks::Check;
use lockstep_backup::schedules::record::{Failure, Row, table};
use lockstep_backup::snapshots::Owner;
use lockstep_cluster::state::View;

use super::finding::{Finding, Problem, Subject};

pub(super) async fn ask(sessions: &Arc<Sessions>, view: &View) -> anyhow::Result<Vec<Finding>> {
    let (_, rows) = table(sessions).read_if_changed(Some(0)).await?.unwrap_or_default();
    let (_, checks) = checks::table(sessions).read_if_changed(Some(0)).await?.unwrap_or_default();
    let active = rows.values().filter(|row| !row.owner.is_down(view));
    Ok(active.flat_map(|row| findings(row, row.location().and_then(|it| checks.get(it)), now())).collect())
}

fn findings(row: &Row, check: Option<&Check>, now: u64) -> Vec<Finding> {
    let (owner, progress) = (|| row.owner.name().to_owned(), &row.progress);
    let of_standby = match progress.failure.clone() {
        Some(Failure { host, error, .. }) => Some(Problem::ScheduledBackupFailed { owner: owner(), host, error }),
        None => row.is_overdue(now).then(|| {
            let host = progress.run.as_ref().map(|run| run.host.clone());
            Problem::ScheduledBackupOverdue { due: shown(progress.due), host }
        }),
    };
    let of_repository = match check {
        Some(Check { time, damage: Some(error), .. }) => {
            Some(Problem::RepositoryDamaged { owner: owner(), checked: shown(*time), error: error.clone() })
        }
        // The lock of a restore, or of a host that has died, prevents one attempt.
        _ => (progress.retention_failure.clone().filter(|it| !it.is_locked || it.count > 1))
            .map(|it| Problem::RetentionFails { error: it.error }),
    };
    let subject = match row.owner.clone() {
        Owner::Project(name) => Subject::Project(name),
        Owner::Vm(name) => Subject::Vm(name),
    };
    of_standby.into_iter().chain(of_repository).map(|problem| Finding { subject: subject.clone(), problem }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Severity;

    fn stored(progress: &str) -> Row {
        let row = r#"{"owner": {"project": "shop"}, "repository": {"location": "/srv", "variables": {}},
            "schedule": {"timing": {"every": 600}, "zone": {"name": "UTC", "offset_s": 0}, "keep": {"daily": 7}, "volumes": []},
            "progress": PROGRESS}"#;
        serde_json::from_str(&row.replace("PROGRESS", progress)).unwrap()
    }

    #[test]
    fn a_stored_schedule_whose_backup_hangs_is_a_risk() {
        let row = stored(r#"{"due": 60, "run": {"host": "a"}}"#);
        assert_eq!(findings(&row, None, 660), []);
        let found = findings(&row, None, 661).remove(0);
        assert_eq!(found.severity(), Severity::Risk);
        assert!(found.to_string().starts_with("project shop: its backup of 1970-01-01T00:01:00Z is overdue: a is"));
    }

    #[test]
    fn damage_and_a_failed_prune_are_found_at_once_and_a_lock_the_second_time() {
        let severities = |failure: &str, check| {
            let row = stored(&format!(r#"{{"due": 60, "retention_failure": {failure}}}"#));
            Vec::from_iter(findings(&row, check, 0).iter().map(Finding::severity))
        };
        assert_eq!(severities(r#"{"count": 1}"#, None), [Severity::Notice]);
        assert_eq!(severities(r#"{"count": 1, "is_locked": true}"#, None), []);
        assert_eq!(severities(r#"{"count": 2, "is_locked": true}"#, None), [Severity::Notice]);
        let failed = Check { damage: Some("a pack is missing".into()), ..Check::default() };
        assert_eq!(severities("null", Some(&failed)), [Severity::Risk]);
    }
}
