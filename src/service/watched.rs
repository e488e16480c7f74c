//! The files of the host that `watch` follows for a service, apart from writable folders.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_compose::{FileMount, FileSource, Project, Service, Trigger, WatchAction};
use lockstep_tree::edits::{Destination, Mirror, Patterns, Reaction, Rule, Source};

use crate::names::shown;

/// The guest's kernel creates these, even in a mount.
const ENGINE_FILES: [&str; 4] = ["/etc/hostname", "/etc/hosts", "/etc/mtab", "/etc/resolv.conf"];

/// A service, and those from which it has mounts.
fn lenders<'a>(project: &'a Project, service: &'a Service) -> Vec<&'a Service> {
    let mut all = vec![service];
    for index in 0.. {
        let Some(borrower) = all.get(index).copied() else { break };
        for other in borrower.volumes_from.iter().filter_map(|from| project.services.get(&from.service)) {
            all.extend(all.iter().all(|known| known.name != other.name).then_some(other));
        }
    }
    all
}

/// The paths below `top` that are among `others`, relative to it.
fn below<'a>(top: &Path, others: impl IntoIterator<Item = &'a Path>) -> impl Iterator<Item = PathBuf> {
    others
        .into_iter()
        .filter(move |other| *other != top)
        .filter_map(move |other| Some(other.strip_prefix(top).ok()?.into()))
}

fn of_mount(project: &Project, file: &FileMount, targets: &[&Path]) -> Option<Mirror> {
    let FileSource::Path(path) = &file.source else { return None };
    let rule = match (&file.volume, file.is_writable) {
        (Some(_), _) => Rule::Kept,
        (None, false) => Rule::Mount,
        // Such as `/etc/hosts`. Nothing tells what the service has written there.
        (None, true) => return None,
    };
    let mut source = Source::new(path, shown(project, path));
    let covered = targets.iter().copied().chain(ENGINE_FILES.map(Path::new));
    source.left_out.extend(below(Path::new(&file.target), covered));
    let access = [file.uid, file.gid, file.mode];
    Some(Mirror::new(source, Some(Destination { rule, path: file.target.clone(), access, is_whole: true }), None))
}

/// The patterns of the `.dockerignore` of a service's build, for the files below `top`.
fn ignored_by_build(service: &Service, top: &Path) -> anyhow::Result<Patterns> {
    let Some(build) = &service.build else { return Ok(Patterns::default()) };
    let own = format!("{}.dockerignore", build.dockerfile.as_deref().unwrap_or("Dockerfile"));
    for path in [own.as_str(), ".dockerignore"].map(|name| build.context.join(name)) {
        let text = match std::fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
        };
        let text = String::from_utf8_lossy(&text);
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| !line.starts_with('#'));
        return Ok(Patterns::new(&build.context, lines, top));
    }
    Ok(Patterns::default())
}

/// `mounted`: the paths of the host that the service has as mounts.
fn of_trigger(project: &Project, service: &Service, trigger: &Trigger, mounted: &[&Path]) -> anyhow::Result<Mirror> {
    let Trigger { path, action, target, ignore, include, initial_sync } = trigger;
    let patterns = |all: &[String]| Patterns::new(path, all.iter().map(String::as_str), path);
    let mut source = Source::new(path, shown(project, path));
    source.ignored.extend([Patterns::anywhere(".git"), patterns(ignore), ignored_by_build(service, path)?]);
    source.included = (!include.is_empty()).then(|| patterns(include));
    let is_mounted = mounted.iter().any(|mount| path.starts_with(mount));
    let destination = target.clone().filter(|_| !is_mounted).map(|target| Destination {
        rule: Rule::Sync,
        path: target,
        access: [None; 3],
        is_whole: *initial_sync,
    });
    if let Some(Destination { path: target, .. }) = &destination {
        source.left_out.extend(below(path, mounted.iter().copied()));
        // What is written to a mount goes by the mount's rules.
        let volumes = service.volumes.iter().filter(|it| project.volumes[&it.volume].host_directory.is_some());
        let targets = volumes.map(|it| &it.target).chain(service.files.iter().map(|it| &it.target));
        let targets = Vec::from_iter(targets.map(Path::new));
        if let Some(mount) = targets.iter().find(|mount| Path::new(target).starts_with(mount)) {
            bail!("its `develop.watch` would write into the mount at {}: edit that instead", mount.display());
        }
        source.left_out.extend(below(Path::new(target), targets));
    }
    let reaction = match action {
        WatchAction::Sync => None,
        WatchAction::SyncAndRestart | WatchAction::Restart => Some(Reaction::Restart),
        WatchAction::Rebuild => Some(Reaction::Rebuild),
    };
    Ok(Mirror::new(source, destination, reaction))
}

/// Its read-only mounts, its writable files, and the paths of its `develop.watch`. Fails if one of those is not valid.
pub fn mirrors(project: &Project, service: &Service) -> anyhow::Result<Vec<Mirror>> {
    ensure!(service.develop.refusals.is_empty(), "{}", service.develop.refusals.join("\n"));
    let (mut files, mut targets, mut mounted) = (Vec::new(), Vec::<&Path>::new(), Vec::<&Path>::new());
    for lender in lenders(project, service) {
        let is_own = lender.name == service.name;
        let is_shown = |file: &&FileMount| is_own || (file.bound.is_some() && !targets.contains(&file.target.as_ref()));
        files.extend(lender.files.iter().filter(is_shown));
        let own = lender.files.iter().map(|it| &it.target).chain(lender.volumes.iter().map(|it| &it.target));
        targets.extend(own.chain(&lender.tmpfs).chain(&lender.docker_sockets).map(Path::new));
        mounted.extend(lender.files.iter().filter_map(|file| file.bound.as_deref()));
        mounted.extend(lender.volumes.iter().filter_map(|it| project.volumes[&it.volume].host_directory.as_deref()));
    }
    let mounts = files.into_iter().filter_map(|file| of_mount(project, file, &targets)).map(Ok);
    let triggers = service.develop.triggers.iter().map(|trigger| of_trigger(project, service, trigger, &mounted));
    mounts.chain(triggers).collect::<anyhow::Result<_>>().with_context(|| format!("service `{}`", service.name))
}
