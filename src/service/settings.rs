//! Turns a service into the launch and the specification of its VM.

pub mod check;
pub mod host_names;
mod kept_files;
mod pod;
mod stored;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use lockstep_cluster::records::listings::{Listing, proxy_variables, withheld_variables};
use lockstep_compose::{
    Condition, FileMount, FileSource, Healthcheck, Port, Project, Restart, Service, Stored, Test, VolumeMount,
};
use lockstep_hypervisor::files;
use lockstep_hypervisor::net::user::membership::{Membership, Networks, check_alias, check_network};
use lockstep_hypervisor::net::user::publish::{Ports, Protocol};
use lockstep_image::container::Config;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_operations::protect::{Change, Mode, NamedRoot, Request, Services};
use lockstep_operations::volumes;
use lockstep_spec::address::{OpenPorts, is_only_at};
use lockstep_spec::boot::{DEFAULT_MIB, LEAST_MIB, Root, Unkept};
use lockstep_spec::card::Card;
use lockstep_spec::disk::Disk;
use lockstep_spec::health_check::{HealthCheck, Nanoseconds};
use lockstep_spec::launch::{BootedBy, GuestKind, Launch, Processor, Protection};
use lockstep_spec::mounts::{Directory, FileAccess, NamedVolume, Share, WrittenMount};
use lockstep_spec::options::Options;
use lockstep_spec::program::{Program, ServiceId, Variable};
use lockstep_spec::protection::{LogChoice, MachineLog};
use lockstep_spec::{Image, RestartPolicy, VmSpec, launch};
use xxhash_rust::xxh3::xxh3_64;

pub use self::stored::files_in_memory::keep_files_from_next_boot;
use super::image_volumes;
use super::images::Images;
use crate::names::{container_name, group_of, vm_name};

/// Where the pod's root image has what each volume starts with, and so where its kernel mounts it.
const VOLUMES: &str = "/.lockstep/volumes";

/// The ports for those that a service publishes without a number. They are below those of outgoing connections.
const FREE_PORTS: Range<u16> = 30_000..32_768;

/// What a service asks for, checked as far as that is possible without the cluster.
#[derive(Clone)]
pub struct Settings<'a> {
    /// What the files say.
    pub service: &'a Service,
    /// The name of the service's VM.
    pub vm: String,
    image: (Pulled, PathBuf),
    config: Config,
    /// Without its disk, which follows from its volumes, and its protection, which depends on the VM's record.
    launch: Launch,
    /// The first volumes of the program: those that only its image asks for.
    pub image_volumes: Vec<NamedVolume>,
    log: Option<LogChoice>,
    avoid: BTreeSet<String>,
    /// Whether the service or its image has one.
    pub has_health_check: bool,
    /// Whether there is only one host.
    is_alone: bool,
    /// The volumes of a container in a pod, which its program then lacks. `None`: it is a whole VM.
    shares: Option<Vec<Share>>,
    /// The root image, if these are the settings of a pod.
    assembled: Option<PathBuf>,
    /// The VM's present root image, if it stays because it differs only by the directories of `from`.
    kept_image: Option<Image>,
    /// The program with its kept files, while its VM is to run on without those.
    withheld: Option<Program>,
    restart: Restart,
    /// The id of a VM for one command. Such a VM never replaces another one of its name.
    one_off_id: Option<u32>,
    /// With this, the VM's kernel supervises its containers from its next boot on.
    pub services: Option<Services>,
    /// Where they differ from what the files ask for.
    pub notices: Vec<String>,
}

/// The directory for the contents of a project's secrets and configs that are no files yet.
pub fn files_of(project: &Project) -> anyhow::Result<PathBuf> {
    Ok(volumes::data_directory("compose")?.join("files").join(&project.name))
}

/// A file of this host with the contents of `file`. It is rewritten only when they change, and so is the VM's image.
pub fn source_of(project: &Project, service: &Service, file: &FileMount) -> anyhow::Result<PathBuf> {
    let text = match &file.source {
        FileSource::Path(path) => return Ok(path.clone()),
        FileSource::Text(text) => text,
    };
    let directory = files_of(project)?;
    let path = directory.join(format!("{}-{:016x}", service.name, xxh3_64(file.target.as_bytes())));
    if !fs::read(&path).is_ok_and(|stored| stored == text.as_bytes()) {
        files::create_private_directory(&directory)?;
        let mut new = tempfile::NamedTempFile::new_in(&directory)?;
        new.write_all(text.as_bytes())?;
        new.as_file().set_permissions(Permissions::from_mode(0o444))?;
        new.persist(&path)?;
    }
    // The guest sees another owner, but the image has this one, and a new image would boot the service.
    if let Some(Stored { owner: (user, group), .. }) = project.inputs.source.stored {
        let _ = std::os::unix::fs::chown(&path, Some(user), Some(group));
    }
    Ok(path)
}

fn host_files(source: &Path, target: &str) -> anyhow::Result<WrittenMount> {
    WrittenMount::host(source, target).map_err(anyhow::Error::msg)
}

/// Whether a service is a container in a pod. Only there can a volume be mounted twice, or in part.
fn is_in_pod(project: &Project, service: &Service) -> bool {
    let mut names = BTreeSet::new();
    let is_plain =
        |used: &VolumeMount| used.subpath.is_none() && names.insert(project.volumes[&used.volume].name.clone());
    group_of(project, &service.name).is_some() || !service.volumes.iter().all(is_plain)
}

fn add_volumes(project: &Project, service: &Service, own: &[NamedVolume], program: &mut Program) -> anyhow::Result<()> {
    // The image's are mounted first, because the service's may be inside them.
    for NamedVolume { name, directory, .. } in own {
        program.volumes.push(WrittenMount::named(name, directory, false, None).map_err(anyhow::Error::msg)?);
    }
    for used in &service.volumes {
        let volume = &project.volumes[&used.volume];
        let named = WrittenMount::named(&volume.name, &used.target, used.read_only, volume.size_bytes);
        program.volumes.push(named.map_err(anyhow::Error::msg)?);
    }
    Ok(())
}

fn add_mounts(project: &Project, service: &Service, program: &mut Program) -> anyhow::Result<()> {
    for file in &service.files {
        program.volumes.push(host_files(&source_of(project, service, file)?, &file.target)?);
        program.writable_files.extend(file.is_writable.then(|| file.target.clone()));
        program.kept_files.extend(kept_files::share_of(file));
        let root = matches!(file.source, FileSource::Text(_)).then_some(0);
        let numbers = [file.uid.or(root), file.gid.or(root), file.mode];
        if numbers != [None; 3] {
            program.file_access.push(FileAccess { numbers, target: file.target.clone() });
        }
    }
    program.tmpfs = tmpfs(service)?;
    Ok(())
}

fn tmpfs(service: &Service) -> anyhow::Result<Vec<Directory>> {
    let tmpfs = service.tmpfs.iter().map(|directory| directory.parse().map_err(anyhow::Error::msg));
    Ok(tmpfs.collect::<anyhow::Result<BTreeSet<_>>>()?.into_iter().collect())
}

fn cpu(service: &Service) -> anyhow::Result<Option<Cpu>> {
    service.protection.cpu.as_ref().map(|cpu| cpu.parse()).transpose().map_err(|why| anyhow!("cpu: {why}"))
}

fn log(service: &Service) -> anyhow::Result<Option<LogChoice>> {
    let log = service.protection.log_quorum.as_ref().map(|log| log.parse()).transpose();
    log.map_err(|why| anyhow!("the log's quorum: {why}"))
}

/// The name that Docker Compose gives the service's container, unless the file names that. Proxies are told this name.
fn numbered_name(project: &Project, service: &Service) -> Option<String> {
    let name = format!("{}-{}-1", project.name, service.name);
    (service.container_name.is_none() && check_alias(&name).is_ok()).then_some(name)
}

fn health_check(given: &Healthcheck) -> HealthCheck {
    let time = |time: Option<Duration>| Some(Nanoseconds(time?.as_nanos().try_into().unwrap_or(u64::MAX)));
    let (command, words) = match given.test.clone() {
        Some(Test::Shell(command)) => (Some(command), Vec::new()),
        Some(Test::Exec(words)) => (None, words),
        None => (None, Vec::new()),
    };
    HealthCheck {
        command,
        words,
        interval: time(given.interval),
        timeout: time(given.timeout),
        start_period: time(given.start_period),
        start_interval: time(given.start_interval),
        retries: given.retries,
        is_disabled: given.is_disabled,
    }
}

/// The values of [`Program::entrypoint`] and [`Launch::arguments`].
fn command(service: &Service, config: &Config) -> (Option<String>, Vec<String>) {
    let words = match (service.entrypoint.as_deref(), service.command.as_deref()) {
        (None, None) => return (None, Vec::new()),
        (None, Some(command @ [_, ..])) => return (None, command.into()),
        (None, Some([])) => config.entry_point().into(),
        (Some([]), None) => config.program().split_off(config.entry_point().len()),
        (Some(entrypoint), command) => [entrypoint, command.unwrap_or_default()].concat(),
    };
    (Some(String::new()), words)
}

/// A service's variables, with those of its image.
fn variables(service: &Service, config: &Config) -> BTreeMap<String, String> {
    let of_image = config.env.iter().flatten().filter_map(|text| text.split_once('='));
    of_image.map(|(name, value)| (name.into(), value.into())).chain(service.environment.clone()).collect()
}

/// The service whose network stack this one has, and so its host name, `/etc/hosts` and `/etc/resolv.conf`.
fn network_owner<'a>(project: &'a Project, service: &'a Service) -> &'a Service {
    let other = service.network_of.as_ref().and_then(|name| project.services.get(name));
    other.map_or(service, |other| network_owner(project, other))
}

/// A service's program, without its entry point and its mounts.
fn program_of(project: &Project, service: &Service) -> Program {
    let variable = |(name, value): (&String, &String)| Variable { name: name.clone(), value: Some(value.clone()) };
    let owner = network_owner(project, service);
    let extra_hosts = service.extra_hosts.union(&owner.extra_hosts);
    Program {
        env: service.environment.iter().map(variable).collect(),
        workdir: service.working_dir.clone(),
        user: service.user.clone(),
        is_container: true,
        sees_clients: true,
        stop_signal: service.stop_signal.clone(),
        hostname: service.hostname.clone().or_else(|| owner.hostname.clone()),
        health: service.healthcheck.as_ref().map(health_check).unwrap_or_default(),
        service: Some(ServiceId { project: project.name.clone(), name: service.name.clone(), is_one_off: false }),
        ulimits: service.ulimits.clone(),
        sysctls: service.sysctls.clone(),
        shm_bytes: service.shm_bytes,
        is_read_only: service.read_only,
        has_no_input: !service.keeps_input,
        extra_hosts: extra_hosts.map(|(name, address)| format!("{name}={address}")).collect(),
        search_domains: if service.dns_search.is_empty() { owner } else { service }.dns_search.clone(),
        opens_all_ports: owner.opens_all_ports,
        host_aliases: service.host_aliases.union(&owner.host_aliases).cloned().collect(),
        docker_sockets: service.docker_sockets.clone(),
        ..Program::default()
    }
}

/// A service's `program`, with the settings of its VM and pair.
fn options_of(project: &Project, service: &Service, program: Program) -> Options {
    let written =
        Vec::from_iter(service.ports.iter().map(|port| published(port, port.published.unwrap_or(port.target))));
    let mut options = Options { program, ..Options::default() };
    let Options { vm, pair, .. } = &mut options;
    vm.name_servers.clone_from(&service.dns);
    vm.is_internal = project.is_internal(service);
    vm.address.clone_from(&service.address);
    vm.open_ports = service.address.as_ref().map(|address| OpenPorts::of(address, &written)).unwrap_or_default();
    pair.verifies_outputs = service.protection.verify_outputs == Some(true);
    options
}

/// The memory of a service without a limit. `shm_size` is only an upper bound, so it may exceed the largest VM.
fn default_mib(service: &Service) -> u64 {
    (DEFAULT_MIB + service.shm_bytes.unwrap_or(0).div_ceil(2 << 20) * 2)
        .min(lockstep_machine::machine::memory::MAX >> 20)
}

pub(crate) fn memory_mib(service: &Service, notices: &mut Vec<String>) -> u64 {
    // As in Docker, 0 is no limit.
    let Some(bytes @ 1..) = service.memory_bytes else {
        return default_mib(service);
    };
    let asked = bytes.div_ceil(2 << 20) * 2;
    if asked < LEAST_MIB {
        let name = &service.name;
        notices.push(format!("warning: `{name}` gets {LEAST_MIB} MiB of memory, not {asked}: no guest can have less"));
    }
    asked.max(LEAST_MIB)
}

fn networks(project: &Project, service: &Service) -> anyhow::Result<Networks> {
    let mut networks = Networks::new();
    for (key, aliases) in &service.networks {
        let name = &project.networks[key].name;
        let aliases = aliases.iter().chain([&service.name]).chain(&service.hostname);
        check_network(name)
            .and(aliases.clone().try_for_each(|alias| check_alias(alias)))
            .map_err(anyhow::Error::msg)?;
        networks.entry(name.clone()).or_default().extend(aliases.cloned().chain(numbered_name(project, service)));
    }
    Ok(networks)
}

/// Names the settings that need several hosts.
fn warn_of_missing_cluster(Service { name, protection: own, .. }: &Service) {
    for (key, is_set) in [
        ("backups", own.backups.is_some_and(|backups| backups > 0)),
        ("log_quorum", own.log_quorum.as_ref().is_some_and(|quorum| quorum != "none")),
        ("timeout", own.timeout.is_some()),
        ("verify_outputs", own.verify_outputs == Some(true)),
        ("avoid", !own.avoid.is_empty()),
        ("require", !own.require.is_empty()),
    ] {
        if is_set {
            note!("warning: x-lockstep.{key} of `{name}` is ignored, because this machine is in no cluster");
        }
    }
}

/// The ports of a service that the hosts open.
fn host_ports(service: &Service) -> impl Iterator<Item = &Port> {
    let is_own = |port| service.address.as_ref().is_some_and(|address| is_only_at(address, &published(port, 1)));
    service.ports.iter().filter(move |port| !is_own(port))
}

fn published(port: &Port, number: u16) -> Ports {
    Ports::one(port.host_ip, number, port.target, if port.is_udp { Protocol::Udp } else { Protocol::Tcp })
}

impl<'a> Settings<'a> {
    /// Gets the service's image, and checks that its program can start. The service must have been [checked](check).
    pub fn of(project: &Project, service: &'a Service, images: &mut Images, is_alone: bool) -> anyhow::Result<Self> {
        let (vm, own) = (vm_name(project, service), &service.protection);
        let (cpu, log, networks) = (cpu(service)?, log(service)?, networks(project, service)?);
        let mut notices = Vec::new();
        if is_alone {
            warn_of_missing_cluster(service);
        }

        let pulled = images.get(service)?;
        let root = images.store().roots().path(pulled.root);
        let (_, files) = lockstep_machine::image::open(&root)?;
        let (config, image_volumes) = (Config::of(&files)?, image_volumes::needed(project, service, &files)?);
        for name in withheld_variables(&variables(service, &config)) {
            notices.push(format!("warning: an acme-companion in Docker does not see {name} of `{}`", service.name));
        }
        let (entrypoint, arguments) = command(service, &config);
        let mut options = options_of(project, service, Program { entrypoint, ..program_of(project, service) });
        if is_alone {
            options.pair = Default::default();
        }
        let shares = is_in_pod(project, service).then(|| pod::shares(project, service, &image_volumes)).transpose()?;
        if shares.is_none() {
            add_volumes(project, service, &image_volumes, &mut options.program)?;
        }
        add_mounts(project, service, &mut options.program)?;
        // A container is checked with its pod, because it may get mounts of the others.
        if shares.is_none() {
            kept_files::add_volumes(&mut options.program)?;
            // The disk's sizes only go into the kernel's command line.
            let disk = vec![0; options.program.mounts()?.named.len()];
            options.boot(Root::Image(&root), &arguments, &disk, Unkept::Accept)?;
        }
        let program = &mut options.program;
        program.host_files_in_root = !program.mounts()?.host.is_empty();
        let has_health_check = !program.health.kernel_settings(&config, true)?.is_empty();
        let launch = Launch {
            options,
            arguments,
            processor: cpu.map_or(Processor::Offered, Processor::Given),
            memory_mib: memory_mib(service, &mut notices),
            card: (!networks.is_empty()).then(|| Card::member(Membership::new(&vm, networks))),
            ..Launch::new(GuestKind::Linux { root: launch::Root::Container(pulled.name.clone()), kernel: None })
        };
        let avoid = own.avoid.iter().map(|other| vm_name(project, &project.services[other])).collect();
        Ok(Settings {
            service,
            vm,
            image: (pulled, root),
            config,
            launch,
            image_volumes,
            log,
            avoid,
            has_health_check,
            is_alone,
            shares,
            assembled: None,
            kept_image: None,
            withheld: None,
            one_off_id: None,
            services: None,
            notices,
            restart: service.restart,
        })
    }

    /// The service's container image, and its file.
    pub fn image(&self) -> (&Pulled, &Path) {
        (&self.image.0, &self.image.1)
    }

    /// The program and the arguments of a service with the same image.
    pub fn words_of(&self, service: &Service) -> Vec<String> {
        let (entrypoint, arguments) = command(service, &self.config);
        Program { entrypoint, is_container: true, ..Program::default() }.command(&self.config, &arguments)
    }

    /// Makes it the VM of one command: `service` replaces the one in its record, which gets this `id`.
    pub fn make_one_off(&mut self, service: ServiceId, id: u32) {
        // Alone in its VM it needs no limit or rank, for which an agent may be too old.
        for container in &mut self.launch.options.program.containers {
            (container.memory_limit_mib, container.oom_score_adj) = (None, None);
        }
        (self.launch.options.program.service, self.one_off_id) = (Some(service), Some(id));
    }

    /// What the Docker API shows of it.
    pub fn listing(&self, project: &Project) -> Listing {
        let Service { name, image, labels, expose, ports, docker_sockets, .. } = self.service;
        let published = ports.iter().map(|port| format!("{}/{}", port.target, if port.is_udp { "udp" } else { "tcp" }));
        let exposed = self.config.exposed_ports.iter().flat_map(|ports| ports.keys()).chain(expose).cloned();
        Listing {
            project: project.name.clone(),
            service: name.clone(),
            name: container_name(project, self.service),
            image: image.clone(),
            labels: labels.clone(),
            variables: proxy_variables(&variables(self.service, &self.config)),
            networks: network_owner(project, self.service)
                .networks
                .keys()
                .map(|key| project.networks[key].name.clone())
                .collect(),
            ports: exposed.chain(published.clone()).collect(),
            published: self.is_container().then(|| published.collect()),
            has_health_check: self.has_health_check,
            has_socket: !docker_sockets.is_empty(),
            socket_shows_all: self.service.socket_shows_all,
            depends_on: Some(dependencies(self.service)),
        }
    }

    /// The names of its networks.
    pub fn networks(&self) -> impl Iterator<Item = &String> {
        self.launch.card.iter().filter_map(Card::membership).flat_map(|membership| membership.networks.keys())
    }

    /// These settings, with the image's `VOLUME`s in the guest's memory.
    pub fn without_image_volumes(&self) -> Self {
        let mut settings = Settings { image_volumes: Vec::new(), ..self.clone() };
        match &mut settings.shares {
            Some(shares) => drop(shares.drain(..self.image_volumes.len())),
            None => drop(settings.launch.options.program.volumes.drain(..self.image_volumes.len())),
        }
        settings
    }

    /// Gives a container the volumes that another service has for the same image.
    pub fn take_image_volumes_of(&mut self, project: &Project, service: &str) {
        for (volume, share) in self.image_volumes.iter_mut().zip(self.shares.iter_mut().flatten()) {
            volume.name = project.anonymous_volume(service, &volume.directory);
            share.volume.clone_from(&volume.name);
        }
    }

    /// The ports that the service names a number for.
    pub fn fixed_ports(&self) -> impl Iterator<Item = Ports> {
        host_ports(self.service).filter_map(|port| Some(published(port, port.published?)))
    }

    /// Gives its other ports the numbers that they had `before`, or free ones, and adds them to those that are `taken`.
    pub fn choose_ports(&mut self, before: &[Ports], taken: &mut Vec<Ports>) -> anyhow::Result<()> {
        let mut chosen: Vec<Ports> = self.fixed_ports().collect();
        for port in host_ports(self.service).filter(|port| port.published.is_none()) {
            let is_among = |all: &[Ports], one: &Ports| all.iter().any(|other| other.collides_with(one));
            let opens_here = |number| match port.is_udp {
                true => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, number)).is_ok(),
                false => TcpListener::bind((Ipv4Addr::UNSPECIFIED, number)).is_ok(),
            };
            let all = FREE_PORTS.map(|number| (number, published(port, number)));
            let kept = all.clone().find(|(_, one)| before.contains(one) && !is_among(&chosen, one));
            let free = || all.clone().find(|(number, one)| !is_among(taken, one) && opens_here(*number));
            let Some((_, one)) = kept.or_else(free) else { bail!("no port is free for {}", port.target) };
            taken.push(one.clone());
            chosen.push(one);
        }
        self.launch.ports = chosen;
        Ok(())
    }

    /// The order that gives the VM these settings.
    pub fn request(&self, mode: Mode) -> anyhow::Result<Request<'_>> {
        let mut request = Request::new(&self.vm, mode, self);
        let image = NamedRoot::Container(self.service.image.parse()?);
        request.root = Some(self.assembled.clone().map_or(image, NamedRoot::Assembled));
        request.mounts = self.launch.options.program.mounts()?;
        request.services.clone_from(&self.services);
        if self.kept_image.is_some() {
            (request.root, request.mounts.host) = Default::default();
        }
        Ok(request)
    }

    /// The log and the time-out stay unless the service names them: their defaults depend on the hosts that run now.
    fn protection(&self, mut pair: Protection) -> anyhow::Result<Protection> {
        if self.is_alone {
            return Ok(pair);
        }
        if let Some(LogChoice(quorum)) = self.log {
            pair.log = quorum.map(MachineLog::new);
        }
        if let Some(timeout) = self.service.protection.timeout {
            pair.timeout_ms = timeout.as_millis().try_into()?;
        }
        // A Compose file has no options, which the check would name.
        ensure!(pair.check_times().is_ok(), "the timeout must be {}ms or more", 2 * pair.heartbeat_ms);
        Ok(pair)
    }
}

/// The services that this one waits for, each with whether it must be healthy.
pub fn dependencies(service: &Service) -> BTreeMap<String, bool> {
    service.depends_on.iter().map(|(name, it)| (name.clone(), it.condition == Condition::Healthy)).collect()
}

impl Change for Settings<'_> {
    fn apply(&self, spec: &mut VmSpec) -> anyhow::Result<()> {
        if let Some(id) = self.one_off_id {
            ensure!(spec.guest.is_none() || spec.id == Some(id), "there is a VM `{}` already", self.vm);
            spec.id = Some(id);
        }
        let own = &self.service.protection;
        let mut launch = Launch {
            disk: Disk::replicated(&self.launch.options.program.mounts()?.named),
            protection: Some(self.protection(Protection::of(spec))?),
            ..self.launch.clone()
        };
        if self.assembled.is_some() {
            launch.options.program.started.clone_from(&spec.program().started);
        }
        launch.check(BootedBy::Agents)?;
        // The request chooses the image anew.
        spec.guest.iter_mut().for_each(|guest| guest.image = None);
        launch.store(spec)?;
        if let (Some(guest), Some(image)) = (&mut spec.guest, &self.kept_image) {
            guest.image = Some(image.clone());
        }
        (spec.restart, spec.restart_policy) = match self.restart {
            Restart::No => (false, None),
            Restart::Always | Restart::UnlessStopped => (true, Some(RestartPolicy::Always)),
            Restart::OnFailure(most) => (true, most.filter(|most| *most > 0).map(RestartPolicy::AtMost)),
        };
        if self.is_alone {
            spec.standbys = 0;
            return Ok(());
        }
        spec.standbys = own.backups.unwrap_or(1);
        spec.avoid.clone_from(&self.avoid);
        spec.require.clone_from(&own.require);
        Ok(())
    }

    fn pull(&self, _: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        Ok(self.image.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_huge_shm_size_gives_the_largest_vm() {
        let project = crate::test_project::test_project("services: {a: {image: x, shm_size: 1000g}}");
        check::check(&project, project.services.values()).unwrap();
        assert_eq!(memory_mib(&project.services["a"], &mut Vec::new()), lockstep_machine::machine::memory::MAX >> 20);
    }

    #[test]
    fn command_and_entrypoint_replace_what_they_do_in_docker() {
        let config: Config = serde_json::from_str(r#"{"Entrypoint":["init","-e"],"Cmd":["serve"]}"#).unwrap();
        let words = |text: Option<&str>| text.map(|text| text.split_whitespace().map(String::from).collect());
        for (entrypoint, given, runs) in [
            (None, None, "init -e serve"),
            (None, Some("a b"), "init -e a b"),
            (None, Some(""), "init -e"),
            (Some("sh -c"), None, "sh -c"),
            (Some("sh -c"), Some("a"), "sh -c a"),
            (Some(""), None, "serve"),
            (Some(""), Some("a"), "a"),
        ] {
            let mut service = Service::default();
            (service.entrypoint, service.command) = (words(entrypoint), words(given));
            let (entrypoint, arguments) = command(&service, &config);
            let program = Program { entrypoint, is_container: true, ..Program::default() };
            assert_eq!(program.command(&config, &arguments).join(" "), runs);
        }
    }
}
