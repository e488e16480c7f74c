//! `lockstep cluster recover`: warns, and asks for a confirmation.

use std::io::{IsTerminal, stdin};

use anyhow::ensure;
use lockstep_agent::membership::recover;
use lockstep_agent::membership::recover::Operator;

use crate::cli::print;

const WARNING: &str = "\
This makes a new cluster of this host alone, and cannot be undone.
- This host's copy may be stale: what the others did without it is lost.
- The old hosts must stay off. Until they reach this host, they may run the same VMs, and accept writes.
- The VMs boot anew, and their machine logs are discarded.
- The keys of all other hosts and of the operators stop working.
";

/// The options of `lockstep cluster recover`.
#[derive(Clone, Debug, clap::Args)]
pub struct RecoverArgs {
    /// Do not ask for a confirmation
    #[arg(long)]
    force: bool,
    /// Serve this volume although this host's copy is not complete: it is older, or a mix of old and new blocks. May be
    /// given several times, also in a second recovery before other hosts join
    #[arg(long, value_name = "VOLUME")]
    accept_incomplete: Vec<String>,
}

impl Operator for RecoverArgs {
    fn warn(&self) -> anyhow::Result<()> {
        print(WARNING)?;
        ensure!(self.force || stdin().is_terminal(), "there is no terminal to ask for a confirmation: use --force");
        Ok(())
    }

    fn confirm(&self, host: &str, outcomes: &[String]) -> anyhow::Result<bool> {
        print(&outcomes.concat())?;
        if !self.force {
            note!("type `yes` to recover the cluster on {host}");
            let mut answer = String::new();
            stdin().read_line(&mut answer)?;
            ensure!(answer.trim() == "yes", "nothing was changed");
        }
        Ok(!self.force)
    }
}

/// Runs `lockstep cluster recover`.
pub fn run(args: &RecoverArgs) -> anyhow::Result<()> {
    recover::run(&args.accept_incomplete, args)
}
