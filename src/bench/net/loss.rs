//! Measures a bulk transfer over a long and lossy path, from a guest and from a process of the host with CUBIC. The
//! path is a relay between two TAP devices, because not all kernels have `netem`.

use std::collections::VecDeque;
use std::io::Read;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use anyhow::ensure;
use lockstep_hypervisor::net::tap::Tap;
use lockstep_kernels::random::Random;
use lockstep_testbed::pair::Vm;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{GUEST, Site, Visit, guests_address};
use lockstep_testbed::statistics::median;
use lockstep_testbed::{TIMEOUT, process};
use nix::poll::{PollFd, PollFlags, ppoll};

use super::{LISTENS, Machine};
use crate::Bench;
use crate::report::{Row, Target};

pub const NAME: &str = "net-loss";

/// In each direction.
const DELAY: Duration = Duration::from_millis(10);
const ONE_LOST_IN: u64 = 100;

const PORT: u16 = 7000;
const PYTHON: &str = "/usr/bin/python3";
/// Sends to each client until it leaves.
const SERVER: &str = "
import contextlib, socket, sys
server = socket.create_server(('', 7000))
server.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b'cubic')
print('listening on port 7000', file=sys.stderr, flush=True)
while True:
    with contextlib.suppress(OSError), server.accept()[0] as client:
        while True: client.sendall(bytes(65536))
";

/// Puts two TAP devices between the client and the guests' network.
fn cut_in(site: &Site) -> anyhow::Result<[Tap; 2]> {
    let switch = site.switch();
    for step in [
        "link add far up type bridge mcast_snooping 0",
        "link set client master far",
        "tuntap add relay0 mode tap",
        "link set relay0 master far up",
        "tuntap add relay1 mode tap",
        "link set relay1 master guests up",
    ] {
        process::run(&format!("ip -n {switch} {step}"))?;
    }
    switch.within(|| Ok([Tap::open("relay0")?, Tap::open("relay1")?]))?
}

fn relay(taps: &[Tap; 2], stop: &AtomicBool) -> anyhow::Result<()> {
    let (files, mut random) = (taps.each_ref().map(Tap::file), Random::new(1));
    let (mut buffer, mut travelling) = (vec![0; 1 << 16], VecDeque::<(Instant, &Tap, Vec<u8>)>::new());
    while !stop.load(Relaxed) {
        let wait = travelling.front().map_or(DELAY, |(due, ..)| due.saturating_duration_since(Instant::now()));
        ppoll(&mut files.each_ref().map(|file| PollFd::new(file.as_fd(), PollFlags::POLLIN)), Some(wait.into()), None)?;
        for (from, to) in [(&taps[0], &taps[1]), (&taps[1], &taps[0])] {
            while let Some(length) = from.receive(&mut buffer)? {
                if !random.one_in(ONE_LOST_IN) {
                    travelling.push_back((Instant::now() + DELAY, to, buffer[..length].to_vec()));
                }
            }
        }
        while let Some((_, to, frame)) = travelling.pop_front_if(|(due, ..)| *due <= Instant::now()) {
            to.send(&frame)?;
        }
    }
    Ok(())
}

/// Megabytes a second. The first second does not count, because slow start depends on the luck of the first loss.
fn rate(server: &str, duration: Duration) -> anyhow::Result<f64> {
    let mut stream = TcpStream::connect((server, PORT))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    let mut receive = |duration: Duration| {
        let (began, mut buffer, mut bytes) = (Instant::now(), vec![0; 1 << 16], 0);
        while began.elapsed() < duration {
            let length = stream.read(&mut buffer)?;
            ensure!(length > 0, "the server has closed the connection");
            bytes += length;
        }
        Ok(bytes as f64 / 1e6 / began.elapsed().as_secs_f64())
    };
    receive(Duration::from_secs(1))?;
    receive(duration)
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let mut vm = Vm::on(&site, &format!("-- {PYTHON} -c"))?;
    vm.boots.push(SERVER.into());
    let _guest = Machine::start(bench, vm, None, LISTENS)?;
    let mut command = Command::new(PYTHON);
    command.args(["-c", SERVER]);
    let native = Process::start("python3", command, Some(&site.host(1)))?;
    native.hears("that it listens", |line| line.contains(LISTENS).then_some(()))?;
    let (taps, stop) = (cut_in(&site)?, AtomicBool::new(false));
    let (samples, duration) = (bench.size(2, 5), Duration::from_secs(bench.size(4, 10)));
    let rates = std::thread::scope(|scope| {
        let relay = scope.spawn(|| relay(&taps, &stop));
        let sample = |number| {
            bench.say(format!("{NAME}: {number} of {samples}"));
            Ok((rate(GUEST, duration)?, rate(&guests_address(1), duration)?))
        };
        let rates: anyhow::Result<(Vec<f64>, Vec<f64>)> = (1..=samples).map(sample).collect();
        stop.store(true, Relaxed);
        relay.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)).and(rates)
    })?;
    let (guest, native) = (median(&rates.0), median(&rates.1));
    let row = Row::new(NAME, "bulk transfer at 1 % loss and 20 ms: guest / native with CUBIC", guest / native, "");
    Ok(vec![row.target(Target::AtLeast(0.5)).note(format!("{guest:.2} and {native:.2} MB/s"))])
}
