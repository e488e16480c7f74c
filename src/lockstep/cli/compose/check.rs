//! `lockstep compose check`.

use std::process::ExitCode;

use lockstep_compose::Source;
use lockstep_service::compatibility::{Judged, judge};

use crate::cli::print;

pub(super) fn run(source: &Source, is_in_cluster: bool, is_json: bool) -> anyhow::Result<ExitCode> {
    let (project, refusals) = lockstep_compose::survey(source)?;
    let name = &project.name;
    anyhow::ensure!(
        !project.whole().services.is_empty() || !refusals.is_empty(),
        "the project `{name}` has no service that is enabled (--profile)"
    );
    let all = judge(&project);
    for judged in &all {
        print(&(if is_json { serde_json::to_string(judged)? } else { judged.to_string() } + "\n"))?;
    }
    project.warnings.iter().for_each(|warning| note!("warning: {warning}"));
    refusals.iter().for_each(|refusal| note!("the project is refused: {refusal}"));
    if !is_in_cluster {
        note!("these verdicts are for a cluster, and this machine is in none (lockstep cluster init)");
    }
    Ok(if refusals.is_empty() && all.iter().all(Judged::can_run) { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}
