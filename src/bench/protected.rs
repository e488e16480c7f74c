//! Measures the cost of protection for a computing guest.
//!
//! Two busy processors are slower than one. So the unprotected guest is measured beside another one, which keeps the
//! second processor as busy as a standby does.

use lockstep_testbed::pair::{Vm, console, ensure_protected, hear};
use lockstep_testbed::process::Process;

use super::Bench;
use super::report::{Row, Target};
use super::window::{Comparison, Sample, Window};

pub const NAME: &str = "protected";

/// Rounds of `compute` before a window: the boot, and the first page faults.
const WARM_UP: u64 = 10;

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    bench.say(NAME);
    let (samples, rounds) = (bench.size(3, 9), bench.size(80, 160));
    let compared = compare(bench, "--guest compute -- 1000000 hz=100", samples, rounds)?;
    Ok(vec![
        Row::new(NAME, "compute protected / unprotected, 100 Hz, by CPU time", compared.by_cpu_time(), "")
            .target(Target::AtLeast(0.97))
            .note(compared.cost("round")),
        Row::new(NAME, "  the same by wall clock", compared.by_wall_clock(), "")
            .note(format!("{samples} samples each of {rounds} rounds; both hosts share the processors")),
    ])
}

/// Compares rounds of `compute` without a standby and with one. `guest` has the options of the machine.
pub(crate) fn compare(bench: &Bench, guest: &str, samples: usize, rounds: u64) -> anyhow::Result<Comparison> {
    let alone = || Process::lockstep("guest", None, ["run", "--detached"].into_iter().chain(guest.split_whitespace()));
    Comparison::measure(samples, |protect| {
        bench.block_on(async {
            if !protect {
                let (measured, _other) = (alone()?, alone()?);
                return window(&measured, rounds).await;
            }
            let pair = Vm::loopback(guest)?.pair()?;
            let window = window(&pair.primary, rounds).await?;
            ensure_protected(&pair.primary.status().await?)?;
            Ok(window)
        })
    })
}

/// Measures this many rounds of `compute`.
pub(crate) async fn window(guest: &Process, rounds: u64) -> anyhow::Result<Window> {
    let mut console = console([guest]).await?;
    hear(&mut console, &format!("compute {WARM_UP} ")).await?;
    let before = Sample::at(guest).await?;
    hear(&mut console, &format!("compute {} ", WARM_UP + rounds)).await?;
    Ok(Sample::at(guest).await?.since(&before, rounds as f64))
}
