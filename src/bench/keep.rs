//! Measures what `--keep-last` costs the host that runs a guest, with a standby and without one.

use lockstep_testbed::pair::{Vm, ensure_protected, words};
use lockstep_testbed::process::Process;

use super::Bench;
use super::protected::window;
use super::report::{Row, Target};
use super::window::Comparison;

pub const NAME: &str = "keep";

const GUEST: &str = "--guest compute -- 1000000 hz=100";

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    bench.say(NAME);
    let (samples, rounds) = (bench.size(3, 9), bench.size(80, 160));
    let directory = tempfile::tempdir()?;
    // So short that each sample has several snapshots.
    let keep = format!("--keep-last 1s --recordings {}", directory.path().display());
    let options = |keeps| if keeps { words(&keep) } else { Vec::new() };
    let protected = Comparison::measure(samples, |keeps| {
        let pair = Vm { options: options(keeps), ..Vm::loopback(&format!("--timeout 5s {GUEST}"))? }.pair()?;
        bench.block_on(async {
            let window = window(&pair.primary, rounds).await?;
            ensure_protected(&pair.primary.status().await?)?;
            Ok(window)
        })
    })?;
    let alone = Comparison::measure(samples, |keeps| {
        let host = Process::lockstep("guest", None, [words("run --detached"), options(keeps), words(GUEST)].concat())?;
        bench.block_on(window(&host, rounds))
    })?;
    let note = |compared: &Comparison| {
        let (without, with) = compared.of(|window| window.cpu_ns / 1e6);
        format!("{without:.2} and {with:.2} ms a round; {samples} samples each of {rounds} rounds")
    };
    Ok(vec![
        Row::new(NAME, "compute on a primary: with --keep-last / without, by CPU time", protected.by_cpu_time(), "")
            .target(Target::AtLeast(0.98))
            .note(note(&protected)),
        Row::new(NAME, "  the same without a standby", alone.by_cpu_time(), "").note(note(&alone)),
    ])
}
