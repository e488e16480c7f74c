//! `--dry-run`: prints what a command would change.

use anyhow::ensure;
use lockstep_plan::{Mode, Preview};

use super::one_off::aside;
use crate::cli::print;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct PlanArgs {
    /// Only print what would change, and why
    #[arg(long)]
    pub dry_run: bool,
    /// With --dry-run, `json` prints one object
    #[arg(long, value_name = "FORMAT", value_parser = ["text", "json"])]
    format: Option<String>,
}

impl PlanArgs {
    /// Runs a command that changes a project, or prints its plan.
    pub fn run(&self, command: impl FnOnce(Mode) -> anyhow::Result<Preview>) -> anyhow::Result<()> {
        if !self.dry_run {
            ensure!(self.format.is_none(), "--format needs --dry-run");
            return command(Mode::Apply).map(drop);
        }
        // A builder's output must not get into the plan.
        let preview = aside(|| command(Mode::DryRun))?;
        Ok(print(&match self.format.as_deref() {
            Some("json") => serde_json::to_string(&preview)? + "\n",
            _ => preview.to_string(),
        })?)
    }
}
