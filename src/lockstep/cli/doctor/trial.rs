//! Checks that run a guest: the program in `guest/stress`, with this program's own commands.

use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_abi::cpu::host;
use lockstep_machine::machine::processors;

use crate::guest;
use crate::testbed::pair::{Host, Vm, hear, words};
use crate::testbed::process::{Process, lockstep};

/// What to do about a trial that fails.
pub(super) const REMEDY: &str =
    "Protect nothing on this host yet. Please report this as a bug, with the output of `lockstep doctor --json`.";

/// Rounds of the program in a recording, and in each step of a failover.
const ROUNDS: u32 = 3;

/// Writes the program's image into `directory`. Returns the options that name it, and those that boot it.
fn program(directory: &Path, rounds: u32) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let image = directory.join("stress.img");
    guest::write_stress_image(&image)?;
    let clock = if processors::host_kind() & host::SOFTWARE == 0 { "rdtsc" } else { "" };
    let boots = words(&format!("--memory 272 -- /stress {rounds} {clock}"));
    Ok((
        vec!["--root".into(), image.to_str().context("the name of the temporary directory is no UTF-8")?.into()],
        boots,
    ))
}

/// Records the program, and replays it.
pub(super) fn replay() -> anyhow::Result<String> {
    let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
    let ((root, boots), log) = (program(directory.path(), ROUNDS)?, directory.path().join("log"));
    let mut record = lockstep(["record", "--digest-interval", "20", "--log"]);
    record.arg(&log).args(&root).args(boots);
    let said = Process::start("recording", record, None)?.succeeds()?;
    ensure!(said.contains(&format!("round {ROUNDS}.")), "the program has not finished: {said}");
    let mut replay = lockstep(["replay"]);
    replay.arg(&log).args(root);
    let result = Process::start("replay", replay, None)?.succeeds()?;
    let result = result.lines().next().unwrap_or_default();
    Ok(format!("forks, faults, signals, vector and generated code: {result}"))
}

/// Lets a backup join the running program and take over.
pub(super) fn failover() -> anyhow::Result<String> {
    // Only the kill may cause a failover, however busy the host is.
    let mut vm = Vm::new(["alpha", "beta"].map(Host::loopback), words("--timeout 60000 --heartbeat 200"))?;
    let (root, boots) = program(vm.directory.path(), 0)?;
    vm.options = [root, words("--digest-interval 20")].concat();
    vm.boots.extend(boots);
    lockstep_hypervisor::process::runtime()?.block_on(async {
        let alone = vm.alone()?;
        hear(&mut alone.console().await?, "round 1.").await?;
        let mut pair = alone.join()?;
        pair.unless_one_fails(pair.primary.protected()).await?;
        let mut console = pair.console().await?;
        let mut go_on = async |host: &Process| {
            // The console begins with earlier output. Each round so far has printed at least as much as the first.
            let bytes = host.status().await?.console.produced_bytes;
            hear(&mut console, &format!("round {}.", bytes / "round 1.\n".len() as u64 + u64::from(ROUNDS))).await
        };
        pair.unless_one_fails(go_on(&pair.primary)).await?;
        pair.primary.kill();
        // A backup that has diverged does not take over.
        pair.backup.taken_over().await?;
        go_on(&pair.backup).await?;
        Ok("a backup joined that program, agreed with it, and took over".into())
    })
}
