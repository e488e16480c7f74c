//! Carries out `--backend`, or finds the back end of a command that runs VMs.

use std::path::PathBuf;

use anyhow::{Context, ensure};
use lockstep_cluster::local_system::trials::{self, Trials};
use lockstep_cluster::scheduling::filter::BACKEND_LABEL;
use lockstep_machine::machine::backend::{Backend, VARIABLE};
use lockstep_machine::machine::vcpu;

use crate::trial::{self, TrialOutcome};

/// What a command does with guests.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::cli) enum Guests {
    /// It runs VMs, so its host must pass the trial of replay first.
    Hosts,
    /// The same for an agent with this directory.
    Manages(PathBuf),
    /// It replays or measures them, and heeds only a verdict that exists.
    Runs,
    /// It reports whether they can run.
    Checks,
    /// Agents run them, or it has none.
    Elsewhere,
}

/// Settles the back end of this process, and of those that it starts. Call it before the process starts a thread.
pub(in crate::cli) fn settle(wanted: Option<Backend>, guests: Guests) -> anyhow::Result<()> {
    if guests == Guests::Elsewhere {
        ensure!(
            wanted.is_none(),
            "--backend: this command runs no guest itself. An agent follows {VARIABLE}, and \
             `protect --require {BACKEND_LABEL}=NAME` chooses among hosts"
        );
        return Ok(());
    }
    let runs_guests = guests != Guests::Checks;
    if let Some(backend) = wanted {
        backend.choose();
        if runs_guests {
            vcpu::host_cpuid().with_context(|| format!("--backend {backend}"))?;
        }
    }
    let may_fall_back = wanted.is_none() && trials::is_kvm_by_default();
    let verdict = heed_trial(&guests, may_fall_back);
    let falls_back = matches!(&verdict, Some(TrialOutcome::Failed(failure)) if failure.falls_back);
    if falls_back {
        Backend::Process.choose();
    }
    let fallback = Backend::fallback();
    if let Some(text) = fallback.as_ref().filter(|_| runs_guests) {
        note!("{text}");
    }
    if wanted.is_some() || fallback.is_some() || falls_back {
        // SAFETY: there is no other thread.
        unsafe { std::env::set_var(VARIABLE, Backend::current().name()) };
    }
    if let (Guests::Manages(data), Some(TrialOutcome::Open(why))) = (guests, verdict) {
        note!("the trial of replay has no result yet, and is tried again: {why}");
        trial::keep_trying(Trials::of_agent(&data), Backend::current(), may_fall_back)
            .context("cannot start a thread")?;
    }
    Ok(())
}

/// The verdict on the back end that this process would use, if the command needs one.
fn heed_trial(guests: &Guests, may_fall_back: bool) -> Option<TrialOutcome> {
    // The demo's build has no Linux programs. A replica has its agent's verdict.
    let is_managed = std::env::var_os(lockstep_agent::process_table::MANAGED_VARIABLE).is_some();
    if !lockstep_guests::has_linux() || is_managed || trials::is_skipped() {
        return None;
    }
    let trials = match guests {
        Guests::Hosts => Trials::of_user(),
        Guests::Manages(data) => Trials::of_agent(data),
        Guests::Runs => {
            let failure = Trials::of_user().fallback().filter(|_| may_fall_back)?;
            note!("{failure}");
            return Some(TrialOutcome::Failed(failure));
        }
        Guests::Checks | Guests::Elsewhere => return None,
    };
    if may_fall_back {
        trials::allow_fallback();
        return Some(trial::prove(&trials, Backend::Kvm, true));
    }
    // Otherwise the command says what the host lacks.
    vcpu::host_cpuid().is_ok().then(|| trial::prove(&trials, Backend::current(), false))
}
