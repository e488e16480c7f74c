//! Measures how far the standby's execution is behind the primary's: the time since the primary was at the point where
//! the standby is now. Both report their execution points alternately. Between two reports, the primary's is
//! interpolated.

use std::time::{Duration, Instant};

use lockstep_testbed::pair::{SETTLE, Vm, ensure_protected};
use lockstep_testbed::statistics::{largest, median, quantile};

use super::report::{Row, Target};
use super::{Bench, pause};

pub const NAME: &str = "lag";

/// Time between two queries. They take processor time from both hosts, and so increase the lag.
const EVERY: Duration = Duration::from_millis(20);
const WARM_UP: Duration = Duration::from_secs(1);

/// A machine's count of safepoints and exits, and the middle of the time that the query took. Generated code passes no
/// safepoints, but each preemption is an exit.
struct Sample {
    at_ms: f64,
    steps: f64,
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    bench.say(NAME);
    let (lags, own) =
        bench.block_on(sample("--guest compute -- 1000000 hz=100", Duration::from_secs(bench.size(4, 15))))?;
    Ok(vec![
        Row::new(NAME, "execution lag under compute, 100 Hz", median(&lags), "ms").target(Target::AtMost(2.0)).note(
            format!("{} samples; p99 {:.2} ms, largest {:.2} ms", lags.len(), quantile(&lags, 0.99), largest(&lags)),
        ),
        Row::new(NAME, "  as the primary sees it (`status`)", median(&own), "ms")
            .note("the age of the oldest frame not executed, at an acknowledgement"),
    ])
}

/// The measured lags, and those that the primary reported, in milliseconds.
pub async fn sample(guest: &str, long: Duration) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
    let pair = Vm::loopback(guest)?.pair()?;
    let (mut primary, mut backup) = (pair.primary.watch().await?, pair.backup.watch().await?);
    pause(WARM_UP).await;
    let (mut ahead, mut behind, mut own) = (Vec::<Sample>::new(), Vec::<Sample>::new(), Vec::new());
    let began = Instant::now();
    let ms = |at: Instant| (at - began).as_secs_f64() * 1e3;
    while began.elapsed() < long {
        for (watch, polls) in [(&mut primary, &mut ahead), (&mut backup, &mut behind)] {
            let asked = Instant::now();
            let status = watch.status().await?;
            polls.push(Sample {
                at_ms: (ms(asked) + ms(Instant::now())) / 2.0,
                steps: (status.instant_polls + status.instant_exits) as f64,
            });
            own.extend(status.execution_lag_ns.map(|ns| ns as f64 / 1e6));
        }
        pause(EVERY).await;
    }
    pause(SETTLE).await;
    ensure_protected(&primary.status().await?)?;
    let lags = lags(&ahead, &behind);
    anyhow::ensure!(!lags.is_empty(), "the two sides have no instant in common");
    Ok((lags, own))
}

/// For each count of the standby: how long ago the primary had the same count. Counts outside of the primary's range are
/// left out.
fn lags(ahead: &[Sample], behind: &[Sample]) -> Vec<f64> {
    let passed = |poll: &Sample| {
        let after = ahead.partition_point(|other| other.steps < poll.steps);
        let (from, to) = (ahead.get(after.checked_sub(1)?)?, ahead.get(after)?);
        let share = (poll.steps - from.steps) / (to.steps - from.steps).max(1.0);
        Some((poll.at_ms - (from.at_ms + share * (to.at_ms - from.at_ms))).max(0.0))
    };
    behind.iter().filter_map(passed).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_since_the_primary_stood_there() {
        let poll = |at_ms: f64, steps: f64| Sample { at_ms, steps };
        let ahead = [poll(0.0, 0.0), poll(10.0, 1000.0), poll(20.0, 3000.0)];
        let behind = [poll(5.0, 400.0), poll(16.0, 2000.0), poll(30.0, 9000.0)];
        assert_eq!(lags(&ahead, &behind), [1.0, 1.0]);
    }
}
