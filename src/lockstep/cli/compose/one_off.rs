//! `lockstep compose run` and `cp`.

use std::io::{IsTerminal, stderr, stdin, stdout};
use std::os::fd::AsFd;
use std::process::ExitCode;

use anyhow::ensure;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_compose::Project;
use lockstep_hypervisor::process::runtime;
use lockstep_project::one_off::{OneOff, Place, Run};
use lockstep_project::{FirstUp, Stack};
use lockstep_service::images::Images;
use nix::unistd::dup2_stdout;

use super::args::RunArgs;
use crate::cli::args::hosts::Hosts;
use crate::cli::args::pull;
use crate::cli::cp::CopyArgs;
use crate::cli::exec::in_guest::Container;

/// Lets `work` report its progress on standard error, because standard output is the command's.
pub(super) fn aside<T>(work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
    let output = stdout().as_fd().try_clone_to_owned()?;
    dup2_stdout(stderr())?;
    let result = work();
    dup2_stdout(output)?;
    result
}

fn target(Place { arbiter, vm, container, is_new }: Place) -> (Hosts, Container) {
    (Hosts::of(&vm, &arbiter), Container { name: container, is_new })
}

fn end(one_off: OneOff, result: anyhow::Result<ExitCode>) -> anyhow::Result<ExitCode> {
    match (aside(|| one_off.end()), result) {
        (Err(left), Ok(ExitCode::SUCCESS)) => Err(left),
        (ended, result) => {
            ended.unwrap_or_else(|left| note!("{left:#}"));
            result
        }
    }
}

pub(super) fn run(project: &Project, arbiter: Option<&ArbiterUri>, args: RunArgs) -> anyhow::Result<ExitCode> {
    let RunArgs {
        rm: _,
        no_deps,
        no_tty,
        entrypoint,
        service_ports,
        publish,
        name,
        detach,
        volume,
        use_aliases,
        build,
        pull,
        mut options,
        words,
    } = args;
    let (service, command) = (&words[0], words[1..].strip_prefix(&["--".to_owned()]).unwrap_or(&words[1..]).into());
    ensure!(
        !detach,
        "--detach is not supported, because the container ends with this command. Add a service with that `command`, \
         and run `lockstep compose up -d SERVICE`; or run `nohup lockstep compose run -T {service} COMMAND &`"
    );
    ensure!(
        volume.is_empty(),
        "--volume is not supported, because a VM shares no files with this host. Pass them as a stream: `lockstep \
         compose run -T {service} COMMAND <IN >OUT`. Or add the mount to the service's `volumes`, and get what it has \
         written with `lockstep compose cp`"
    );
    let run = Run {
        command,
        entrypoint,
        skips_dependencies: no_deps,
        publishes_ports: service_ports,
        ports: publish,
        uses_aliases: use_aliases,
    };
    let (mut one_off, mut images) = (OneOff::new(project, arbiter, service)?, Images::open(pull::pull)?);
    if let Some(name) = name {
        one_off.rename(name)?;
    }
    (images.builds, images.policy) = (build.then_some(true), pull.map(super::pull_policy));
    lockstep_project::files::provide_images(project, arbiter, &mut images)?;
    // It would create the volumes, and a later `up` would take them for the project's.
    FirstUp::find(project, arbiter, std::slice::from_ref(service), !no_deps)?.respect_docker(&images)?;
    let result = aside(|| one_off.run(&run, &mut images)).and_then(|(place, words)| {
        let hosts;
        (hosts, options.container) = target(place);
        let has_terminal = !no_tty && stdin().is_terminal() && stdout().is_terminal();
        options.interactive(has_terminal).run(&hosts, words.into_iter().map(Into::into))
    });
    end(one_off, result)
}

pub(super) fn copy(project: &Project, arbiter: Option<&ArbiterUri>, args: &CopyArgs) -> anyhow::Result<ExitCode> {
    let (service, written) = args.in_guest()?;
    let (one_off, mut images) = (OneOff::new(project, arbiter, &service)?, Images::open(pull::pull)?);
    let result = aside(|| one_off.copy(written, &mut images)).map(target);
    let status = end(one_off, result.and_then(|(hosts, container)| args.copy(&hosts, &container)))?;
    if let Some(destination) = written.filter(|_| status == ExitCode::SUCCESS) {
        runtime()?.block_on(async {
            Stack::open(project, arbiter).await?.note_copy(args.source.as_ref(), &service, destination).await
        })?;
    }
    Ok(status)
}
