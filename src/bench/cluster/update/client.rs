//! The clients of a service that is being updated.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use lockstep_testbed::site::Namespace;
use lockstep_testbed::{TIMEOUT, eventually};

/// The time between two new connections. None waits for another.
const INTERVAL: Duration = Duration::from_millis(50);

/// What the clients have seen of an update.
pub struct Seen {
    /// From the start of the command to the first answer of the new version.
    pub new_version_s: f64,
    /// The longest time without an answer.
    pub outage_s: f64,
    /// The connections that have got no answer.
    pub failed: usize,
}

/// The server's start page.
pub fn get(server: (&str, u16)) -> io::Result<String> {
    let (mut stream, mut response) = (TcpStream::connect(server)?, String::new());
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    stream.read_to_string(&mut response)?;
    match response.split_once("\r\n\r\n") {
        Some((head, page)) if head.split(' ').nth(1) == Some("200") && !page.is_empty() => Ok(page.into()),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

/// Asks a server from `network` while `update` runs, and until its page is `new`.
pub fn during(
    network: &Namespace,
    server: (&str, u16),
    new: &str,
    update: impl FnOnce() -> anyhow::Result<()>,
) -> anyhow::Result<Seen> {
    let (began, is_new, is_over) = (Instant::now(), AtomicBool::new(false), AtomicBool::new(false));
    let ask = || {
        let has_new_page = get(server).ok()? == new;
        is_new.fetch_or(has_new_page, Relaxed);
        Some((began.elapsed(), has_new_page))
    };
    let ask_until_over = || {
        thread::scope(|scope| {
            let mut clients = Vec::new();
            while !is_over.load(Relaxed) {
                clients.push(scope.spawn(ask));
                thread::sleep(INTERVAL);
            }
            Vec::from_iter(clients.into_iter().map(|client| client.join().expect("a client does not panic")))
        })
    };
    let results = thread::scope(|scope| {
        let clients = scope.spawn(|| network.within(ask_until_over));
        let updated =
            update().and_then(|()| eventually("the new version answers", || is_new.load(Relaxed).then_some(())));
        is_over.store(true, Relaxed);
        updated.and(clients.join().expect("a client does not panic"))
    })?;
    let mut answers = Vec::from_iter(results.iter().flatten().copied());
    answers.sort();
    let (first_new, _) =
        answers.iter().find(|(_, has_new_page)| *has_new_page).context("no client has the new page")?;
    let outage = answers.windows(2).map(|pair| pair[1].0 - pair[0].0).max().unwrap_or_default();
    let failed = results.len() - answers.len();
    Ok(Seen { new_version_s: first_new.as_secs_f64(), outage_s: outage.as_secs_f64(), failed })
}
