//! `lockstep compose events`.

use lockstep_operations::logs::show::parse_time;
use lockstep_operations::monitor::Monitor;
use lockstep_operations::monitor::events::Events;

use super::args::Named;
use crate::cli::print;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct EventsArgs {
    /// Print one JSON object for each event
    #[arg(long)]
    json: bool,
    /// Begin with the events that are still kept from this time on, written as for `logs`
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    since: Option<u64>,
    /// End at this time
    #[arg(long, value_name = "TIME", value_parser = parse_time)]
    until: Option<u64>,
    #[command(flatten)]
    pub named: Named,
}

pub(super) async fn run(monitor: Monitor, args: &EventsArgs) -> anyhow::Result<()> {
    let mut events = Events::new(monitor, args.since, args.until)?;
    while let Some(news) = events.poll().await? {
        print(&String::from_iter(
            news.iter().map(|it| if args.json { format!("{}\n", it.to_json()) } else { format!("{it}\n") }),
        ))?;
    }
    Ok(())
}
