//! `lockstep man`: generates manual pages from the description of the command line.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::CommandFactory;

use super::Cli;

/// Write the manual pages, one for each subcommand.
///
/// For example `lockstep man /usr/local/share/man/man1`, then `man lockstep-record`
#[derive(Clone, Debug, clap::Args)]
pub struct ManArgs {
    /// The directory for the pages, which must exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// Runs `lockstep man`.
pub fn run(args: ManArgs) -> anyhow::Result<ExitCode> {
    let written = clap_mangen::generate_to(Cli::command(), &args.directory);
    written.with_context(|| format!("cannot write manual pages into {}", args.directory.display()))?;
    Ok(ExitCode::SUCCESS)
}
