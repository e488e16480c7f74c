//! `lockstep doctor`: finds out whether this host can run and protect guests.

mod host;
mod system;
mod trial;

use std::process::ExitCode;

use serde::Serialize;

/// Check whether this host can run and protect guests, and say how to mend what is wrong.
///
/// It looks at KVM, the kernel, the processor, permissions and keys. Then it records, replays and protects a program
/// that is hard to replay, for some seconds. The exit status is 1 if a check fails.
#[derive(Clone, Debug, clap::Args)]
pub struct DoctorArgs {
    /// Print one JSON object, to attach to a bug report
    #[arg(long)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum CheckStatus {
    Ok,
    /// lockstep works, with a restriction.
    Warning,
    Failed,
    /// It needs a check that has failed.
    Skipped,
}

/// The result of one check.
#[derive(Clone, Debug, Serialize)]
struct Finding {
    check: &'static str,
    verdict: CheckStatus,
    detail: String,
    remedy: Option<String>,
}

impl Finding {
    fn ok(check: &'static str, detail: impl Into<String>) -> Self {
        Finding { check, verdict: CheckStatus::Ok, detail: detail.into(), remedy: None }
    }

    fn warning(check: &'static str, detail: impl Into<String>, remedy: &str) -> Self {
        Finding { verdict: CheckStatus::Warning, remedy: Some(remedy.into()), ..Finding::ok(check, detail) }
    }

    fn failed(check: &'static str, detail: impl Into<String>, remedy: &str) -> Self {
        Finding { verdict: CheckStatus::Failed, ..Finding::warning(check, detail, remedy) }
    }

    fn skipped(check: &'static str) -> Self {
        Finding { verdict: CheckStatus::Skipped, ..Finding::ok(check, "it needs a back end that works") }
    }

    fn lines(&self) -> String {
        let verdict = format!("{:?}", self.verdict).to_lowercase();
        let remedy = self.remedy.as_ref().map(|remedy| format!("{:24}{remedy}\n", "")).unwrap_or_default();
        format!("{verdict:<9}{:<15}{}\n{remedy}", self.check, self.detail.replace('\n', " / "))
    }
}

/// Runs `lockstep doctor`.
pub fn run(args: DoctorArgs) -> anyhow::Result<ExitCode> {
    let mut findings = Vec::new();
    let mut found = |finding: Finding| {
        let shown = if args.json { Ok(()) } else { super::print(&finding.lines()) };
        findings.push(finding);
        shown
    };
    let [kvm, backend] = host::kvm_and_backend();
    let runs_guests = backend.verdict == CheckStatus::Ok;
    let always = [kvm, backend, host::kernel(), host::processor(), host::priority(), host::network(), host::keys()];
    for finding in always.into_iter().chain(host::firewall()).chain(system::findings()) {
        found(finding)?;
    }
    for (check, trial) in [("replay", trial::replay as fn() -> Finding), ("failover", trial::failover)] {
        found(if runs_guests { trial() } else { Finding::skipped(check) })?;
    }
    let is_healthy = findings.iter().all(|finding| finding.verdict != CheckStatus::Failed);
    if args.json {
        let version = lockstep_transport::program_version();
        let report = serde_json::json!({ "version": version, "healthy": is_healthy, "findings": findings });
        super::print(&format!("{report:#}\n"))?;
    }
    Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::from(super::FAILED) })
}
