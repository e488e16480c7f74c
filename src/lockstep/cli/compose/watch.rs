//! `lockstep compose watch`.

use std::pin::Pin;

use anyhow::{bail, ensure};
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_compose::Project;
use lockstep_hypervisor::process::{runtime, signalled};
use lockstep_plan::{Mode, Up};
use lockstep_project::{Stack, files};
use lockstep_service::images::Images;
use lockstep_service::watched;

use super::args::Named;
use crate::cli::args::pull;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct WatchArgs {
    /// Do not run `up -d` first
    #[arg(long)]
    no_up: bool,
    /// Do not print the files that arrive, or the progress of pulls
    #[arg(long)]
    quiet: bool,
    #[arg(long, hide = true, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    prune: Option<bool>,
    #[command(flatten)]
    pub named: Named,
}

fn up(
    project: &Project,
    arbiter: Option<&ArbiterUri>,
    options: &Up,
    (builds, quiet): (bool, bool),
) -> anyhow::Result<()> {
    let mut images = Images::open(if quiet { pull::pull_quietly } else { pull::pull })?;
    images.builds = builds.then_some(true);
    files::provide_images(project, arbiter, &mut images)?;
    lockstep_project::up((project, arbiter), &runtime()?, options, images, Mode::Apply).map(drop)
}

pub(super) fn run(project: &Project, arbiter: Option<&ArbiterUri>, args: WatchArgs) -> anyhow::Result<()> {
    let WatchArgs { no_up, quiet, prune, named: Named { services: named } } = args;
    ensure!(prune.is_none(), "--prune is not supported: `lockstep prune` deletes the images that nothing needs");
    let mut builds = false;
    for service in project.whole().start_order(&named, false)? {
        match project.services.get(&service.name) {
            Some(service) => drop(watched::mirrors(project, service)?),
            None if named.contains(&service.name) => {
                bail!("Docker runs `{}`: use `docker compose watch`", service.name)
            }
            None if service.develop.triggers.is_empty() => continue,
            None => note!("warning: `{}` is left out, because Docker runs it (docker compose watch)", service.name),
        }
        // As in Docker, an image that is being developed has the files as they are at the start.
        builds |= service.build.is_some() && !service.develop.triggers.is_empty();
    }
    if !no_up {
        up(project, arbiter, &Up { services: named.clone(), ..Up::default() }, (builds, quiet))?;
    }
    runtime()?.block_on(async {
        let stack = Stack::open(project, arbiter).await?;
        let rebuild = |service: &str| -> Pin<Box<dyn Future<Output = anyhow::Result<()>>>> {
            let options = Up { services: vec![service.into()], skips_dependencies: true, ..Up::default() };
            let (project, arbiter) = (project.clone(), arbiter.cloned());
            Box::pin(on_a_thread(move || up(&project, arbiter.as_ref(), &options, (true, quiet))))
        };
        tokio::select! {
            biased;
            _ = signalled() => Ok(()),
            result = stack.watch(&named, quiet, &rebuild) => result,
        }
    })
}
