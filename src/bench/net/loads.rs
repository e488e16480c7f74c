//! Loads for the network: bulk transfers from and to the built-in guest `stream`, round trips of one client of
//! redis-server, and round trips on the logging channel's cable.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use lockstep_testbed::TIMEOUT;
use lockstep_testbed::load::redis::{Connection, Reply};
use lockstep_testbed::pair::Host;
use lockstep_testbed::process::Process;
use lockstep_testbed::proxy::Proxy;
use lockstep_testbed::site::{GUEST, SERVER, Site, channel_address};

use crate::window::{Sample, Window};
use crate::{Bench, pause};

/// The port on which `stream` receives.
const SINK: u16 = 5001;
/// The port on which `stream` sends.
const SOURCE: u16 = 5002;
/// Bulk transfers reach their full speed within this time.
const WARM_UP: Duration = Duration::from_millis(700);
/// The most bytes per read or write.
const CHUNK_BYTES: usize = 256 << 10;

/// Round-trip times of one client that sends its next request after each answer, in microseconds.
pub(crate) fn round_trips(count: usize) -> anyhow::Result<Vec<f64>> {
    let mut client = Connection::open(SERVER)?;
    let mut samples = Vec::with_capacity(count);
    let pong = Reply::Simple("PONG".into());
    for round in 0..count + count / 10 {
        let began = Instant::now();
        client.expect(&["PING"], &pong)?;
        if round >= count / 10 {
            samples.push(began.elapsed().as_secs_f64() * 1e6);
        }
    }
    Ok(samples)
}

fn connect(port: u16) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect((GUEST, port)).context("cannot connect to the guest")?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Transfers bytes with `step` for `long`, after a warm-up. Returns the figures of this window.
fn bulk(
    bench: &Bench,
    primary: &Process,
    long: Duration,
    mut step: impl FnMut() -> std::io::Result<usize>,
) -> anyhow::Result<Window> {
    let mut moved_for = |long: Duration| -> anyhow::Result<f64> {
        let (began, mut moved) = (Instant::now(), 0);
        while began.elapsed() < long {
            match step().context("the bulk connection broke")? {
                0 => bail!("the guest closed the bulk connection"),
                bytes => moved += bytes,
            }
        }
        Ok(moved as f64)
    };
    moved_for(WARM_UP)?;
    let before = bench.block_on(Sample::at(primary))?;
    let moved = moved_for(long)?;
    Ok(bench.block_on(Sample::at(primary))?.since(&before, moved))
}

/// Measures a transfer from the guest.
pub(crate) fn transmit(bench: &Bench, primary: &Process, long: Duration) -> anyhow::Result<Window> {
    let mut stream = connect(SOURCE)?;
    let mut buffer = vec![0; CHUNK_BYTES];
    bulk(bench, primary, long, || stream.read(&mut buffer))
}

/// Measures a transfer to the guest. The client's socket buffer is equally full at both ends of the window, so it does
/// not matter.
pub(crate) fn receive(bench: &Bench, primary: &Process, long: Duration) -> anyhow::Result<Window> {
    let mut stream = connect(SINK)?;
    let buffer = vec![0x5a; CHUNK_BYTES];
    bulk(bench, primary, long, || stream.write(&buffer))
}

/// Round-trip times of one byte on the logging channel's cable, over TCP between the two hosts, in microseconds. With
/// `delay`, the cable is [longer](Host::cable).
pub(crate) fn link_round_trips(site: &Site, delay: Option<Duration>, count: usize) -> anyhow::Result<Vec<f64>> {
    std::thread::scope(|scope| {
        let listener = site.host(1).within(|| TcpListener::bind((channel_address(1), 0)))??;
        let address = listener.local_addr()?;
        let cable = delay.map(|delay| Host::of(site, 1).cable(address, delay)).transpose()?;
        let address = cable.as_ref().map_or(address, Proxy::address);
        let echo = scope.spawn(move || -> std::io::Result<()> {
            let (mut stream, _) = listener.accept()?;
            stream.set_nodelay(true)?;
            let mut byte = [0];
            while stream.read(&mut byte)? > 0 {
                stream.write_all(&byte)?;
            }
            Ok(())
        });
        let mut stream = site.host(0).within(|| TcpStream::connect(address))??;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        let mut samples = Vec::with_capacity(count);
        for _ in 0..count {
            let began = Instant::now();
            stream.write_all(&[0])?;
            stream.read_exact(&mut [0])?;
            samples.push(began.elapsed().as_secs_f64() * 1e6);
        }
        drop(stream);
        ensure!(echo.join().is_ok_and(|echoed| echoed.is_ok()), "the logging link's other end failed");
        Ok(samples)
    })
}

/// Waits until a guest that has just started is idle.
pub fn settle(bench: &Bench) {
    bench.block_on(pause(lockstep_testbed::pair::SETTLE));
}
