//! Carries out `--backend`, or finds the back end of a command that runs VMs.

use anyhow::{Context, ensure};
use lockstep_cluster::scheduling::filter::BACKEND_LABEL;
use lockstep_machine::machine::backend::{Backend, VARIABLE};
use lockstep_machine::machine::vcpu;

/// What a command does with guests.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::cli) enum Guests {
    /// It runs them, or processes that it starts do.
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
    if let Some(backend) = wanted {
        backend.choose();
        if guests == Guests::Runs {
            vcpu::host_cpuid().with_context(|| format!("--backend {backend}"))?;
        }
    }
    let fallback = Backend::fallback();
    if let Some(text) = fallback.as_ref().filter(|_| guests == Guests::Runs) {
        note!("{text}");
    }
    if wanted.is_some() || fallback.is_some() {
        // SAFETY: there is no other thread.
        unsafe { std::env::set_var(VARIABLE, Backend::current().name()) };
    }
    Ok(())
}
