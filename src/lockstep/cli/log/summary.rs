//! `--summary`: prints statistics of a log.

use std::io::{self, Read, Write};

use lockstep_hypervisor::migration::state::GuestState;
use lockstep_machine::log::describe::Kind;
use lockstep_machine::log::file::{Ending, LogReader};
use lockstep_machine::log::summary::{Basis, Rate, Summary, Traffic};
use serde_json::{Map, Value, json};

use super::{headline, incomplete, mac, start};

/// Prints the statistics; `json`: as JSON, for programs.
pub fn show<R: Read>(
    json: bool,
    log: &mut LogReader<R>,
    state: Option<&GuestState>,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut summary = state.map_or_else(Summary::default, |state| Summary::from_clock(state.position.clock_ns()));
    loop {
        let before = log.entry_bytes();
        let Some(entry) = log.next_entry()? else { break };
        summary.add(&entry, log.entry_bytes() - before);
    }
    if json {
        return Ok(writeln!(out, "{}", summary_json(log, &summary))?);
    }
    Ok(print_summary(log, &summary, out)?)
}

fn summary_json<R: Read>(log: &LogReader<R>, summary: &Summary) -> Value {
    let boot = log.boot();
    let kinds = Kind::ALL.map(|kind| {
        let total = summary.kind(kind);
        (kind.name().to_string(), json!({ "entries": total.entries, "bytes": total.bytes }))
    });
    let gaps = summary.gaps().iter().enumerate().filter(|(_, count)| **count > 0);
    let gaps = gaps.map(|(bucket, count)| json!({ "from_polls": bucket_start(bucket), "entries": count }));
    let rate = summary.rate().map(|rate| {
        let basis = match rate.basis {
            Basis::Clock => "clock",
            Basis::Ticks => "ticks",
        };
        json!({ "bytes_per_s": rate.bytes_per_s(), "span_ns": rate.span_ns, "bytes": rate.bytes, "basis": basis })
    });
    let traffic = |traffic: Traffic| json!({ "packets": traffic.packets, "bytes": traffic.bytes });
    let network = boot.net.as_ref().map(|_| {
        json!({ "received": traffic(summary.received()), "sent": traffic(summary.sent()),
            "log_bytes_per_received_byte": summary.log_bytes_per_received_byte() })
    });
    let cut_bytes = match log.ending() {
        Some(Ending::Incomplete { cut_bytes }) => cut_bytes,
        Some(Ending::Closed) | None => 0,
    };
    json!({
        "guest": { "name": boot.name, "memory_bytes": boot.memory_bytes, "command_line": boot.command_line,
            "image_bytes": boot.image.len(), "net": boot.net.as_ref().map(|card| {
                json!({ "mac": mac(card), "mtu": card.mtu, "offloads": card.offloads })
            }) },
        "from_snapshot": log.from_snapshot(),
        "first_entry": log.start(),
        "snapshots": log.snapshots(),
        "complete": log.complete(),
        "cut_bytes": cut_bytes,
        "file_bytes": log.offset() + cut_bytes,
        "entries": summary.total().entries,
        "entry_bytes": summary.total().bytes,
        "kinds": kinds.into_iter().collect::<Map<String, Value>>(),
        "rate": rate,
        "network": network,
        "gaps": gaps.collect::<Vec<_>>(),
    })
}

fn print_summary<R: Read>(log: &LogReader<R>, summary: &Summary, out: &mut impl Write) -> io::Result<()> {
    let total = summary.total();
    writeln!(out, "{}{}", headline(log.boot()), start(log))?;
    match log.ending() {
        Some(Ending::Incomplete { cut_bytes }) => {
            writeln!(out, "incomplete: {}", incomplete(total.entries, cut_bytes))?
        }
        Some(Ending::Closed) | None => writeln!(out, "complete")?,
    }
    writeln!(out, "\nkind        entries         bytes  bytes/entry")?;
    let rows = Kind::ALL.map(|kind| (kind.name(), summary.kind(kind)));
    for (name, row) in rows.into_iter().chain([("all", total)]).filter(|(_, row)| row.entries > 0) {
        let mean = row.bytes as f64 / row.entries as f64;
        writeln!(out, "{name:<8} {:>10} {:>13} {mean:>12.1}", row.entries, row.bytes)?;
    }
    match summary.rate() {
        Some(rate) => writeln!(out, "\n{:.0} bytes/s {}", rate.bytes_per_s(), rate_basis(&rate))?,
        None => writeln!(out, "\nno rate: the log has neither clock reads nor ticks")?,
    }
    if log.boot().net.is_some() {
        let (received, sent) = (summary.received(), summary.sent());
        let ratio = summary
            .log_bytes_per_received_byte()
            .map_or(String::new(), |ratio| format!("; {ratio:.3} bytes of log for each byte received"));
        writeln!(
            out,
            "network: received {} packets, {} bytes; sent {} packets, {} bytes{ratio}",
            received.packets, received.bytes, sent.packets, sent.bytes
        )?;
    }
    let (file, boot) = (log.offset(), log.boot_bytes());
    let (states, begin) = (log.snapshot_bytes(), if log.from_snapshot() { "snapshot" } else { "boot" });
    let frames = file - boot - states - total.bytes;
    let on_the_way = match log.snapshots() {
        0 => String::new(),
        count => format!(", {count} later snapshots {states}"),
    };
    writeln!(out, "{file} bytes of file: {begin} {boot}, entries {}{on_the_way}, frames {frames}", total.bytes)?;
    print_gaps(summary, out)
}

fn rate_basis(rate: &Rate) -> String {
    let seconds = rate.span_ns as f64 / 1e9;
    match rate.basis {
        Basis::Clock => format!("over {seconds:.3} s of guest time, from boot to the last clock read"),
        Basis::Ticks => {
            format!("over {seconds:.3} s, if the ticks came at {} Hz", lockstep_machine::log::summary::ASSUMED_TICK_HZ)
        }
    }
}

/// Smallest gap of a bucket of [`Summary::gaps`].
fn bucket_start(bucket: usize) -> u64 {
    if bucket == 0 { 0 } else { 1 << (bucket - 1) }
}

/// Prints the histogram, without the empty buckets at both ends.
fn print_gaps(summary: &Summary, out: &mut impl Write) -> io::Result<()> {
    const BAR_CELLS: u64 = 50;
    let gaps = summary.gaps();
    let used = |count: &u64| *count > 0;
    let (Some(first), Some(last)) = (gaps.iter().position(used), gaps.iter().rposition(used)) else {
        return Ok(());
    };
    writeln!(out, "\npolls since the entry before")?;
    let most = gaps.iter().max().copied().unwrap_or(1);
    for (bucket, count) in gaps.iter().enumerate().take(last + 1).skip(first) {
        let label = match bucket {
            0 | 1 => bucket.to_string(),
            _ => format!("≥ {}", bucket_start(bucket)),
        };
        let eighths = (u128::from(*count) * u128::from(BAR_CELLS * 8)).div_ceil(u128::from(most)) as usize;
        let part = ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"][eighths % 8];
        writeln!(out, "{label:>22} {count:>10} {}{part}", "█".repeat(eighths / 8))?;
    }
    Ok(())
}
