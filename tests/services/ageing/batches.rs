//! Services do equal batches of work in a pair.

use lockstep_testbed::process::Process;
use lockstep_testbed::site::{NAMES, Site};
use support::console::{Console, status};
use support::count_from;

use super::growth::Growth;
use super::usage;
use crate::catalogue::{Service, Start, project, service};
use crate::files::Files;
use crate::trial::{self, Session};

const TEN: &str = "postgresql redis node-red tomcat caddy apache gunicorn puma mojolicious prosody";
const BATCHES: u64 = 12;
const KERNEL_TOLERANCE_KIB: u64 = 64;
const HOST_TOLERANCE_KIB: u64 = 1024;

/// What still grows after batches in which the service's work is repeated so often.
fn leaks(service: &Service, files: &Files, repetitions: u64) -> anyhow::Result<Vec<String>> {
    let (site, scratch) = (Site::new(2, 0)?, tempfile::tempdir()?);
    // The guest keeps a connection in TIME-WAIT for each port that the client has used in the last minute.
    site.client().within(|| std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "40000 40031"))??;
    site.client().within(|| std::fs::write("/proc/sys/net/ipv4/tcp_max_tw_buckets", "0"))??;
    let disk = service.data.as_ref().map(|data| crate::data::disk(files, data, scratch.path())).transpose()?;
    let mut vm = trial::vm(service, Start::First, files, &site, disk.as_deref())?;
    vm.follows = ["--net", "tap=tap0"].map(str::to_owned).into();
    let (pair, host) = (vm.pair()?, site.host(0));
    let control = pair.primary.control()?;
    let console = Console::attach(std::slice::from_ref(&control), Some(&host));
    let (mut session, mut growth) = (Session::new(service, Start::First, site.client()), Growth::default());
    let runs = || trial::ensure_running(&console);
    let mut work = || {
        trial::wait_for_start(&pair.primary, &console)?;
        session.begin(files, runs)?;
        session.finish(runs)?;
        for batch in 0..BATCHES {
            (0..repetitions).try_for_each(|_| session.work(runs))?;
            let meminfo = Process::lockstep("exec", Some(&host), ["exec", &control, "cat", "/proc/meminfo"])?;
            let mut figures = usage::of_guest(&service.name, &meminfo.succeeds()?, KERNEL_TOLERANCE_KIB);
            for (host, name) in NAMES.iter().enumerate().take(2) {
                figures.extend(usage::of_processes_allowing(
                    name,
                    &site.host(host),
                    HOST_TOLERANCE_KIB,
                    usage::heap_ends_kib,
                ));
            }
            growth.note(batch, BATCHES, figures);
        }
        let state = status(&control, Some(&host)).map(|status| status.state.as_str());
        anyhow::ensure!(state == Some("protected"), "the guest has lost its standby");
        Ok(growth.leaks())
    };
    work().inspect_err(|_| println!("{}{}", session.end(), trial::section("guest", &console.seen().text())))
}

/// V8 maps each large string at a new address.
#[test]
fn nothing_grows_while_node_discards_large_strings() {
    let source = project("tests/pairs/servers/counter.js").display().to_string();
    let files = Files { directory: "/".into(), image: support::linux::image_with("node", &source).into() };
    let answer = r#"answer.end(`${Buffer.alloc(3e5, "x").toString().length} bytes`); gc({type: "minor"})"#;
    let node = Service {
        name: "node".into(),
        server: format!("node --expose-gc -e 'http.createServer((_, answer) => {{ {answer} }}).listen(3000)' &"),
        client: "python-lines urllib.request".into(),
        before: Vec::new(),
        after: Vec::new(),
        work: ["> urllib.request.urlopen('http://guest:3000').read()", "300000 bytes"].map(str::to_owned).into(),
        ..service("express")
    };
    assert_eq!(leaks(&node, &files, 20).unwrap(), [""; 0]);
}

/// `LOCKSTEP_SERVICES` names others, and `LOCKSTEP_REQUESTS` is the size of a batch.
#[test]
#[ignore = "downloads the services: scripts/campaign ageing"]
fn nothing_grows_under_ten_services() {
    let names = std::env::var("LOCKSTEP_SERVICES").ok().filter(|names| !names.trim().is_empty());
    let (files, mut failures) = (super::files(), Vec::new());
    for name in names.as_deref().unwrap_or(TEN).split_whitespace() {
        let found = leaks(&service(name), &files, count_from("LOCKSTEP_REQUESTS", 500));
        let found = found.unwrap_or_else(|error| vec![format!("{error:#}")]);
        println!("{name}: {}", if found.is_empty() { "levels off" } else { "FAILED" });
        failures.extend(found.into_iter().map(|failure| format!("{name}: {failure}")));
    }
    assert!(failures.is_empty(), "{failures:#?}");
}
