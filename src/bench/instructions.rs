//! Measures programs that depend on current instruction sets, in a guest and on one core of the host.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};
use lockstep_testbed::eventually;
use lockstep_testbed::pair::Vm;
use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::{GUEST, Site, Visit, guests_address};
use lockstep_testbed::statistics::median;

use super::Bench;
use super::report::{Row, Target};

pub const NAME: &str = "instructions";

/// A program that measures itself.
struct Load {
    what: &'static str,
    command: &'static [&'static str],
    /// Options of `lockstep run` for it.
    options: &'static [&'static str],
    package: &'static str,
    /// Finds the speed in its output.
    speed: fn(&str) -> Option<f64>,
    unit: &'static str,
}

/// Prints the GFLOP/s of a product. The first one is not timed.
const PRODUCT: &str = "\
import numpy, time
a = numpy.ones((1024, 1024)); a @ a; began = time.perf_counter()
for _ in range(20): a @ a
print(20 * 2 * 1024**3 / (time.perf_counter() - began) / 1e9)";

const LOADS: [Load; 4] = [
    Load {
        what: "openssl speed, AES-128-GCM",
        command: &["openssl", "speed", "-mr", "-elapsed", "-seconds", "2", "-bytes", "16384", "-evp", "aes-128-gcm"],
        options: &[],
        package: "openssl",
        speed: openssl_speed,
        unit: "MB/s",
    },
    Load {
        what: "openssl speed, SHA-256",
        command: &["openssl", "speed", "-mr", "-elapsed", "-seconds", "2", "-bytes", "16384", "-evp", "sha256"],
        options: &[],
        package: "openssl",
        speed: openssl_speed,
        unit: "MB/s",
    },
    Load {
        what: "zstd, compression at level 3",
        command: &["zstd", "-q", "-b3", "-i2"],
        options: &[],
        package: "zstd",
        speed: |said| said.split(" MB/s").next()?.split_whitespace().last()?.parse().ok(),
        unit: "MB/s",
    },
    Load {
        what: "matrix product in numpy",
        command: &["/usr/bin/python3", "-c", PRODUCT],
        // This program brings its package along.
        options: &["--add", "/usr/bin/f2py3"],
        package: "python3-numpy",
        speed: |said| said.trim().parse().ok(),
        unit: "GFLOP/s",
    },
];

fn openssl_speed(said: &str) -> Option<f64> {
    let bytes_per_s: f64 =
        said.lines().find(|line| line.starts_with("+F:"))?.rsplit(':').next()?.trim().parse().ok()?;
    Some(bytes_per_s / 1e6)
}

/// A command that runs on the first processor.
fn on_one_core(words: &[&str]) -> Command {
    let mut command = Command::new("taskset");
    command.args(["--cpu-list", "0"]).args(words);
    command
}

fn ratio(what: &str, unit: &str, (guest, native): (Vec<f64>, Vec<f64>)) -> Row {
    let (guest, native) = (median(&guest), median(&native));
    Row::new(NAME, format!("{what}: guest / native"), guest / native, "")
        .note(format!("{guest:.0} and {native:.0} {unit}"))
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let (samples, mut rows) = (bench.size(1, 3), bench.rows());
    for Load { what, command, options, package, speed, unit } in LOADS {
        bench.say(format!("{NAME}: {what}"));
        let measure = |command| {
            let said = Process::start(what, command, None)?.succeeds()?;
            speed(&said).with_context(|| format!("{what} tells no speed: {said}"))
        };
        let sample = |_| {
            let native = measure(on_one_core(command)).with_context(|| format!("it needs the package {package}"))?;
            Ok((measure(lockstep([&["run"], options, &["--"], command].concat()))?, native))
        };
        rows.push(
            ratio(what, unit, (0..samples).map(sample).collect::<anyhow::Result<_>>()?).target(Target::AtLeast(0.8)),
        );
    }
    bench.say(format!("{NAME}: HTTPS"));
    rows.push(ratio("HTTPS requests to nginx, 16 KiB each", "requests/s", https(samples)?));
    Ok(rows.into())
}

/// Writes nginx's configuration, keys and one page into `directory`.
fn prepare_nginx(directory: &Path) -> anyhow::Result<String> {
    let place = directory.display();
    let mut keys = Command::new("openssl");
    keys.args("req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=bench".split(' '));
    keys.args(["-keyout", "key", "-out", "certificate"]).current_dir(directory);
    Process::start("openssl", keys, None)?.succeeds()?;
    std::fs::write(directory.join("page"), [b'x'; 16 << 10])?;
    let temporary =
        ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|kind| format!("{kind}_temp_path {place};"));
    let configuration = format!(
        "daemon off; master_process off; pid {place}/pid; events {{}}
         http {{ access_log off; keepalive_requests 1000000; {} server {{
           listen 8443 ssl; ssl_certificate certificate; ssl_certificate_key key; root {place}; }} }}",
        temporary.join(" ")
    );
    std::fs::write(directory.join("nginx.conf"), configuration)?;
    Ok(format!("nginx -e stderr -c {place}/nginx.conf"))
}

/// The requests per second of nginx in a guest, and on the host.
fn https(samples: usize) -> anyhow::Result<(Vec<f64>, Vec<f64>)> {
    let directory = tempfile::tempdir()?;
    let nginx = prepare_nginx(directory.path())?;
    let site = Site::new(2, 0)?;
    let _client = Visit::to(&site.client())?;
    let _native = Process::start("nginx", on_one_core(&nginx.split(' ').collect::<Vec<_>>()), Some(&site.host(1)))?;
    let _guest = Vm::on(&site, &format!("--add {} -- {nginx}", directory.path().display()))?.alone()?;
    let requests = |address: String| {
        eventually("nginx (the package nginx-light) listens", || std::net::TcpStream::connect((&*address, 8443)).ok())?;
        let mut wrk = Command::new("wrk");
        wrk.args(["-t1", "-c16", "-d3", &format!("https://{address}:8443/page")]);
        let said = Process::start("wrk", wrk, None).context("it needs the package wrk")?.succeeds()?;
        ensure!(!said.contains("Non-2xx") && !said.contains("Socket errors"), "requests have failed: {said}");
        let rate = said.lines().find_map(|line| line.strip_prefix("Requests/sec:")?.trim().parse::<f64>().ok());
        rate.with_context(|| format!("wrk tells no rate: {said}"))
    };
    (0..samples).map(|_| Ok((requests(GUEST.to_string())?, requests(guests_address(1))?))).collect()
}
