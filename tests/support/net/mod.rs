//! For guests on a network: clients that record every call, the checker of their histories, and a capture of the
//! guest's frames.

pub mod bench;
pub mod capture;
pub mod crowd;
pub mod linear;
pub mod object;
pub mod postgres;
pub mod tellers;

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use lockstep_testbed::load::redis::Connection;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Namespace;

/// Starts a program in a namespace. `words` are its name and arguments.
#[track_caller]
pub fn start(namespace: &Namespace, words: &[&str]) -> Process {
    let mut command = Command::new(words[0]);
    command.args(&words[1..]);
    Process::start(&words.join(" "), command, Some(namespace)).unwrap()
}

/// Connects to a Redis server from a namespace.
pub fn open(server: SocketAddr, namespace: &Namespace) -> std::io::Result<Connection> {
    namespace.within(|| Connection::open(server)).map_err(std::io::Error::other)?
}

/// Prints how long clients had to wait.
pub fn print_pauses(what: &str, pauses: &mut [Duration]) {
    pauses.sort();
    let Some(last) = pauses.len().checked_sub(1) else { return };
    let at = |per_mille: usize| pauses[last * per_mille / 1000].as_secs_f64() * 1000.0;
    println!(
        "{what}: {} pauses, ms: min {:.1}, median {:.1}, p90 {:.1}, p99 {:.1}, max {:.1}",
        pauses.len(),
        at(0),
        at(500),
        at(900),
        at(990),
        at(1000)
    );
}
