//! Measures Debian's PostgreSQL with `pgbench`: in a guest, protected and unprotected, and as processes of the host.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Context;
use lockstep_testbed::eventually;
use lockstep_testbed::pair::{Vm, ensure_protected, hear};
use lockstep_testbed::process::Process;
use lockstep_testbed::site::{GUEST, Site, Visit, guests_address};
use lockstep_testbed::statistics::median;
use nix::sys::signal::Signal;
use tempfile::TempDir;

use super::Bench;
use super::report::{Row, Target};
use super::window::{Comparison, Sample, Window};

pub const NAME: &str = "postgres";

const SERVE: &str = include_str!("serve_postgres.sh");
/// The server prints this when it accepts connections.
pub(crate) const READY: &str = "ready to accept connections";
const CLIENTS: &str = "8";
/// Each branch has 100,000 accounts.
const BRANCHES: &str = "5";

/// The directory of PostgreSQL's programs, which is not in `PATH` on Debian.
pub(crate) fn programs() -> anyhow::Result<PathBuf> {
    let versions = Path::new("/usr/lib/postgresql").read_dir().into_iter().flatten().flatten();
    let newest = versions.map(|version| version.path().join("bin")).filter(|bin| bin.join("pgbench").exists()).max();
    newest.context("there is no PostgreSQL, which is measured: install postgresql")
}

/// Writes the script that starts the server into the directory `scratch`. Returns the options of `lockstep primary` for
/// a guest that runs it.
pub fn guest(scratch: &Path) -> anyhow::Result<String> {
    let script = scratch.join("serve");
    std::fs::write(&script, SERVE)?;
    let programs = programs()?;
    let (initdb, script) = (programs.join("initdb"), script.display());
    Ok(format!("--add {} -- /bin/sh {script} {} /tmp/database", initdb.display(), programs.display()))
}

/// Runs `pgbench` against a server.
pub(crate) fn pgbench(server: &str, options: &[&str]) -> anyhow::Result<String> {
    let mut command = Command::new(programs()?.join("pgbench"));
    command.args(["-h", server, "-U", "postgres", "-n"]).args(options).arg("postgres");
    Process::start("pgbench", command, None)?.succeeds()
}

/// Creates the accounts, and reads them for a second so that they are in the server's memory.
pub fn prepare(server: &str) -> anyhow::Result<()> {
    pgbench(server, &["-i", "-q", "-s", BRANCHES])?;
    pgbench(server, &["-S", "-c", CLIENTS, "-T", "1"]).map(drop)
}

/// Runs transactions of a kind (`-S`: they only read) for some seconds. Returns their number and their rate per second.
pub(crate) fn transactions(server: &str, kind: &str, seconds: u64) -> anyhow::Result<(f64, f64)> {
    figures(&pgbench(server, &[kind, "-c", CLIENTS, "-T", &seconds.to_string()])?)
}

/// The number of transactions that `pgbench` reports, and their rate per second.
pub(crate) fn figures(said: &str) -> anyhow::Result<(f64, f64)> {
    let figure = |name: &str| {
        let rest = said.lines().find_map(|line| line.strip_prefix(name))?;
        rest.split([' ', '/']).next()?.parse::<f64>().ok()
    };
    let count = figure("number of transactions actually processed: ");
    count.zip(figure("tps = ")).with_context(|| format!("pgbench said no figures: {said}"))
}

/// The server as processes of host A, on one core.
struct Native {
    process: Process,
    address: String,
    _scratch: TempDir,
}

impl Native {
    fn start(site: &Site, script: &Path) -> anyhow::Result<Self> {
        // The server's own user must reach its database.
        let scratch = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", "0", "/bin/sh"]).arg(script).arg(programs()?).arg(scratch.path().join("database"));
        let process = Process::start("PostgreSQL", command, Some(&site.host(0)))?;
        let native = Native { process, address: guests_address(0), _scratch: scratch };
        eventually("PostgreSQL answers", || pgbench(&native.address, &["-i", "-I", "d"]).ok())?;
        prepare(&native.address)?;
        Ok(native)
    }
}

impl Drop for Native {
    fn drop(&mut self) {
        // It ends its own processes at this signal.
        self.process.signal(Signal::SIGQUIT);
        let _ = self.process.ends();
    }
}

/// Measures the transactions of a guest, and the cost for its host.
fn window(bench: &Bench, primary: &Process) -> anyhow::Result<Window> {
    let before = bench.block_on(Sample::at(primary))?;
    let (count, rate) = transactions(GUEST, "-S", bench.size(2, 5))?;
    let after = bench.block_on(Sample::at(primary))?;
    Ok(Window { rate, ..after.since(&before, count) })
}

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let site = Site::new(2, 0)?;
    let _visit = Visit::to(&site.client())?;
    let scratch = tempfile::tempdir()?;
    let guest = guest(scratch.path())?;
    let script = scratch.path().join("serve");
    let samples = bench.size(2, 4);
    let (mut native, mut compared) = (Vec::new(), Comparison::default());
    for sample in 1..=samples {
        bench.say(format!("{NAME}: native, {sample} of {samples}"));
        let server = Native::start(&site, &script)?;
        native.push(transactions(&server.address, "-S", bench.size(2, 5))?.1);
        drop(server);
        bench.say(format!("{NAME}: unprotected, {sample} of {samples}"));
        let server = Vm::on(&site, &guest)?.alone()?;
        bench.block_on(async { hear(&mut server.console().await?, READY).await })?;
        prepare(GUEST)?;
        compared.unprotected.push(window(bench, &server.primary)?);
        drop(server);
        bench.say(format!("{NAME}: protected, {sample} of {samples}"));
        let pair = Vm::on(&site, &guest)?.pair()?;
        bench.block_on(async {
            hear(&mut pair.console().await?, READY).await?;
            pair.primary.protected().await
        })?;
        prepare(GUEST)?;
        compared.protected.push(window(bench, &pair.primary)?);
        ensure_protected(&bench.block_on(pair.primary.status())?)?;
    }
    let (native, (rate, protected_rate)) = (median(&native), compared.of(|w| w.rate));
    Ok(vec![
        Row::new(NAME, format!("pgbench -S, {CLIENTS} clients: unprotected / native"), rate / native, "")
            .target(Target::AtLeast(0.5))
            .note(format!(
                "{rate:.0} transactions/s in a guest, {native:.0} on one core of the host; {samples} samples"
            )),
        Row::new(NAME, "  protected / unprotected, by CPU time", compared.by_cpu_time(), "")
            .target(Target::AtLeast(0.75))
            .note(compared.cost("transaction")),
        Row::new(NAME, "  the same by wall clock", compared.by_wall_clock(), "")
            .note(format!("{protected_rate:.0} transactions/s protected")),
    ])
}
