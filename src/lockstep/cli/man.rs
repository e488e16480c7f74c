//! `lockstep completions` and `lockstep man`: generate shell completions and manual pages from the description of the
//! command line.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context;
use clap::CommandFactory;
use clap_complete::Shell;

use super::Cli;

/// Print the completions for a shell.
///
/// To have them in every new bash: `lockstep completions bash > ~/.local/share/bash-completion/completions/lockstep`
#[derive(Clone, Debug, clap::Args)]
pub struct CompletionsArgs {
    /// The shell
    shell: Shell,
}

/// Write the manual pages, one for each subcommand.
///
/// For example `lockstep man /usr/local/share/man/man1`, then `man lockstep-record`
#[derive(Clone, Debug, clap::Args)]
pub struct ManArgs {
    /// The directory for the pages, which must exist
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// Runs `lockstep completions`.
pub fn completions(args: CompletionsArgs) -> anyhow::Result<ExitCode> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "lockstep", &mut script);
    super::print(&String::from_utf8(script)?)?;
    Ok(ExitCode::SUCCESS)
}

/// Runs `lockstep man`.
pub fn man(args: ManArgs) -> anyhow::Result<ExitCode> {
    let written = clap_mangen::generate_to(Cli::command(), &args.directory);
    written.with_context(|| format!("cannot write manual pages into {}", args.directory.display()))?;
    Ok(ExitCode::SUCCESS)
}
