//! Measures VMs whose log is on three storage nodes: how long outputs wait, how fast a VM is there again after the loss
//! of its only host, and what its snapshots cost it. All nodes share this machine with the VM.

use std::fs::File;
use std::io::Write as _;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use lockstep_hypervisor::console::client::What;
use lockstep_testbed::pair::{Alone, Host, Vm, console, hear, words};
use lockstep_testbed::process::Process;
use lockstep_testbed::statistics::{largest, median};
use lockstep_testbed::store::{Store, address};

use super::report::{Row, Target};
use super::{Bench, alone, pause, soon};

pub const NAME: &str = "machine-log";

/// A Linux program that holds 180 MiB, changes them all the time, and prints a line every millisecond.
const PROGRAM: &str = "
import time
data = bytearray(180 << 20)
for page in range(0, len(data), 4096): data[page:page + 8] = page.to_bytes(8, 'little')
print('filled', flush=True)
count = 0
while True:
    count += 1
    data[count * 4096 % len(data)] = count % 256
    print('line', count, flush=True)
    time.sleep(0.001)
";

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let mut rows = bench.rows();
    rows.extend(delays(bench)?);
    rows.push(restores(bench)?);
    rows.push(snapshots(bench)?);
    Ok(rows.into())
}

fn store(options: &str) -> anyhow::Result<Store> {
    Store::start_with(None, tempfile::tempdir()?, "1M", options)
}

/// A VM on one host, with its log on the nodes of `store`.
fn logged(store: &Store, guest: Vec<String>) -> anyhow::Result<Vm> {
    let ip = address();
    let host = Host { control: format!("{ip}:7701"), channel: format!("{ip}:7700"), ..Host::loopback("alpha") };
    let boots = [words("--log-quorum 2/3"), guest].concat();
    Ok(Vm { arbiter: store.arbiter.clone(), ..Vm::new([host, Host::loopback("beta")], boots)? })
}

/// The median time of the smallest flush to the disk of the nodes, µs. They come as often as the guest's outputs: one
/// flush right after another takes half as long.
fn flush_us(bench: &Bench, times: usize) -> anyhow::Result<f64> {
    let mut file: File = tempfile::tempfile()?;
    let mut samples = Vec::new();
    for _ in 0..times {
        bench.block_on(pause(Duration::from_millis(10)));
        file.write_all(&[0; 512])?;
        let began = Instant::now();
        file.sync_data()?;
        samples.push(began.elapsed().as_secs_f64() * 1e6);
    }
    Ok(median(&samples))
}

/// Outputs wait for a flush of the nodes' disks, and all of them share one here. So the target is for nodes that have
/// their data in memory, where a flush takes no time.
fn delays(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (samples, seconds) = (bench.size(2, 5), bench.size(3, 6));
    let [mut backup, mut memory, mut disk, mut flush] = [const { Vec::new() }; 4];
    let in_memory = Store::start_with(None, tempfile::tempdir_in("/dev/shm")?, "1M", "--snapshot-every 0")?;
    let on_disk = store("--snapshot-every 0")?;
    for sample in 1..=samples {
        bench.say(format!("{NAME}: output delay, {sample} of {samples}"));
        backup.push(bench.block_on(async {
            let pair = Vm::loopback("--guest ticker -- 1 hz=100")?.pair()?;
            median_delay_us(&pair.primary, seconds).await
        })?);
        for (store, delays) in [(&in_memory, &mut memory), (&on_disk, &mut disk)] {
            delays.push(bench.block_on(async {
                let vm = logged(store, words("--replace --guest ticker -- 1 hz=100"))?.alone()?;
                median_delay_us(&vm.primary, seconds).await
            })?);
        }
        flush.push(flush_us(bench, 100)?);
    }
    let [backup, memory, disk, flush] = [backup, memory, disk, flush].map(|samples| median(&samples));
    let row = |what: &str, value| Row::new(NAME, format!("output delay, 2 of 3 storage nodes{what}"), value, "");
    Ok(vec![
        row(" with their data in memory / a standby", memory / backup)
            .target(Target::AtMost(1.5))
            .note(format!("medians {memory:.0} and {backup:.0} µs")),
        row(" on one disk / a standby and one flush", disk / (backup + flush))
            .note(format!("medians {disk:.0} and {backup:.0} µs, a flush {flush:.0} µs")),
    ])
}

async fn median_delay_us(host: &Process, seconds: u64) -> anyhow::Result<f64> {
    pause(Duration::from_secs(seconds)).await;
    Ok(host.status().await?.console.output_delay_ns.p50 as f64 / 1e3)
}

fn restores(bench: &Bench) -> anyhow::Result<Row> {
    let times = bench.size(2, 10);
    let store = store("--snapshot-every 5")?;
    let guest = ["--memory", "320", "--", "/usr/bin/python3", "-c", PROGRAM].map(str::to_owned).to_vec();
    let vm = logged(&store, guest)?;
    let (host, arbiter) = (vm.hosts[0].clone(), vm.arbiter.clone());
    let mut process = vm.primary(&vm.hosts[0], &["--start-alone"])?;
    bench.block_on(async {
        let mut console = console([&process]).await?;
        hear(&mut console, "filled").await.map(drop)
    })?;
    let mut seconds = Vec::new();
    for time in 1..=times {
        bench.say(format!("{NAME}: the loss of all hosts, {time} of {times}"));
        // At any time between two snapshots.
        let life = Duration::from_millis(6000 + getrandom::u64()? % 5000);
        bench.block_on(pause(life));
        let began = Instant::now();
        process.kill();
        let place = format!(
            "restore vm --host alpha --arbiter {arbiter} --control {} --channel {}",
            host.control, host.channel
        );
        process = Process::lockstep("restored VM", None, words(&place))?;
        seconds.push(bench.block_on(first_live_line(&process, began))?);
    }
    let note = format!("{times} times, from SIGKILL to the first new line; longest {:.1} s", largest(&seconds));
    let row = Row::new(
        NAME,
        "a Linux guest with 180 MiB of data is there again after the loss of all hosts",
        median(&seconds),
        "s",
    );
    Ok(row.target(Target::AtMost(5.0)).note(note))
}

/// Waits for the first output that the restored guest writes live. Returns the seconds since `began`.
async fn first_live_line(process: &Process, began: Instant) -> anyhow::Result<f64> {
    let live_from = process.reports("that it is live", |status| status.console.live_from_byte).await?;
    let mut console = console([process]).await?;
    loop {
        let event = soon("the restored guest", console.next()).await?.context("the console has ended")?;
        if let What::Output { position, bytes } = &event.what
            && position + bytes.len() as u64 > live_from
        {
            return Ok(event.at.saturating_duration_since(began).as_secs_f64());
        }
    }
}

fn snapshots(bench: &Bench) -> anyhow::Result<Row> {
    let (samples, rounds) = (bench.size(2, 5), bench.size(200, 300));
    let (mut busy, mut quiet) = (Vec::new(), Vec::new());
    for sample in 1..=samples {
        bench.say(format!("{NAME}: snapshots, {sample} of {samples}"));
        for (after, seconds) in [("2s", &mut busy), ("0", &mut quiet)] {
            let store = &store("--snapshot-every 0")?;
            let guest = words(&format!("--replace --snapshot-after {after} --guest compute -- {rounds} hz=100"));
            seconds.push(bench.block_on(computes(logged(store, guest)?.alone()?))?);
        }
    }
    let (busy, quiet) = (median(&busy), median(&quiet));
    let note = format!("a snapshot every 2 s; {busy:.2} s with them, {quiet:.2} s without (medians of {samples})");
    let row = Row::new(NAME, "compute with snapshots / without", quiet / busy, "");
    Ok(row.target(Target::AtLeast(0.98)).note(note))
}

async fn computes(vm: Alone) -> anyhow::Result<f64> {
    let mut console = vm.console().await?;
    let mut printed = Vec::new();
    while let Some(event) = soon("compute", console.next()).await? {
        match event.what {
            What::Output { bytes, .. } => printed.extend_from_slice(&bytes),
            What::Failed(error) => return Err(error.into()),
            What::Ended(_) => break,
            What::Attached { .. }
            | What::Lost { .. }
            | What::Waiting { .. }
            | What::Unusable { .. }
            | What::Gap { .. } => {}
        }
    }
    alone::compute_seconds(&String::from_utf8_lossy(&printed))
}
