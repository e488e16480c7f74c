//! `lockstep compose stats`. The figures have Docker's columns, units and names in JSON.

use std::io::IsTerminal;

use indicatif::{BinaryBytes, DecimalBytes};
use lockstep_operations::monitor::Monitor;
use lockstep_operations::monitor::usage::{Meter, Usage};
use serde_json::Value;

use super::args::Named;
use crate::cli::print;
use crate::cli::tables::Table;

const HEADINGS: [&str; 8] = ["NAME", "SERVICE", "CPU %", "MEM USAGE / LIMIT", "MEM %", "NET I/O", "BLOCK I/O", "PIDS"];
const FIELDS: [&str; 8] = ["Name", "Service", "CPUPerc", "MemUsage", "MemPerc", "NetIO", "BlockIO", "PIDs"];
/// Docker's cell for a figure that it lacks.
const UNKNOWN: &str = "--";

#[derive(Clone, Debug, clap::Args)]
pub(super) struct StatsArgs {
    /// Also list those that have ended or never run
    #[arg(long, short)]
    all: bool,
    /// Print the figures once, and exit
    #[arg(long)]
    no_stream: bool,
    /// As in Docker; nothing is ever cut
    #[arg(long)]
    no_trunc: bool,
    /// `json` prints one object for each service
    #[arg(long, value_name = "FORMAT", value_parser = ["table", "json"])]
    format: Option<String>,
    #[command(flatten)]
    pub named: Named,
}

fn cells(usage: &Usage) -> [String; 8] {
    let known = |figure: Option<String>| figure.map_or(UNKNOWN.into(), |figure| figure.replace(' ', ""));
    let percent = |share: Option<f64>| known(share.map(|share| format!("{share:.2}%")));
    let memory =
        [usage.memory_bytes, usage.limit_bytes].map(|bytes| known(bytes.map(|it| BinaryBytes(it).to_string())));
    let share = usage.memory_bytes.zip(usage.limit_bytes.filter(|limit| *limit > 0));
    let traffic = |bytes: Option<[u64; 2]>| {
        [0, 1].map(|way| known(bytes.map(|it| DecimalBytes(it[way]).to_string()))).join(" / ")
    };
    [
        usage.name.clone(),
        usage.service.clone(),
        percent(usage.cpu_percent),
        memory.join(" / "),
        percent(share.map(|(used, limit)| 100.0 * used as f64 / limit as f64)),
        traffic(usage.network_bytes),
        traffic(usage.disk_bytes),
        known(usage.threads.map(|threads| threads.to_string())),
    ]
}

pub(super) async fn run(monitor: Monitor, args: &StatsArgs) -> anyhow::Result<()> {
    let clear_screen = if !args.no_stream && std::io::stdout().is_terminal() { "\x1b[H\x1b[2J" } else { "" };
    let mut meter = Meter::start(monitor).await?;
    loop {
        let rows = meter.measure().await?.iter().filter(|usage| args.all || !usage.is_at_rest).map(cells);
        if args.format.as_deref() == Some("json") {
            print(&String::from_iter(rows.map(|row| format!("{}\n", Value::from_iter(FIELDS.into_iter().zip(row))))))?;
        } else {
            let mut table = Table::new(HEADINGS);
            rows.for_each(|row| table.row(row));
            print(&format!("{clear_screen}{table}"))?;
        }
        if args.no_stream {
            return Ok(());
        }
    }
}
