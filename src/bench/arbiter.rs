//! Compares `lockstep arbiter` with Debian's ZooKeeper: three members of each on this machine, with the same clients,
//! alternately.

use std::time::Duration;

use anyhow::Context as _;
use lockstep_os::task;
use lockstep_testbed::ensemble::{Arbiters, Kind, Settings};
use lockstep_testbed::load::zookeeper::{Answers, Ask, Load};
use lockstep_testbed::statistics::{largest, median, quantile};
use nix::sys::signal::Signal;

use super::report::{Row, Target};
use super::{Bench, pause, soon};

/// The measurement's name.
pub const NAME: &str = "arbiter";

const CONNECTIONS: usize = 30;
const BYTES: usize = 100;

/// One kind of load.
struct Way {
    what: &'static str,
    ask: Ask,
    window: usize,
    target: Option<Target>,
}

const WAYS: [Way; 4] = [
    Way {
        what: "writes, 30 clients, 16 under way each",
        ask: Ask::Set,
        window: 16,
        target: Some(Target::AtLeast(1.0)),
    },
    Way { what: "writes, 30 clients, one at a time", ask: Ask::Set, window: 1, target: Some(Target::AtLeast(1.0)) },
    Way {
        what: "local reads, 30 clients, 16 under way each",
        ask: Ask::Get,
        window: 16,
        target: Some(Target::AtLeast(1.5)),
    },
    Way {
        what: "local reads, 30 clients, one at a time",
        ask: Ask::Get,
        window: 1,
        target: Some(Target::AtLeast(1.5)),
    },
];

/// Members of an ensemble. Their logs are on this machine's disk.
const MEMBERS: usize = 3;

/// Runs the measurement.
pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let mut rows = bench.rows();
    rows.extend(bench.block_on(throughput(bench))?);
    rows.extend(bench.block_on(elections(bench))?);
    Ok(rows.into())
}

async fn throughput(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let rounds = bench.size(2, 5);
    let time = bench.size(Duration::from_secs(2), Duration::from_secs(4));
    let mut measured: Vec<[Vec<Answers>; 2]> = WAYS.iter().map(|_| Default::default()).collect();
    bench.say("arbiter: starting three of ours and three of Debian's");
    let ours = Arbiters::start(Kind::Lockstep, MEMBERS)?;
    let fast = Settings { fast: true, ..Settings::default() };
    let debians = Arbiters::start_with(Kind::Debian, MEMBERS, fast, |_| None)?;
    // A warm-up, because Java is slow until it has compiled the code that it runs.
    for (way, ensemble) in WAYS.iter().flat_map(|way| [(way, &debians), (way, &ours)]) {
        measure(ensemble, way, time / 2).await?;
    }
    for round in 1..=rounds {
        for (way, [of_ours, of_debians]) in WAYS.iter().zip(&mut measured) {
            bench.say(format!("arbiter: {}, round {round} of {rounds}", way.what));
            of_ours.push(measure(&ours, way, time).await?);
            of_debians.push(measure(&debians, way, time).await?);
        }
    }
    let mut rows = Vec::new();
    for (way, [of_ours, of_debians]) in WAYS.iter().zip(&measured) {
        let rate = |answers: &[Answers]| median(&answers.iter().map(Answers::per_s).collect::<Vec<_>>());
        let wait = |answers: &[Answers], share| {
            let all: Vec<f64> =
                answers.iter().flat_map(|answers| &answers.latencies).map(|wait| wait.as_secs_f64() * 1e3).collect();
            quantile(&all, share)
        };
        let (ours, debians) = (rate(of_ours), rate(of_debians));
        let mut row = Row::new(NAME, format!("{}: ours / ZooKeeper", way.what), ours / debians, "").note(format!(
            "{ours:.0} and {debians:.0} a second; waits: median {:.2} and {:.2} ms, p99 {:.2} and {:.2} ms",
            wait(of_ours, 0.5),
            wait(of_debians, 0.5),
            wait(of_ours, 0.99),
            wait(of_debians, 0.99),
        ));
        if let Some(target) = way.target {
            row = row.target(target);
        }
        rows.push(row);
    }
    Ok(rows)
}

async fn measure(ensemble: &Arbiters, way: &Way, time: Duration) -> anyhow::Result<Answers> {
    let members = (0..MEMBERS).map(|member| ensemble.address(member)).collect();
    let load = Load { members, connections: CONNECTIONS, window: way.window, bytes: BYTES };
    load.run(way.ask, time).await.with_context(|| format!("{}, {:?}", way.what, ensemble.kind))
}

/// Measures the time from the leader's death to the next write that a member acknowledges.
async fn elections(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let kills = bench.size(10, 50);
    let mut ensemble = Arbiters::start(Kind::Lockstep, MEMBERS)?;
    let mut pauses = Vec::new();
    for kill in 1..=kills {
        bench.say(format!("arbiter: election {kill} of {kills}"));
        let leader = ensemble.leader()?;
        let others = (0..MEMBERS).filter(|member| *member != leader).map(|member| ensemble.address(member));
        let load = Load { members: others.collect(), connections: 2, window: 1, bytes: BYTES };
        // The clients of the two other members write all the time. The pause is the longest wait for an answer.
        let running = task::spawn(async move { load.run(Ask::Set, Duration::from_millis(1500)).await });
        pause(Duration::from_millis(700)).await;
        ensemble.member(leader).signal(Signal::SIGKILL);
        let answers = soon("writes after an election", running).await??.context("clients of the members that stay")?;
        pauses.push(answers.latencies.iter().map(|wait| wait.as_secs_f64() * 1e3).fold(0.0, f64::max));
        ensemble.member(leader).restart()?;
        ensemble.serves()?;
    }
    let row = Row::new(NAME, "election: pause of writes at the others, leader SIGKILLed", median(&pauses), "ms");
    let note = format!("{kills} kills; p90 {:.0}, longest {:.0} ms", quantile(&pauses, 0.9), largest(&pauses));
    Ok(vec![row.target(Target::AtMost(300.0)).note(note)])
}
