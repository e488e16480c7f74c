//! Joins the settings of several services into those of their pod, and makes its root image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::Context;
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::{Condition, Project, Restart, Service};
use lockstep_hypervisor::net::user::membership::{Membership, Networks};
use lockstep_hypervisor::settings::Table;
use lockstep_image::container::Config;
use lockstep_image::tree::{Kind, Node, ROOT, Tree};
use lockstep_operations::orders::Managed;
use lockstep_operations::roots::{first_difference, root_here};
use lockstep_spec::VmSpec;
use lockstep_spec::card::Card;
use lockstep_spec::launch::Launch;
use lockstep_spec::mounts::{NamedVolume, Share, WrittenMount};
use lockstep_spec::options::Options;
use lockstep_spec::program::{Container, Program, Variable};
use lockstep_spec::root_files::{add_host_files, private_image};
use lockstep_spec::vm::VmSettings;

use super::{Settings, VOLUMES, kept_files, network_owner};
use crate::names::{group_of, own_name};

/// The volumes of a service in a pod: those for its image, and then its own.
pub(super) fn shares(project: &Project, service: &Service, of_image: &[NamedVolume]) -> anyhow::Result<Vec<Share>> {
    let of_image = of_image.iter().map(|volume| format!("{}:{}:rw", volume.name, volume.directory));
    let own = service.volumes.iter().map(|used| {
        let (name, part) = (&project.volumes[&used.volume].name, used.subpath.as_deref().unwrap_or_default());
        format!("{name}/{part}:{}:{}", used.target, if used.read_only { "ro" } else { "rw" })
    });
    of_image.chain(own).map(|text| text.parse().map_err(anyhow::Error::msg)).collect()
}

/// The service as a container, without what it gets from others.
fn container(project: &Project, member: &Settings, members: &[&Settings]) -> anyhow::Result<Container> {
    let (service, mut launch) = (member.service, member.launch.clone());
    // Some servers keep their data under the host name, so it is the same as in a VM of their own.
    launch.name_after(&own_name(project, network_owner(project, service)));
    let awaited = service.depends_on.iter().filter(|(other, _)| members.iter().any(|it| it.service.name == **other));
    let after = awaited.map(|(other, dependency)| match dependency.condition {
        Condition::Started => format!("started:{other}"),
        Condition::Healthy => format!("healthy:{other}"),
        Condition::CompletedSuccessfully => format!("completed:{other}"),
    });
    Ok(Container {
        name: service.name.clone(),
        image: Some(member.image.0.name.clone()),
        arguments: launch.arguments,
        restart: match service.restart {
            Restart::No => None,
            Restart::Always | Restart::UnlessStopped => Some("always".into()),
            Restart::OnFailure(most) => Some(most.unwrap_or(u32::MAX).to_string()),
        },
        after: after.collect(),
        shares: member.shares.clone().unwrap_or_default(),
        memory_limit_mib: service.memory_bytes.map(|bytes| bytes.div_ceil(1 << 20)),
        oom_score_adj: service.oom_score_adj,
        program: contained(launch.options.program),
    })
}

/// A program without the settings that only a whole pod has.
pub(super) fn contained(program: Program) -> Program {
    Program { service: None, sees_clients: false, ..program }
}

/// Adds a container to a pod, which takes its variables.
pub(super) fn add_container(pod: &mut Program, container: &mut Container) {
    let own = |variable: Variable| Variable { name: format!("{}/{}", container.name, variable.name), ..variable };
    pod.env.extend(std::mem::take(&mut container.program.env).into_iter().map(own));
    pod.containers.push(container.clone());
}

/// Gives a container the mounts of another, where its own service has none. They replace those for its image.
fn inherit(container: &mut Container, member: &Settings, other: &Container, read_only: bool) {
    let is_for_image = |share: &Share| member.image_volumes.iter().any(|volume| volume.name == share.volume);
    let is_covered =
        |share: &Share| other.shares.iter().any(|theirs| Path::new(&share.directory).starts_with(&theirs.directory));
    container.shares.retain(|share| !(is_for_image(share) && is_covered(share)));
    let Container { shares, program, .. } = container;
    let places =
        shares.iter().map(|share| share.directory.clone()).chain(program.tmpfs.iter().map(ToString::to_string));
    let taken = BTreeSet::from_iter(places.chain(program.volumes.iter().map(|files| files.mount().place().into())));
    let is_new = |path: &&String| !taken.contains(*path) && !member.service.docker_sockets.contains(path);
    program.docker_sockets.extend(other.program.docker_sockets.iter().filter(is_new).cloned());
    for share in other.shares.iter().filter(|share| !taken.contains(&share.directory)) {
        shares.push(Share { read_only: read_only || share.read_only, ..share.clone() });
    }
    for files in other.program.volumes.iter().filter(|files| !taken.contains(files.mount().place())) {
        let place = files.mount().place();
        program.volumes.push(files.clone());
        program.host_files_in_root = true;
        let kept = other.program.kept_files.iter().filter(|it| it.directory == place);
        program.kept_files.extend(kept.map(|it| Share { read_only: read_only || it.read_only, ..it.clone() }));
        program.file_access.extend(other.program.file_access.iter().filter(|it| it.target == place).cloned());
        program
            .writable_files
            .extend(other.program.writable_files.iter().filter(|it| !read_only && *it == place).cloned());
    }
}

/// The networks of all members, with all their names.
fn networks(project: &Project, members: &[&Settings]) -> Networks {
    let mut all = Networks::new();
    for member in members {
        for (network, aliases) in member.launch.card.iter().filter_map(Card::membership).flat_map(|it| &it.networks) {
            let aliases = aliases.iter().cloned().chain([own_name(project, member.service)]);
            all.entry(network.clone()).or_default().extend(aliases);
        }
    }
    for Settings { service, .. } in members.iter().filter(|member| member.service.network_of.is_some()) {
        all.values_mut().for_each(|aliases| aliases.extend([service.name.clone(), own_name(project, service)]));
    }
    all
}

/// The settings of the VM and pair that these members share, with the pod's `program`.
fn shared_options(program: Program, members: &[&Settings], notices: &mut Vec<String>) -> Options {
    let mut pod = Options { program, ..Options::default() };
    for member in members {
        pod.vm.merge(member.launch.options.vm.clone());
        pod.pair.merge(member.launch.options.pair.clone());
    }
    share_gateway(&mut pod.vm, members, notices);
    pod
}

/// A VM has one address, one way out, and one list of name servers.
fn share_gateway(pod: &mut VmSettings, members: &[&Settings], notices: &mut Vec<String>) {
    let connected = || members.iter().filter(|member| member.launch.card.is_some());
    let open = connected().find(|member| !member.launch.options.vm.is_internal);
    let resolver = members.iter().find(|member| !member.service.dns.is_empty());
    pod.address = members.iter().find_map(|member| member.service.address.clone());
    pod.is_internal = open.is_none() && connected().next().is_some();
    pod.name_servers = resolver.map(|member| member.service.dns.clone()).unwrap_or_default();
    for Settings { service: Service { name, dns, .. }, launch, .. } in connected() {
        if let Some(other) = open.filter(|_| launch.options.vm.is_internal) {
            note!("warning: `{name}` has a way out despite `internal`: that of `{}`, in its VM", other.service.name);
        }
        if let Some(other) = resolver.filter(|other| other.service.dns != *dns) {
            notices.push(format!("warning: `{name}` gets the `dns` of `{}`, whose VM it shares", other.service.name));
        }
    }
}

/// Warns of two images that listen on one port. Services that replace the command may run anything.
fn port_notices(members: &[&Settings], images: &BTreeMap<&PathBuf, Tree>) -> anyhow::Result<Vec<String>> {
    let (mut listeners, mut notices) = (BTreeMap::new(), Vec::new());
    for Settings { service, image, .. } in
        members.iter().filter(|it| it.service.command.is_none() && it.service.entrypoint.is_none())
    {
        for port in Config::of(&images[&image.1])?.exposed_ports.unwrap_or_default().into_keys() {
            if let Some(other) = listeners.insert(port.clone(), &service.name) {
                notices.push(format!(
                    "warning: the images of `{other}` and `{}` both expose port {port}, and only one can have it",
                    service.name
                ));
            }
        }
    }
    Ok(notices)
}

/// As in Docker, a new volume starts with the first directory that it covers and that is not empty.
fn add_seed(image: &mut Tree, place: &Path, volume: &str, containers: &[(Container, Tree)]) {
    let mut covered = Vec::new();
    for (container, files) in containers {
        let shares = container.shares.iter().filter(|share| share.volume == volume && share.part.is_empty());
        for id in shares.filter_map(|share| files.resolve(Path::new(&share.directory))) {
            if let Kind::Directory(entries) = &files.node(id).kind {
                // An empty one still gives its owner.
                covered.push(((entries.is_empty(), files.node(id).user == 0), files, id));
            }
        }
    }
    match covered.into_iter().min_by_key(|(rank, ..)| *rank) {
        Some((_, files, id)) => image.graft(place, files, id),
        None => drop(image.insert(place, Node::directory())),
    }
}

impl<'a> Settings<'a> {
    /// Whether the service is a container, and so only a part of its VM's settings.
    pub fn is_container(&self) -> bool {
        self.shares.is_some()
    }

    /// The ports on which the service probably listens, each as `PORT/PROTOCOL`.
    pub fn exposed_ports(&self) -> BTreeSet<String> {
        let Service { expose, ports, command, entrypoint, .. } = self.service;
        let of_image = || Config::of(&lockstep_machine::image::open(&self.image.1).ok()?.1).ok()?.exposed_ports;
        let of_image = (command.is_none() && entrypoint.is_none()).then(of_image).flatten().unwrap_or_default();
        let published = ports.iter().map(|port| format!("{}/{}", port.target, if port.is_udp { "udp" } else { "tcp" }));
        let all = expose.iter().cloned().chain(of_image.into_keys()).chain(published);
        all.map(|port| if port.contains('/') { port } else { port + "/tcp" }).collect()
    }

    /// The settings of the pod of these containers, which are in the order of their starts. Its ports are not chosen
    /// yet.
    pub fn of_pod(project: &Project, members: &[&Settings<'a>]) -> anyhow::Result<Self> {
        let (mut images, mut containers) = (BTreeMap::new(), Vec::<(Container, Tree)>::new());
        for member @ Settings { service, image: (_, path), .. } in members {
            // Files of one opened image are stored once.
            if !images.contains_key(path) {
                images.insert(path, lockstep_machine::image::open(path)?.1);
            }
            let with_files = || {
                let (mut own, mut files) = (container(project, member, members)?, images[path].clone());
                for from in &service.volumes_from {
                    let other = containers.iter().find(|(other, _)| other.name == from.service);
                    inherit(&mut own, member, &other.context("`volumes_from` is not in its VM")?.0, from.read_only);
                }
                let covered = [own.volume_directories(), own.program.covered(0)?].concat();
                add_host_files(&mut files, &own.program.mounts()?, &covered).map(|()| (own, files))
            };
            containers.push(with_files().with_context(|| format!("service `{}`", service.name))?);
        }
        let mut notices = port_notices(members, &images)?;

        let first = group_of(project, &members[0].service.name).map(|group| &group.services[0]);
        let first = members.iter().position(|member| Some(&member.service.name) == first).unwrap_or(0);
        let (mut pod, mut image) = (members[first].clone(), Tree::default());
        let service = pod.launch.options.program.service.take();
        let mut program = Program { is_container: true, sees_clients: true, service, ..Program::default() };
        for name in BTreeSet::from_iter(containers.iter().flat_map(|(it, _)| &it.shares).map(|share| &share.volume)) {
            let declared = || project.volumes.values().filter(|volume| volume.name == *name);
            let (place, size) = (format!("{VOLUMES}/{name}"), declared().filter_map(|volume| volume.size_bytes).max());
            add_seed(&mut image, Path::new(&place), name, &containers);
            program.volumes.push(WrittenMount::named(name, &place, false, size).map_err(anyhow::Error::msg)?);
        }
        // Commands that name only the VM mean the first.
        containers[..=first].rotate_right(1);
        for (container, _) in &mut containers {
            add_container(&mut program, container);
        }
        kept_files::add_volumes(&mut program)?;
        for (container, files) in &containers {
            program.settings_of(container, files).with_context(|| format!("service `{}`", container.name))?;
            image.graft(&Path::new("/").join(&container.name), files, ROOT);
        }

        let networks = networks(project, members);
        pod.launch = Launch {
            options: shared_options(program, members, &mut notices),
            arguments: Vec::new(),
            memory_mib: members.iter().map(|member| member.launch.memory_mib).sum(),
            card: (!networks.is_empty()).then(|| Card::member(Membership::new(&pod.vm, networks))),
            ..pod.launch
        };
        // The kernel restarts the containers. The agents boot the VM again if it has crashed or was lost.
        let restarts = members.iter().any(|member| member.restart != Restart::No);
        pod.restart = if restarts { Restart::OnFailure(None) } else { Restart::No };
        (pod.shares, pod.assembled) = (None, Some(private_image(&image)?));
        pod.notices = notices;
        Ok(pod)
    }

    /// Leaves the keys that earlier releases have ignored out of a pod, if its VM would boot only to get them.
    pub fn defer_memory_keys(&mut self, managed: &Managed, is_recreated: bool) -> anyhow::Result<()> {
        let effect = "a service beyond its `mem_limit` can still get another one killed";
        self.defer(managed, is_recreated, effect, |it| it.memory_limit_mib.take().is_some())?;
        let effect = "`oom_score_adj` does not count yet";
        self.defer(managed, is_recreated, effect, |it| it.oom_score_adj.take().is_some())
    }

    /// `unset` removes the key from a container, and returns whether it was set.
    fn defer(
        &mut self,
        managed: &Managed,
        is_recreated: bool,
        effect: &str,
        unset: fn(&mut Container) -> bool,
    ) -> anyhow::Result<()> {
        let has_key = |all: &[Container]| all.iter().any(|container| unset(&mut container.clone()));
        let (view, Launch { options: Options { program, .. }, memory_mib, .. }) = (managed.view()?, &mut self.launch);
        let old = view.vms.get(&self.vm).and_then(|vm| Some(vm.spec.as_ref()?.is.at_next_boot()));
        let has_same_size = old.as_ref().is_some_and(|old| old.memory_mib == *memory_mib);
        let old = old.unwrap_or_default().program().containers.clone();
        if !has_key(&program.containers) || has_key(&old) {
            return Ok(());
        }
        let runs_without = has_same_size && old.len() == program.containers.len();
        if !runs_without || is_recreated {
            return Ok(());
        }
        let services = String::from_iter(program.containers.iter().map(|it| format!(" {}", it.name)));
        note!("in `{}`, {effect} ({COMPOSE} up -d --force-recreate{services})", self.vm);
        program.containers.iter_mut().for_each(|container| _ = unset(container));
        Ok(())
    }

    /// Whether this pod gives a member the image that it has in the VM `old`. Names do not tell, because tags move.
    pub async fn keeps_image(&self, managed: &Managed, member: &Settings<'_>, old: &VmSpec) -> anyhow::Result<bool> {
        let guest = old.guest.as_ref().context("it has no guest")?;
        let image = guest.image.as_ref().context("it has no image")?;
        if guest.program().containers.is_empty() {
            return Ok(image.origin == member.image.0.pinned().map(|name| name.to_string()));
        }
        // A pod's record has no digests of its containers' images.
        let files_in = |file: &Path| {
            let (whole, mut own) = (lockstep_machine::image::open(file)?.1, Tree::default());
            if let Some(root) = whole.find(&Path::new("/").join(&member.service.name)) {
                own.graft(Path::new("/"), &whole, root);
            }
            anyhow::Ok(own)
        };
        let old = files_in(&root_here(&*managed.view()?, guest, image.id).await?)?;
        Ok(first_difference(&old, &files_in(self.assembled.as_ref().context("it is no pod")?)?)?.is_none())
    }

    /// Gives a pod the ports that its containers have chosen.
    pub fn take_ports(&mut self, all: &[Settings]) {
        let members = all.iter().filter(|member| member.vm == self.vm);
        self.launch.ports = members.flat_map(|member| member.launch.ports.clone()).collect();
    }
}
