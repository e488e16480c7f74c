//! Measures the least that any primary must pay on this machine: a bare thread sends as much log as the real one did,
//! by TCP on loopback. It encodes, checks and encrypts nothing, and nobody has to wake it. If even this misses a
//! target, then no tuning reaches that target here.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::time::{Duration, Instant};

use lockstep_hypervisor::host::HORIZON_EVERY;
use lockstep_testbed::TIMEOUT;
use nix::time::{ClockId, clock_gettime};

use super::report::Row;
use super::window::{Window, of};

/// How long the bare thread sends.
const DURATION: Duration = Duration::from_secs(1);

/// How a load needs its log to be sent.
#[derive(Clone, Copy)]
pub enum Messages {
    /// The guest waits for an acknowledgement after this many units of work.
    Awaited(u32),
    /// Nothing waits. The log leaves with each horizon, so that the standby stays close behind.
    WithHorizons,
}

/// Protected / unprotected by CPU time, if protection cost only the bare messages.
pub fn row(name: &'static str, alone: &[Window], protected: &[Window], messages: Messages) -> anyhow::Result<Row> {
    let (rate, bytes_per_s) = (of(protected, |w| w.rate), of(protected, |w| w.log_bytes / w.seconds));
    let (period, is_awaited) = match messages {
        Messages::Awaited(units) => (Duration::try_from_secs_f64(f64::from(units) / rate)?, true),
        Messages::WithHorizons => (HORIZON_EVERY, false),
    };
    let bytes = (bytes_per_s * period.as_secs_f64()).max(1.0) as usize;
    let message_ns = cpu_ns_of_a_message(bytes, period, is_awaited)?;
    let (alone_ns, added_ns) = (of(alone, |w| w.cpu_ns), message_ns / (rate * period.as_secs_f64()));
    let answer = if is_awaited { " and waits for an answer" } else { "" };
    let note = format!("a bare thread sends {bytes} bytes{answer} in {:.1} µs of CPU time", message_ns / 1e3);
    Ok(Row::new(name, "  the best possible here", alone_ns / (alone_ns + added_ns), "").note(note))
}

/// The sender's mean CPU time for a message, without its pauses.
fn cpu_ns_of_a_message(bytes: usize, period: Duration, is_awaited: bool) -> io::Result<f64> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let mut sender = TcpStream::connect(listener.local_addr()?)?;
    let (mut receiver, _) = listener.accept()?;
    for end in [&sender, &receiver] {
        end.set_nodelay(true)?;
        end.set_read_timeout(Some(TIMEOUT))?;
        end.set_write_timeout(Some(TIMEOUT))?;
    }
    // It ends with the connection. If it ends earlier, the sender fails.
    std::thread::spawn(move || {
        let mut message = vec![0; bytes];
        while receiver.read_exact(&mut message).is_ok() && (!is_awaited || receiver.write_all(&[0]).is_ok()) {}
    });
    let cpu_time = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map(Duration::from);
    let (message, began, mut used, mut count) = (vec![0x5a; bytes], Instant::now(), Duration::ZERO, 0);
    while count == 0 || began.elapsed() < DURATION {
        std::thread::sleep((began + period * count).saturating_duration_since(Instant::now()));
        let before = cpu_time()?;
        sender.write_all(&message)?;
        if is_awaited {
            sender.read_exact(&mut [0])?;
        }
        used += cpu_time()? - before;
        count += 1;
    }
    Ok(used.as_nanos() as f64 / f64::from(count))
}
