//! `lockstep update`: changes a managed VM, and boots it again if the change needs that.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::builder::Resettable;
use lockstep_cluster::operations::orders::Managed;
use lockstep_cluster::operations::protect::Mode;
use lockstep_cluster::operations::update::update;
use lockstep_hypervisor::process::{GRACE, runtime};
use lockstep_hypervisor::units;

use super::protect::ProtectArgs;

/// Give a VM a new image or setting: says what changes, stops its program, and boots it again.
///
/// Example: `lockstep update db -e PGTZ=UTC postgres:17.2`. It takes the options of `lockstep protect`, and keeps what
/// they do not name. Volumes keep their data. The program gets its stop signal, and clients lose their connections.
///
/// Without options, it applies the changes that wait for the next boot. If no change needs a boot, the program runs on.
///
/// The image, the program and the hosts are checked before anything is stopped. If the new version still does not boot,
/// or ends within its first second, the old one boots again and the command fails. With --no-wait it does not.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("boot_anew", |option| option.hide(true).help(Resettable::Reset)))]
pub struct UpdateArgs {
    #[command(flatten)]
    change: ProtectArgs,
    /// Seconds until a program that does not end by itself is stopped; 0: at once
    #[arg(long, value_name = "SECONDS", value_parser = units::duration, default_value = &*GRACE.as_secs().to_string().leak())]
    grace: Duration,
    /// Go back to the image, program, memory, devices and log that the VM had before they last changed. Volumes keep
    /// their data, so the old version must be able to read what the new one has written
    #[arg(long)]
    rollback: bool,
}

/// Runs `lockstep update`.
pub fn run(args: UpdateArgs) -> anyhow::Result<ExitCode> {
    let UpdateArgs { change, grace, rollback } = args;
    ensure!(!change.boot_anew, "--boot-anew is an option of `lockstep protect`");
    let amending = change.amending()?;
    let request = amending.request(if rollback { Mode::Rollback } else { Mode::Update })?;
    runtime()?.block_on(async {
        update(Managed::open(&change.cluster.arbiter).await?, &request, grace, !change.no_wait).await
    })
}
