//! `lockstep update`: changes a managed VM, and boots it again if the change needs that.

use std::process::ExitCode;
use std::sync::LazyLock;
use std::time::Duration;

use anyhow::ensure;
use clap::builder::Resettable;
use lockstep_admin::lookup::{Access, Scope};
use lockstep_backup::rollback::{Rollback, mention_data};
use lockstep_backup::safeguard::Safeguard;
use lockstep_backup::snapshots::Owner;
use lockstep_hypervisor::process::{GRACE, runtime};
use lockstep_hypervisor::units;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::Mode;
use lockstep_operations::update::update;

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
///
/// Before a new image boots, the VM's volumes get a snapshot, for --with-data.
#[derive(Clone, Debug, clap::Args)]
#[command(mut_arg("boot_anew", |option| option.hide(true).help(Resettable::Reset)))]
#[command(mut_arg("arbiter", |option| option.required(false)))]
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
    /// With --rollback: go back to the settings and the data from before the last update. The newer data are kept
    /// under other names. For a service, use `lockstep compose rollback`
    #[arg(long, requires = "rollback", conflicts_with_all = settings())]
    with_data: bool,
    /// With --with-data: go to this snapshot instead
    #[arg(long, value_name = "NAME", requires = "with_data", conflicts_with_all = settings())]
    snapshot: Option<String>,
    /// With --with-data: leave this volume as it is; may be given several times
    #[arg(long, value_name = "NAME", requires = "with_data", conflicts_with_all = settings())]
    skip_volume: Vec<String>,
    /// Take no snapshot before a new image boots. LOCKSTEP_NO_SNAPSHOT=1 does the same
    #[arg(long, conflicts_with_all = ["rollback", "with_data", "snapshot", "skip_volume"])]
    no_snapshot: bool,
    /// The VMs of `run` and Compose on this machine, even if it is in a cluster
    #[arg(long)]
    local: bool,
}

/// The options that change a setting. A snapshot has all of those.
fn settings() -> Vec<clap::Id> {
    static IDS: LazyLock<Vec<clap::Id>> = LazyLock::new(|| {
        let command = <ProtectArgs as clap::Args>::augment_args(clap::Command::new("protect"));
        let ids = command.get_arguments().map(|option| option.get_id().clone());
        ids.filter(|id| !["vm", "arbiter", "no_wait"].contains(&id.as_str())).collect()
    });
    IDS.clone()
}

/// Runs `lockstep update`.
pub fn run(args: UpdateArgs) -> anyhow::Result<ExitCode> {
    let UpdateArgs { mut change, grace, rollback, with_data, snapshot, skip_volume, no_snapshot, local } = args;
    ensure!(!change.boot_anew, "--boot-anew is an option of `lockstep protect`");
    let scope = Scope { cluster: change.arbiter.take().filter(|_| !local) };
    change.arbiter = Some(runtime()?.block_on(scope.arbiter_of(&change.vm, Access::Manage))?);
    let amending = change.amending()?;
    let request = amending.request(if rollback { Mode::Rollback } else { Mode::Update })?;
    let updated = async {
        let (managed, vm) = (Managed::open(change.arbiter()?).await?, &change.vm);
        if with_data {
            let mut rollback = Rollback::of_vm(managed, vm, snapshot.as_deref()).await?;
            skip_volume.iter().try_for_each(|volume| rollback.skip(volume))?;
            rollback.check().await?;
            rollback.announce()?;
            return rollback.run(Some(grace), !change.no_wait).await.map(|()| ExitCode::SUCCESS);
        }
        let safeguard = if rollback {
            mention_data(&managed, vm).map(|()| None)?
        } else {
            let owner = Owner::of(vm, managed.vm(&*managed.view()?, vm)?);
            Safeguard::begin(&managed, owner, !no_snapshot).await.map(|it| it.starting([String::from(vm)]))
        };
        let status = update(managed, &request.guarded_by(safeguard.as_ref()), grace, !change.no_wait).await?;
        anyhow::Ok(Safeguard::conclude(safeguard.as_ref(), status).await)
    };
    change.with_schedule(|| runtime()?.block_on(updated))
}
