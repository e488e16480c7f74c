//! `lockstep cluster notify`: where the cluster reports its trouble.

use std::io::{BufRead, Read};
use std::process::ExitCode;

use anyhow::Context;
use lockstep_health::notifications::setup::{Change, Setup};
use lockstep_health::notifications::{Format, SecretUrl};
use lockstep_hypervisor::process::runtime;
use lockstep_hypervisor::units;

use crate::cli::print;

/// Longer than any valid URL.
const MAX_LINE_BYTES: u64 = 8192;

// The URLs are strings here, because the parser would quote an invalid value.
#[derive(Clone, Debug, clap::Args)]
pub(super) struct NotifyArgs {
    /// An ntfy topic, a Slack webhook, or any URL that takes JSON; `-` reads it from the standard input
    #[arg(value_name = "URL")]
    url: Option<String>,
    /// ntfy, slack or json; by default what the server's name suggests, or else json
    #[arg(long, value_name = "FORMAT")]
    format: Option<Format>,
    /// Request this URL after each check, for a dead man's switch; `-` reads it, and `none` removes it
    #[arg(long, value_name = "URL")]
    ping: Option<String>,
    /// The time between two checks of the cluster; at first 30s
    #[arg(long, value_name = "TIME", value_parser = units::seconds)]
    interval: Option<u64>,
    /// Have every host and witness send a test
    #[arg(long, conflicts_with_all = ["url", "format", "ping", "interval", "off"])]
    test: bool,
    /// Forget the settings, and send no more
    #[arg(long, conflicts_with_all = ["url", "format", "ping", "interval"])]
    off: bool,
}

fn url(mut text: String) -> anyhow::Result<SecretUrl> {
    if text == "-" {
        text.clear();
        std::io::stdin().lock().take(MAX_LINE_BYTES).read_line(&mut text).context("cannot read the URL")?;
    }
    text.try_into()
}

pub(super) fn run(args: NotifyArgs) -> anyhow::Result<ExitCode> {
    let ping = |text: String| (text != "none").then(|| url(text)).transpose().context("--ping");
    let change = Change {
        url: args.url.map(url).transpose()?,
        format: args.format,
        ping: args.ping.map(ping).transpose()?,
        interval_s: args.interval,
    };
    let mut status = ExitCode::SUCCESS;
    let lines = runtime()?.block_on(async {
        let setup = Setup::read().await?;
        if args.test {
            let results = setup.test_on_all().await;
            for error in results.iter().filter_map(|result| result.as_ref().err()) {
                note!("{error:#}");
                status = ExitCode::FAILURE;
            }
            Ok(results.into_iter().flatten().collect())
        } else if args.off {
            setup.turn_off().await
        } else if change == Change::default() {
            setup.status().await
        } else {
            setup.change(change).await
        }
    })?;
    lines.iter().try_for_each(|line| print(&format!("{line}\n")))?;
    Ok(status)
}
