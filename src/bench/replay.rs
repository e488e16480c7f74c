//! Compares replay with recording: for a busy guest by the ratio of their speeds, for an idle guest by the duration of
//! the replay.

use std::path::Path;
use std::time::Duration;

use lockstep_hypervisor::execution::file_log::FileLog;
use lockstep_hypervisor::host::replay::replay;
use lockstep_machine::log::file::LogWriter;
use lockstep_machine::machine::snapshot::Boot;
use lockstep_testbed::statistics::median;

use super::report::{Row, Target};
use super::{Bench, alone};

pub const BUSY: &str = "replay-busy";
pub const IDLE: &str = "replay-idle";

pub(crate) fn busy(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (samples, rounds) = (bench.size(3, 7), bench.size(50, 80));
    let scratch = tempfile::tempdir()?;
    let (mut recorded, mut replayed) = (Vec::new(), Vec::new());
    let mut events = 0;
    for sample in 1..=samples {
        bench.say(format!("{BUSY}: {sample} of {samples}"));
        let file = scratch.path().join(format!("busy-{sample}.log"));
        let boot = alone::boot("mix", &format!("{sample} {rounds} hz=1000"))?;
        recorded.push(record(&boot, &file, None, |_| {})?.as_secs_f64());
        let end = replay(&file)?;
        anyhow::ensure!(end.end.is_some() && end.complete, "the recording of mix was not replayed to its end");
        replayed.push(end.took.as_secs_f64());
        events = end.tally.events;
    }
    let (first, second) = (median(&recorded), median(&replayed));
    Ok(vec![
        Row::new(BUSY, "replay of a busy log / its recording (speed)", first / second, "")
            .target(Target::AtLeast(0.95))
            .note(format!(
                "mix at 1,000 Hz, {samples} recordings of {events} events; recorded in {first:.3} s, replayed in \
                 {second:.3} s"
            )),
    ])
}

pub fn idle(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let seconds: u64 = bench.size(5, 60);
    let scratch = tempfile::tempdir()?;
    let file = scratch.path().join("idle.log");
    let boot = alone::boot("idle", "hz=100")?;
    record(&boot, &file, Some(Duration::from_secs(seconds)), |elapsed| {
        bench.say(format!("{IDLE}: {} of {seconds} s recorded", elapsed.as_secs()));
    })?;
    let mut took = Vec::new();
    let mut events = 0;
    for _ in 0..3 {
        let end = replay(&file)?;
        took.push(end.took.as_secs_f64());
        events = end.tally.events;
    }
    let scale = 60.0 / seconds as f64;
    let scaled = if bench.quick { format!(", {seconds} s of it recorded and scaled up") } else { String::new() };
    let each_us = median(&took) / events.max(1) as f64 * 1e6;
    Ok(vec![
        Row::new(IDLE, "replay of 60 s of an idle guest", median(&took) * scale, "s")
            .target(Target::AtMost(1.0))
            .note(format!("100 Hz{scaled}; {events} events, {each_us:.0} µs each")),
    ])
}

/// Records a guest. Returns how long it ran.
fn record(
    boot: &Boot,
    file: &Path,
    limit: Option<Duration>,
    mut watch: impl FnMut(Duration),
) -> anyhow::Result<Duration> {
    let log = FileLog::new(LogWriter::create(file, boot)?);
    let ran = alone::run(boot, log, limit, |elapsed| {
        watch(elapsed);
        Ok(())
    })?;
    ran.log.close()?;
    Ok(ran.took)
}
