//! Clients of the web page and the API of a daemon (`--http`).

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use lockstep_testbed::process::Process;
use serde_json::Value;

/// The web page of a daemon: `HOST:PORT`.
#[track_caller]
pub fn site(daemon: &Process) -> String {
    let url = daemon.address("web page at").unwrap();
    url.trim_start_matches("http://").trim_end_matches('/').to_owned()
}

/// Sends a request with these further headers. Returns the status and the body.
#[track_caller]
pub fn ask(site: &str, request: &str, headers: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(site).unwrap();
    write!(stream, "{request} HTTP/1.1\r\nHost: {site}\r\n{headers}\r\n").unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{request}: {answer:?}"));
    (head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status"), body.to_owned())
}

#[track_caller]
pub fn get(site: &str, path: &str) -> String {
    let (status, body) = ask(site, &format!("GET {path}"), "");
    assert_eq!(status, 200, "{path}: {body}");
    body
}

#[track_caller]
pub fn json(site: &str, path: &str) -> Value {
    serde_json::from_str(&get(site, path)).unwrap()
}

/// Opens a page in a browser, which runs its scripts for some seconds of their own time. `output` is what it shall do
/// with the page.
#[track_caller]
pub fn browse(site: &str, output: &str) -> String {
    let profile = tempfile::tempdir().unwrap();
    let mut command = Command::new("chromium");
    command.args(crate::browser::options(profile.path())).arg("--virtual-time-budget=4000");
    command.args(output.split(' ')).arg(format!("http://{site}"));
    Process::start("browser", command, None).unwrap().succeeds().unwrap()
}
