//! `lockstep log`: shows the contents of a log.

mod entries;
mod json;
mod pcap;
mod picture;
mod summary;
mod text;

use std::fs::File;
use std::io::{self, BufWriter, Read, Write};
use std::path::PathBuf;

use anyhow::{Context, ensure};
use clap::builder::{PossibleValuesParser, TypedValueParser};
use lockstep_hypervisor::migration::snapshot;
use lockstep_hypervisor::output;
use lockstep_machine::log::describe::Kind;
use lockstep_machine::log::file::{Ending, LogError, LogReader};
use lockstep_machine::machine::snapshot::{Boot, NicConfig};

use self::entries::Printer;
use super::args::overwrite::Overwrite;

/// Show a log: every answer and event that the guest got, and a checksum of each output.
///
/// Each line is one entry: its number, the guest's time in seconds, its execution point, and what happened. An
/// execution point is written EXITS:POLLS: the number of device accesses that the guest had made, and the number of
/// safepoints that it had passed. It is the same in every replay. The time is the last value that the guest read from
/// its clock, plus the ticks since then. Consecutive ticks are one line.
///
/// To see how a replay works, try `lockstep record --log a.log`, `lockstep log --text a.log`, and `lockstep replay
/// --tamper N a.log`.
#[derive(Debug, clap::Args)]
pub struct LogArgs {
    /// The log, written by `lockstep record`; `-` reads it from standard input
    pub file: PathBuf,
    /// Print statistics instead of entries: counts and bytes by kind, the log rate, the distances between entries, and
    /// whether the recording is complete
    #[arg(long, conflicts_with_all = ["from", "count", "only", "text"])]
    summary: bool,
    /// Also show the text of each output. The log contains only its checksum, so the guest is replayed, which needs KVM
    #[arg(long)]
    text: bool,
    #[command(flatten)]
    choice: Choice,
    /// Write the packets that the guest received and sent to this file, for Wireshark, instead of printing entries
    ///
    /// Sent packets are not in the log, so the guest is replayed, which needs KVM. Each packet gets the last time that
    /// the guest had read from its clock.
    #[arg(long, value_name = "OUT", conflicts_with_all = ["summary", "json", "from", "count", "only", "text"])]
    pcap: Option<PathBuf>,
    /// With --pcap: write only the packets that the guest received, without a replay
    #[arg(long, requires = "pcap")]
    pcap_received_only: bool,
    /// Write a picture of the run to this file instead of printing entries: a page for a web browser, to zoom into
    ///
    /// It shows what went in and out over the guest's time, the digests and snapshots, and the bytes of each kind. In a
    /// long log, neighbours of a kind become one bar; --from and --count show a part in detail.
    #[arg(long, value_name = "OUT", conflicts_with_all = ["summary", "json", "only", "text", "pcap"])]
    html: Option<PathBuf>,
    /// With --html: mark the first entry that differs from this other log of the same run
    #[arg(long, value_name = "FILE", requires = "html")]
    compare: Option<PathBuf>,
    #[command(flatten)]
    overwrite: Overwrite,
}

/// Which entries to show, and how.
#[derive(Clone, Debug, clap::Args)]
struct Choice {
    /// Print one JSON object per entry and line (with --summary: one object), for programs. Hashes and other 64-bit
    /// patterns are strings of hexadecimal digits
    #[arg(long)]
    json: bool,
    /// Start at the entry with this number (the first is 0)
    #[arg(long, value_name = "N", default_value_t = 0)]
    from: u64,
    /// Show at most this many entries
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    /// Show only entries of these kinds: KIND,KIND
    #[arg(long, value_name = "KINDS", value_delimiter = ',', value_parser = kinds())]
    only: Vec<Kind>,
}

fn kinds() -> impl TypedValueParser<Value = Kind> {
    let named = |name: String| Kind::ALL.into_iter().find(|kind| kind.name() == name).ok_or("no such kind");
    PossibleValuesParser::new(Kind::ALL.map(Kind::name)).try_map(named)
}

/// Runs `lockstep log`.
pub fn run(args: LogArgs) -> anyhow::Result<()> {
    if let Some(out) = &args.pcap {
        args.overwrite.check(out)?;
        return pcap::extract(&args.file, out, args.pcap_received_only);
    }
    if let Some(out) = &args.html {
        args.overwrite.check(out)?;
        return picture::draw(&args, out);
    }
    let out = BufWriter::with_capacity(64 << 10, output::stdout());
    if args.text {
        ensure!(args.file.as_os_str() != "-", "--text replays the guest, which needs a file");
        return text::show(&args, out);
    }
    let notes = io::stderr().lock();
    let shown = if args.file.as_os_str() == "-" {
        LogReader::new(io::stdin().lock()).map_err(Into::into).and_then(|log| show(&args, log, out, notes))
    } else {
        LogReader::<File>::open(&args.file).map_err(Into::into).and_then(|log| show(&args, log, out, notes))
    };
    match shown {
        // These errors name the file already. (Errors while reading are wrapped in a `LogError`.)
        Err(error) if error.is::<io::Error>() || matches!(error.downcast_ref(), Some(LogError::Open { .. })) => {
            Err(error)
        }
        other => other.with_context(|| args.file.display().to_string()),
    }
}

/// Writes the requested output to `out`, and notes for the user to `notes`.
fn show<R: Read>(args: &LogArgs, mut log: LogReader<R>, mut out: impl Write, notes: impl Write) -> anyhow::Result<()> {
    let state = snapshot::skip(&mut log)?;
    let shown = if args.summary {
        summary::show(args.choice.json, &mut log, state.as_ref(), &mut out)
    } else {
        begin(args, &log, &mut out)?;
        let clock_ns = state.as_ref().map_or(0, |state| state.position.clock_ns());
        let mut printer = Printer::new(&mut out, args.choice.clone(), log.boot()).starting_at(clock_ns);
        let shown = print_entries(&mut log, &mut printer);
        printer.finish()?;
        shown
    };
    // If the log is damaged, everything before the damage is still shown.
    out.flush()?;
    shown?;
    if !args.summary {
        note_ending(&log, notes);
    }
    Ok(())
}

/// Prints the heading above the entries; none for JSON.
fn begin<R: Read>(args: &LogArgs, log: &LogReader<R>, out: &mut impl Write) -> io::Result<()> {
    if args.choice.json {
        return Ok(());
    }
    writeln!(out, "# {}{}", headline(log.boot()), start(log))?;
    writeln!(out, "#  entry  time (s)          exits:polls  what happened")
}

fn print_entries<R: Read>(log: &mut LogReader<R>, printer: &mut Printer<impl Write>) -> anyhow::Result<()> {
    while !printer.is_done() {
        let number = log.entries();
        let Some(entry) = log.next_entry()? else { break };
        printer.entry(number, &entry, None)?;
    }
    Ok(())
}

fn headline(boot: &Boot) -> String {
    let (memory_mib, image_kib) = (boot.memory_bytes >> 20, boot.image.len().div_ceil(1024));
    let command_line = boot.command_line.escape_debug();
    let name = boot.name.escape_debug();
    let net = boot.net.as_ref().map_or(String::new(), |card| {
        let offloads = if card.offloads { ", offloads" } else { "" };
        format!(", network card {} (MTU {}{offloads})", mac(card), card.mtu)
    });
    format!(
        "guest \"{name}\", {memory_mib} MiB of memory, image of {image_kib} KiB, command line \"{command_line}\"{net}"
    )
}

/// Where the log starts, if it does not start at a boot.
fn start<R: Read>(log: &LogReader<R>) -> String {
    if log.from_snapshot() { format!(", from a snapshot before entry {} on", log.start()) } else { String::new() }
}

fn mac(card: &NicConfig) -> String {
    card.mac.map(|byte| format!("{byte:02x}")).join(":")
}

fn note_ending<R: Read>(log: &LogReader<R>, mut notes: impl Write) {
    if let Some(Ending::Incomplete { cut_bytes }) = log.ending() {
        // If the note cannot be written, the user cannot be told.
        let _ = writeln!(notes, "the recording is incomplete: {}", incomplete(log.entries(), cut_bytes));
    }
}

fn incomplete(entries: u64, cut_bytes: u64) -> String {
    let cut = if cut_bytes > 0 { format!(" and {cut_bytes} bytes of a cut frame") } else { String::new() };
    format!("it was not closed, and ends after {entries} entries{cut}")
}

#[cfg(test)]
mod tests;
