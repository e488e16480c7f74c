//! Checks, stops and resumes a project's containers in Docker. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{bail, ensure};
use lockstep_cluster::local_system::invocation::docker_compose;
use lockstep_compose::Project;
use lockstep_docker::client::{Container, Engine, Info, Mount, MountKind, RestartPolicy};
use lockstep_docker::links::{STAND_IN_LABEL, second_name};
use lockstep_hypervisor::net::user::membership::check_alias;
use lockstep_hypervisor::output::print;
use lockstep_plan::{Parked, in_rounds};
use lockstep_service::names::container_name;
use lockstep_service::settings::host_names;

use super::courier::Place;

/// The exit status after SIGKILL.
const KILLED: i64 = 137;
/// A container that is to join this network cannot start, because there is none. Docker's error has its name.
const BARRIER: &str = "this-service-has-moved-to-lockstep";
const MAX_SHOWN: usize = 8;
/// Files in such directories, or whose names end like this, are not missed. Guests judge theirs in the same way.
const TEMPORARY_DIRECTORIES: [&str; 9] =
    ["tmp", "temp", "run", "lock", "log", "logs", "cache", ".cache", "__pycache__"];
const TEMPORARY_ENDINGS: [&str; 7] = [".pid", ".lock", ".log", ".tmp", ".cache", ".pyc", "_history"];

/// By their services.
pub type Containers = BTreeMap<String, Container>;

/// The containers of the enabled services.
pub(crate) fn of_services(project: &Project, all: &[Container]) -> anyhow::Result<Containers> {
    let mut found = Containers::new();
    for container in all {
        let service = container.service_in(&project.name).filter(|name| project.services.contains_key(*name));
        if let Some(service) = service
            && let Some(other) = found.insert(service.into(), container.clone())
        {
            bail!("`{service}` has two containers in Docker: remove `{}` or `{}`", other.name, container.name);
        }
    }
    Ok(found)
}

/// Fails if one runs although lockstep has the project.
pub(crate) fn check_stopped(project: &Project, containers: &Containers) -> anyhow::Result<()> {
    let running = Vec::from_iter(containers.values().filter(|it| it.state.running).map(|it| it.name.as_str()));
    ensure!(
        running.is_empty(),
        "lockstep has the current data of `{}`, but Docker runs it too. First run: docker stop {}",
        project.name,
        running.join(" ")
    );
    Ok(())
}

/// Fails if the engine could not [`bar`] these containers.
pub(crate) fn check_engine(info: &Info, containers: &Containers) -> anyhow::Result<()> {
    ensure!(
        !info.is_podman() || containers.is_empty(),
        "the engine is Podman, which cannot keep a stopped container from starting again on old data. First remove the \
         containers, which keeps their volumes, but not their host names: {} down",
        docker_compose()
    );
    Ok(())
}

pub(crate) fn place_of(mount: &Mount) -> Option<Place> {
    match mount.kind {
        MountKind::Volume => Some(Place::Volume(mount.name.clone())),
        MountKind::Bind => Some(Place::Directory(mount.source.clone())),
        MountKind::Other => None,
    }
}

pub(crate) fn real(path: &Path) -> PathBuf {
    path.canonicalize().unwrap_or_else(|_| path.into())
}

/// Fails if a running container that is not among the `own` writes to one of these places. Warns of other uses.
pub(crate) fn check_other_users(all: &[Container], own: &Containers, places: &BTreeSet<&Place>) -> anyhow::Result<()> {
    let others = all.iter().filter(|it| it.state.running && own.values().all(|own| own.id != it.id));
    for (Container { name, .. }, mount) in others.flat_map(|it| it.mounts.iter().map(move |mount| (it, mount))) {
        for place in places {
            let (is_inside, is_above) = match (place_of(mount), place) {
                (Some(Place::Directory(theirs)), Place::Directory(ours)) => {
                    (real(&theirs).starts_with(real(ours)), real(ours).starts_with(real(&theirs)))
                }
                (theirs, _) => (theirs.as_ref() == Some(place), false),
            };
            ensure!(
                !is_inside || !mount.is_writable,
                "the container `{name}` writes to {place}, and does not move with the project. First run: docker stop \
                 {name}"
            );
            if is_inside || is_above {
                note!("warning: the container `{name}` also has {place}, which lockstep's services do not share");
            }
        }
    }
    Ok(())
}

/// The files in the output of `docker diff` that a program would miss.
fn unsaved<'a>(changes: &'a str, mounts: &[&str]) -> Vec<&'a Path> {
    let changed = changes.lines().filter_map(|line| line.strip_prefix("A ").or_else(|| line.strip_prefix("C ")));
    let changed = BTreeSet::from_iter(changed.map(Path::new));
    let all = changes.lines().filter_map(|line| line.get(2..)).chain(mounts.iter().copied());
    let directories = BTreeSet::from_iter(all.flat_map(|path| Path::new(path).ancestors().skip(1)));
    let is_missed = |path: &&Path| {
        !directories.contains(path)
            && !mounts.iter().any(|mount| path.starts_with(mount))
            && !path.iter().any(|name| TEMPORARY_DIRECTORIES.iter().any(|it| name == *it))
            && !TEMPORARY_ENDINGS.iter().any(|ending| path.to_string_lossy().ends_with(ending))
    };
    changed.into_iter().filter(is_missed).collect()
}

/// Names the files that a container has outside of its volumes.
pub(crate) fn warn_of_unsaved(engine: &Engine, container: &Container) -> anyhow::Result<()> {
    let (changes, name) = (engine.order(&["diff", &container.id])?, &container.name);
    // The engine mounts its init there.
    let mounts = container.mounts.iter().map(|it| it.destination.as_str());
    let paths = unsaved(&changes, &Vec::from_iter(mounts.chain(["/sbin/docker-init", "/usr/sbin/docker-init"])));
    let shown = paths.iter().take(MAX_SHOWN).map(|path| path.to_string_lossy().replace(char::is_control, "?"));
    if !paths.is_empty() {
        note!(
            "warning: `{name}` has files outside of its volumes, which stay in Docker: {}{} (docker diff {name})",
            Vec::from_iter(shown).join(", "),
            if paths.len() > MAX_SHOWN { ", and more" } else { "" }
        );
    }
    Ok(())
}

fn restarts(policy: &RestartPolicy) -> bool {
    !["", "no"].contains(&policy.name.as_str())
}

/// The containers, in the order of their starts. An `earlier` attempt may have stopped them already.
pub fn park_all(project: &Project, containers: &Containers, earlier: &[Parked]) -> anyhow::Result<Vec<Parked>> {
    let mut all = Vec::new();
    for (round, services) in in_rounds(project.start_order(&[], true)?).into_iter().enumerate() {
        for (service, Container { id, name, state, config, host_config, .. }) in
            services.iter().flat_map(|it| containers.get_key_value(&it.name))
        {
            let (earlier, policy) = (earlier.iter().find(|it| it.id == *id), &host_config.restart_policy);
            all.push(Parked {
                id: id.clone(),
                name: earlier.map_or(name, |it| &it.name).clone(),
                barred_name: format!("{id:.12}_{}", container_name(project, &project.services[service])),
                service: service.clone(),
                round,
                policy: earlier.filter(|_| !restarts(policy)).map_or(policy, |it| &it.policy).clone(),
                was_running: state.running || earlier.is_some_and(|it| it.was_running),
                started_at: state.started_at.clone(),
                host_name: Some(config.hostname.clone()).filter(|name| {
                    check_alias(name).is_ok() && !host_names::is_given(project, &project.services[service])
                }),
            });
        }
    }
    // The earlier attempt may have had other profiles.
    let others = Vec::from_iter(earlier.iter().filter(|it| all.iter().all(|known| known.id != it.id)).cloned());
    Ok([all, others].concat())
}

/// The option that gives a container its policy back, if it had one.
fn restoring_option(parked: &Parked) -> Option<String> {
    restarts(&parked.policy).then(|| match parked.policy.maximum_retry_count {
        0 => format!("--restart={}", parked.policy.name),
        most => format!("--restart={}:{most}", parked.policy.name),
    })
}

/// The commands that undo what is left of a container's move.
fn restoring_commands(parked: &Parked, is_barred: bool) -> Vec<String> {
    let Parked { name, barred_name, .. } = parked;
    let unbar =
        [format!("docker rename {barred_name} {name}"), format!("docker network disconnect -f {BARRIER} {name}")];
    let policy = restoring_option(parked).map(|option| format!("docker update {option} {name}"));
    unbar.into_iter().filter(|_| is_barred).chain(policy).collect()
}

/// Tells the user how to undo what a move has done to these containers.
pub(crate) fn print_restoring_commands(parked: &[Parked], is_barred: bool) {
    let commands = Vec::from_iter(parked.iter().flat_map(|it| restoring_commands(it, is_barred)));
    if !commands.is_empty() {
        note!("to let Docker's containers start as before, with the data that they have: {}", commands.join("; "));
    }
}

/// The parked containers that the engine still has, each with its present state.
fn present<'a>(engine: &Engine, parked: &'a [Parked]) -> anyhow::Result<Vec<(&'a Parked, Container)>> {
    let all = engine.containers()?;
    Ok(parked.iter().filter_map(|old| Some((old, all.iter().find(|it| it.id == old.id)?.clone()))).collect())
}

/// A closed terminal must not leave the project half stopped.
fn report(container: &str, what: &str) {
    let _ = print(&format!("container {container}: {what}\n"));
}

fn stop_in_order(engine: &Engine, parked: &[&Parked], grace: Option<Duration>) -> anyhow::Result<()> {
    let seconds = grace.map(|grace| grace.as_millis().div_ceil(1000).to_string());
    for round in parked.chunk_by(|one, next| one.round == next.round).rev() {
        let options = ["stop"].into_iter().chain(seconds.iter().flat_map(|seconds| ["-t", seconds]));
        engine.order(&Vec::from_iter(options.chain(round.iter().map(|it| it.id.as_str()))))?;
        round.iter().for_each(|it| report(&it.name, "stopped"));
    }
    Ok(())
}

/// Stops containers, each before its dependencies, and keeps them from starting again. Returns when each has last
/// started.
pub(crate) fn stop(engine: &Engine, parked: &[Parked], grace: Option<Duration>) -> anyhow::Result<Vec<String>> {
    let present_before = present(engine, parked)?;
    if !present_before.is_empty() {
        let ids = present_before.iter().map(|(it, _)| it.id.as_str());
        engine.order(&Vec::from_iter(["update", "--restart=no"].into_iter().chain(ids)))?;
    }
    let running = Vec::from_iter(present_before.iter().filter(|(_, now)| now.state.running).map(|it| it.0));
    stop_in_order(engine, &running, grace)?;
    let stopped = present(engine, parked)?;
    for (Parked { name, .. }, _) in
        stopped.iter().filter(|it| running.contains(&it.0) && it.1.state.exit_code == KILLED)
    {
        note!("warning: `{name}` did not end in time and was killed, so its data move as after a crash");
    }
    last_starts(&stopped)
}

fn last_starts(containers: &[(&Parked, Container)]) -> anyhow::Result<Vec<String>> {
    if let Some((Parked { name, .. }, _)) = containers.iter().find(|(_, now)| now.state.running) {
        bail!("something has started `{name}` again");
    }
    Ok(containers.iter().map(|(_, now)| now.state.started_at.clone()).collect())
}

/// Fails if one has run since [`stop`] has returned these `starts`, or another container has taken its place.
pub(crate) fn check_still(engine: &Engine, parked: &[Parked], starts: &[String]) -> anyhow::Result<()> {
    ensure!(
        last_starts(&present(engine, parked)?)? == starts,
        "something has started or removed a container meanwhile"
    );
    Ok(())
}

/// Keeps `docker compose up` from starting these stopped containers, and from replacing them. Their stand-ins get their
/// names.
pub(crate) fn bar(engine: &Engine, parked: &[Parked]) -> anyhow::Result<()> {
    for (old, now) in present(engine, parked)? {
        if !now.is_in(BARRIER)
            && let Err(error) = engine.order(&["network", "connect", BARRIER, &old.id])
        {
            note!("warning: `docker compose up` would start `{}` again, with older data: {error:#}", old.name);
        }
        if now.name != old.barred_name {
            engine.order(&["rename", &old.id, &old.barred_name])?;
        }
    }
    Ok(())
}

/// Lets containers have the names that the stand-ins of these services hold.
pub(crate) fn release_names(engine: &Engine, project: &str, services: &BTreeSet<String>) -> anyhow::Result<()> {
    for stand_in in engine.stand_ins_of(project)? {
        let is_meant = stand_in.compose_service().is_some_and(|service| services.contains(service));
        if is_meant && stand_in.name == stand_in.config.labels[STAND_IN_LABEL] {
            let renamed = engine.order(&["rename", &stand_in.id, &second_name(&stand_in.name)]);
            // Its agent may have removed it meanwhile.
            if renamed.is_err() && engine.stand_ins_of(project)?.iter().any(|it| it.id == stand_in.id) {
                return renamed.map(drop);
            }
        }
    }
    Ok(())
}

/// Undoes [`bar`]. Returns how many of them the engine has.
pub(crate) fn unbar(engine: &Engine, parked: &[Parked]) -> anyhow::Result<usize> {
    let present = present(engine, parked)?;
    for (old, now) in &present {
        if now.is_in(BARRIER) {
            engine.order(&["network", "disconnect", "--force", BARRIER, &old.id])?;
        }
        if now.name == old.barred_name && now.name != old.name {
            engine.order(&["rename", &old.id, &old.name])?;
        }
    }
    Ok(present.len())
}

/// Like `unbar`, and gives the containers their restart policies back.
pub(crate) fn release(engine: &Engine, parked: &[Parked]) -> anyhow::Result<()> {
    unbar(engine, parked)?;
    for (old, _) in present(engine, parked)?.iter().filter(|(_, now)| !restarts(&now.host_config.restart_policy)) {
        restoring_option(old).iter().try_for_each(|option| engine.order(&["update", option, &old.id]).map(drop))?;
    }
    Ok(())
}

/// Undoes [`stop`], however far that has come.
pub(crate) fn resume(engine: &Engine, parked: &[Parked], grace: Option<Duration>) -> anyhow::Result<()> {
    let ran = Vec::from_iter(present(engine, parked)?.into_iter().filter(|(old, _)| old.was_running));
    // The engine carries out a stop even if its client is gone. It would end the container after the start below.
    let may_be_stopping =
        |(old, now): &&(&Parked, Container)| now.state.running && now.state.started_at == old.started_at;
    stop_in_order(engine, &Vec::from_iter(ran.iter().filter(may_be_stopping).map(|it| it.0)), grace)?;
    release(engine, parked)?;
    for (Parked { id, name, .. }, _) in ran {
        engine.order(&["start", id])?;
        report(name, "started");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_files_that_a_program_would_miss_are_named() {
        let changes = "C /etc\nA /etc/app.key\nC /etc/app.conf\nC /bin\nD /bin/gone\nA /data\nC /srv\nA /srv/a\n\
                       A /srv/a/mount\nC /tmp\nA /tmp/x\nC /var\nA /var/app.pid\n";
        assert_eq!(unsaved(changes, &["/data", "/srv/a/mount"]), ["/etc/app.conf", "/etc/app.key"].map(Path::new));
    }
}
