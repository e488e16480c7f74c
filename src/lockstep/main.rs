//! The `lockstep` program: parses the arguments and runs the subcommand.

use std::process::ExitCode;

use lockstep::cli;
use lockstep_hypervisor::output;
use tracing::Level;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::prelude::*;

fn main() -> ExitCode {
    let filter = std::env::var("LOCKSTEP_LOG").ok().and_then(|text| text.parse().ok());
    let filter = filter.unwrap_or_else(|| Targets::new().with_target("lockstep", Level::WARN));
    let messages = tracing_subscriber::fmt::layer()
        .with_writer(|| output::messages::Messages)
        .with_ansi(output::has_colours(&std::io::stderr()))
        // Reporting a log line that could not be written would panic.
        .log_internal_errors(false)
        .with_target(false);
    tracing_subscriber::registry().with(messages.with_filter(filter)).init();
    let cli = match cli::parse(cli::take_arguments()) {
        Ok(cli) => cli,
        Err(end) => return end,
    };
    let end = match cli::run(cli) {
        Ok(code) => code,
        Err(error) if output::is_closed(&error) => ExitCode::SUCCESS,
        Err(error) => {
            // Print the error and its causes in one line.
            output::print_note(format_args!("{error:#}"));
            ExitCode::from(cli::exit_status(&error))
        }
    };
    output::messages::flush();
    end
}
