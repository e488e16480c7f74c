//! Finds the scheduled snapshots that have failed or are overdue.

use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;

use super::finding::{Finding, Problem, Subject};
use crate::schedules::calendar::{now, shown};
use crate::schedules::record::{Failure, Row, table};
use crate::snapshots::Owner;
use crate::state::View;

pub(super) async fn ask(sessions: &Arc<Sessions>, view: &View) -> anyhow::Result<Vec<Finding>> {
    let (_, rows) = table(sessions).read_if_changed(Some(0)).await?.unwrap_or_default();
    Ok(rows.values().filter(|row| !row.owner.vms(view).is_empty()).filter_map(|row| finding(row, now())).collect())
}

fn finding(row: &Row, now: u64) -> Option<Finding> {
    let (owner, progress) = (row.owner.name().to_owned(), &row.progress);
    let problem = if let Some(Failure { host, error, .. }) = progress.failure.clone() {
        Problem::ScheduledBackupFailed { owner, host, error }
    } else if row.is_overdue(now) {
        let host = progress.run.as_ref().map(|run| run.host.clone());
        Problem::ScheduledBackupOverdue { due: shown(progress.due), host }
    } else {
        // The lock of a host that has died prevents one attempt.
        Problem::RetentionFails { error: progress.retention_failure.clone().filter(|it| it.count > 1)?.error }
    };
    let subject = match row.owner.clone() {
        Owner::Project(name) => Subject::Project(name),
        Owner::Vm(name) => Subject::Vm(name),
    };
    Some(Finding { subject, problem })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::Severity;

    #[test]
    fn a_stored_schedule_whose_backup_hangs_is_a_risk() {
        let row: Row = serde_json::from_str(
            r#"{"owner": {"project": "shop"}, "repository": {"location": "/srv", "variables": {}},
                "schedule": {"timing": {"every": 600}, "zone": {"name": "UTC", "offset_s": 0}, "keep": {"daily": 7}, "volumes": []},
                "progress": {"due": 60, "run": {"host": "a"}}}"#,
        )
        .unwrap();
        assert_eq!(finding(&row, 660), None);
        let found = finding(&row, 661).unwrap();
        assert_eq!(found.severity(), Severity::Risk);
        assert!(found.to_string().starts_with("project shop: its backup of 1970-01-01T00:01:00Z is overdue: a is"));
    }
}
