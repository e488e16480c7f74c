//! The containers that a guest's kernel replaces while it runs: those with an [instance](Program::instance).
//!
//! The record of a VM with one service has one program. Its kernel gets that as a pod of one, the *sole* container.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::Context;
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_image::tree::Tree;

use super::card::Card;
use super::launch::Launch;
use super::mounts::{Mount, NamedVolume, Share, WrittenMount};
use super::program::{Container, Program, Variable};
use super::{Guest, VmSpec};

/// For each container, what tells its settings and files from all others that it has had.
pub type Versions = BTreeMap<String, String>;

fn is_named(written: &WrittenMount) -> bool {
    matches!(written.mount(), Mount::Named(_))
}

impl Program {
    /// Whether the kernel replaces its containers.
    pub fn is_supervised(&self) -> bool {
        self.instance.is_some() || self.containers.iter().any(|container| container.program.instance.is_some())
    }

    /// A container's entry in [`Versions`].
    pub(super) fn version(&self) -> Option<String> {
        Some(format!("{}-{}", self.instance.as_ref()?, self.files_digest.as_deref().unwrap_or_default()))
    }

    /// The pod whose sole container is this service.
    pub(super) fn as_pod(&self, arguments: &[String]) -> anyhow::Result<Program> {
        let name = &self.service.as_ref().context("only a service of Compose has --instance")?.name;
        let mut own = self.clone();
        let share = |NamedVolume { name, directory, read_only, .. }| Share {
            volume: name,
            part: String::new(),
            directory,
            read_only,
        };
        let qualified = |variable: Variable| Variable { name: format!("{name}/{}", variable.name), ..variable };
        Ok(Program {
            env: own.env.drain(..).map(qualified).collect(),
            volumes: own.volumes.extract_if(.., |written| is_named(written)).collect(),
            strace: own.strace.take(),
            sees_clients: std::mem::take(&mut own.sees_clients),
            started: vec![name.clone()],
            containers: vec![Container {
                name: name.clone(),
                arguments: arguments.into(),
                restart: own.sole_restart.take(),
                shares: self.mounts()?.named.into_iter().map(share).collect(),
                program: own,
                ..Container::default()
            }],
            ..Program::default()
        })
    }

    /// The program of each of its services, by their names.
    pub fn services_mut(&mut self) -> Vec<(String, &mut Program)> {
        if self.containers.is_empty() {
            return Vec::from_iter(self.own_service().map(|service| service.name.clone()).map(|name| (name, self)));
        }
        self.containers.iter_mut().map(|container| (container.name.clone(), &mut container.program)).collect()
    }
}

impl Guest {
    /// Its program as a pod.
    fn pod(&self) -> anyhow::Result<Program> {
        let program = self.program();
        if program.containers.is_empty() { program.as_pod(&self.arguments) } else { Ok(program.clone()) }
    }
}

/// All that makes a container the one that it is, as far as the record says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Without its instance, the host's files, what it waits for, and the policy of a sole one.
    container: Container,
    variables: Vec<Variable>,
    /// The places of the host's files.
    mounted: Vec<String>,
    origin: Option<String>,
}

impl VmSpec {
    fn pod(&self) -> Option<Program> {
        self.guest.as_ref()?.pod().ok()
    }

    /// A service as a container of this VM.
    pub fn container(&self, service: &str) -> Option<Container> {
        self.pod()?.containers.into_iter().find(|container| container.name == service)
    }

    /// The identity of a service's container. Another one gets another instance.
    pub fn identity(&self, service: &str) -> Option<Identity> {
        let (mut container, mut variables) = (self.container(service)?, self.pod()?.env);
        variables.retain(|variable| variable.name.split_once('/').is_some_and(|(own, _)| own == service));
        container.restart.take_if(|_| self.program().containers.is_empty());
        let program = &mut container.program;
        let mounted = program.volumes.drain(..).map(|written| written.mount().place().to_owned()).collect();
        (program.instance, program.files_digest, program.service, container.after) = Default::default();
        Some(Identity { container, variables, mounted, origin: self.origin().cloned() })
    }

    /// The versions of its supervised containers.
    pub fn versions(&self) -> Versions {
        let containers = self.pod().into_iter().flat_map(|pod| pod.containers);
        containers.filter_map(|container| Some((container.name, container.program.version()?))).collect()
    }

    /// The words that define a service's container for the kernel of `vm`. `image` has the files of the whole VM.
    pub fn definition(&self, vm: &str, service: &str, image: &Tree) -> anyhow::Result<String> {
        let mut launch = Launch::of(self)?;
        launch.name_after(vm);
        let (program, is_sole) = (&launch.options.program, self.program().containers.is_empty());
        let pod = if is_sole { program.as_pod(&launch.arguments)? } else { program.clone() };
        let container = pod.containers.iter().find(|container| container.name == service);
        pod.words_of(container.with_context(|| format!("`{vm}` has no service `{service}`"))?, image, is_sole)
    }

    /// Why a guest with this specification must boot to get the `wanted` one. `None`: replacing containers will do.
    pub fn boot_reason(&self, wanted: &VmSpec) -> Option<&'static str> {
        let (Some((old, own)), Some((new, theirs))) =
            (self.guest.as_ref().zip(self.pod()), wanted.guest.as_ref().zip(wanted.pod()))
        else {
            return Some("it is no service of Compose");
        };
        let link = |card: &Card| match card.membership() {
            Some(Membership { address, networks }) => Ok((*address, Vec::from_iter(networks.keys().cloned()))),
            None => Err(card.clone()),
        };
        let sysctls = |pod: &Program| Vec::from_iter(pod.containers.iter().flat_map(|it| it.program.sysctls.clone()));
        let has_socket = |pod: &Program| pod.containers.iter().any(|it| !it.program.docker_sockets.is_empty());
        let sole = |guest: &Guest| guest.program().containers.is_empty().then(|| guest.program().service.clone());
        let reasons = [
            (!own.is_supervised(), "its kernel is of an earlier release, or has booted beside one"),
            (!theirs.is_supervised(), "its new settings are those of an earlier release"),
            (sole(old) != sole(new), "it becomes a shared VM, or ceases to be one"),
            (self.memory_mib != wanted.memory_mib, "its memory changes"),
            (self.disk != wanted.disk || own.volumes != theirs.volumes, "its volumes change"),
            (self.net.as_ref().map(link) != wanted.net.as_ref().map(link), "its networks change"),
            (old.options.vm != new.options.vm, "its address, the ports that are open there, or its way out change"),
            (sysctls(&own) != sysctls(&theirs), "its `sysctls` change"),
            (!has_socket(&own) && has_socket(&theirs), "it gets `docker.sock`"),
            (self.shares_changed_file(wanted), "a mounted file changes that several of its services write"),
            (old.cpu != new.cpu, "its processor changes"),
            (
                (self.heartbeat_ms, self.timeout_ms, self.method, &self.log, &old.options.pair)
                    != (wanted.heartbeat_ms, wanted.timeout_ms, wanted.method, &wanted.log, &new.options.pair),
                "its protection changes",
            ),
            ((own.strace, own.sees_clients) != (theirs.strace, theirs.sees_clients), "its kernel's settings change"),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// A new version of a kept file is another file, so a container that runs on would write to the old one.
    fn shares_changed_file(&self, wanted: &VmSpec) -> bool {
        let containers = &wanted.program().containers;
        let has_new_files = |new: &&Container| {
            self.container(&new.name).is_none_or(|old| old.program.files_digest != new.program.files_digest)
        };
        containers.iter().filter(has_new_files).any(|new| {
            let mut others = containers.iter().filter(|it| it.name != new.name).flat_map(|it| &it.program.kept_files);
            others.any(|theirs| new.program.kept_files.iter().any(|own| own.volume == theirs.volume))
        })
    }

    /// The `wanted` pod with this one's memory and volumes, if those are enough for it.
    pub fn accommodating(&self, wanted: &VmSpec) -> Option<VmSpec> {
        let (own, theirs) = (self.program(), wanted.program());
        let fits = !theirs.containers.is_empty()
            && wanted.memory_mib <= self.memory_mib
            && theirs.volumes.iter().all(|volume| own.volumes.contains(volume));
        let mut fitted = VmSpec { memory_mib: self.memory_mib, disk: self.disk.clone(), ..wanted.clone() };
        Arc::make_mut(&mut fitted.guest.as_mut()?.options).program.volumes.clone_from(&own.volumes);
        fits.then_some(fitted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::Options;

    const SOLE: &str = "--compose-service=p/a --instance=1 --volume v:/v --volume /one:/etc/f:ro --env A=1";
    const POD: &str = "--compose-service=p/a --volume v:/v --volume w:/w --env a/A=1 --env b/B=1 --pod=a:instance=1 \
                       --pod=b:instance=2 --pod=b:after=started:a";

    fn spec(words: &str) -> VmSpec {
        let options = Options::parse(&Vec::from_iter(words.split_whitespace().map(String::from))).unwrap().into();
        VmSpec { guest: Some(Guest { options, ..Guest::default() }), memory_mib: 600, ..VmSpec::default() }
    }

    #[test]
    fn only_its_own_settings_make_a_container_another_one() {
        for (words, old, new, changed) in [
            (SOLE, "/one", "/two", ""),
            (SOLE, "/etc/f", "/etc/g", "a"),
            (SOLE, "A=1", "A=2", "a"),
            (SOLE, "A=1", "A=1 --sole-restart=always", ""),
            (POD, "b/B=1", "b/B=2", "b"),
            (POD, "started:a", "healthy:a", ""),
        ] {
            let (before, after) = (spec(words), spec(&words.replace(old, new)));
            let differs = |name: &&str| before.identity(name) != after.identity(name);
            assert_eq!(String::from_iter(["a", "b"].into_iter().filter(differs)), changed, "{new}");
            assert_eq!(before.boot_reason(&after), None, "{new}");
        }
    }

    #[test]
    fn what_belongs_to_the_machine_needs_a_boot() {
        let running = spec(SOLE);
        for (wanted, reason) in [
            (VmSpec { memory_mib: 400, ..running.clone() }, "memory"),
            (spec(&SOLE.replace("v:/v", "w:/v")), "volumes"),
            (spec(&format!("{SOLE} --sysctl=net.core.somaxconn=9")), "sysctls"),
            (spec(POD), "shared VM"),
        ] {
            assert!(running.boot_reason(&wanted).unwrap().contains(reason), "{reason}");
        }
        assert!(spec(&SOLE.replace("--instance=1", "")).boot_reason(&running).unwrap().contains("earlier release"));
    }

    #[test]
    fn a_pod_keeps_the_room_of_a_service_that_leaves() {
        let smaller = VmSpec { memory_mib: 300, ..spec("--compose-service=p/a --volume v:/v --pod=a:instance=1") };
        assert_eq!(spec(POD).boot_reason(&spec(POD).accommodating(&smaller).unwrap()), None);
        assert_eq!(smaller.accommodating(&spec(POD)), None);
    }
}
