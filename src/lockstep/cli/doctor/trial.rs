//! Checks that run a guest: the program in `guest/stress`, with this program's own commands.

use lockstep_cluster::local_system::trials::Trials;
use lockstep_machine::machine::Backend;
use lockstep_testbed::TIMEOUT;
use lockstep_testbed::pair::{Host, Vm, hear, words};
use lockstep_testbed::process::Process;

use super::Finding;
use crate::trial::{self, ROUNDS, TrialOutcome, program};

/// What to do about a trial that fails.
const REMEDY: &str =
    "Protect nothing on this host yet. Please report this as a bug, with the output of `lockstep doctor --json`.";

/// Runs the trial of replay, whatever its earlier verdict.
pub(super) fn replay() -> Finding {
    let (trials, backend) = (Trials::of_user(), Backend::current());
    match (trial::run(&trials, backend, TIMEOUT), trials.failure(backend)) {
        (TrialOutcome::Passed(result), None) => {
            Finding::ok("replay", format!("forks, faults, signals, vector and generated code: {result}"))
        }
        (TrialOutcome::Passed(_), Some(earlier)) => {
            let remedy = format!("To use `{backend}` all the same, delete that file.");
            let detail = format!("it has passed now, but failed before: see {}", earlier.file.unwrap_or_default());
            Finding::warning("replay", detail, &remedy)
        }
        (TrialOutcome::Failed(failure), _) => {
            let remedy = failure.file.map(|file| format!("Please report this as a bug, with the file {file}."));
            Finding::failed("replay", failure.reason, remedy.as_deref().unwrap_or(REMEDY))
        }
        (TrialOutcome::Open(reason), _) => {
            Finding::failed("replay", reason, &format!("If the host is busy, try again. {REMEDY}"))
        }
    }
}

/// Tries a failover.
pub(super) fn failover() -> Finding {
    match take_over() {
        Ok(detail) => Finding::ok("failover", detail),
        Err(error) => Finding::failed("failover", format!("{error:#}"), REMEDY),
    }
}

/// Lets a standby join the running program and take over.
fn take_over() -> anyhow::Result<String> {
    // Only the kill may cause a failover, however busy the host is.
    let mut vm = Vm::new(["alpha", "beta"].map(Host::loopback), words("--timeout 60000 --heartbeat 200"))?;
    let (root, boots) = program(vm.directory.path(), Backend::current(), 0)?;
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
        // A standby that has diverged does not take over.
        pair.backup.taken_over().await?;
        go_on(&pair.backup).await?;
        Ok("a standby joined that program, agreed with it, and took over".into())
    })
}
