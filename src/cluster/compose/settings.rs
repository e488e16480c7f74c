//! Turns a service into the launch and the specification of its VM.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::io::Write;
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{anyhow, bail, ensure};
use lockstep_compose::{FileMount, FileSource, Healthcheck, Port, Project, Restart, Service, Test};
use lockstep_hypervisor::files;
use lockstep_hypervisor::net::user::membership::{Membership, Networks, check_alias, check_network};
use lockstep_hypervisor::net::user::publish::{Ports, Protocol};
use lockstep_image::container::Config;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_machine::machine::cpu::Cpu;
use xxhash_rust::xxh3::xxh3_64;

use super::images::Images;
use super::{image_volumes, vm_name};
use crate::launch_settings::{self, BootedBy, Card, Disk, Guest, Launch, MachineLog, Processor, Protection};
use crate::operations::protect::{Change, Mode, NamedRoot, Request};
use crate::operations::volumes;
use crate::spec::boot::{DEFAULT_MIB, LEAST_MIB, Root, Unkept, check_host_name, signal_number};
use crate::spec::health_check::{HealthCheck, Nanoseconds};
use crate::spec::mounts::{FileAccess, NamedVolume, WrittenMount};
use crate::spec::program::{Program, Variable};
use crate::spec::protection::LogChoice;
use crate::spec::{RestartPolicy, Spec};

/// The ports for those that a service publishes without a number. They are below those of outgoing connections.
const FREE_PORTS: Range<u16> = 30_000..32_768;

/// What a service asks for, checked as far as that is possible without the cluster.
#[derive(Clone)]
pub(super) struct Settings<'a> {
    pub service: &'a Service,
    pub vm: String,
    image: (Pulled, PathBuf),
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
}

/// The directory for the contents of a project's secrets and configs that are no files yet.
pub(super) fn files_of(project: &Project) -> anyhow::Result<PathBuf> {
    Ok(volumes::data_directory("compose")?.join("files").join(&project.name))
}

/// A file of this host with the contents of `file`. It is rewritten only when they change, and so is the VM's image.
fn source_of(project: &Project, service: &Service, file: &FileMount) -> anyhow::Result<PathBuf> {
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
    Ok(path)
}

fn host_files(source: &Path, target: &str) -> anyhow::Result<WrittenMount> {
    WrittenMount::host(source, target).map_err(anyhow::Error::msg)
}

fn add_mounts(project: &Project, service: &Service, program: &mut Program) -> anyhow::Result<()> {
    for used in &service.volumes {
        let volume = &project.volumes[&used.volume];
        let named = WrittenMount::named(&volume.name, &used.target, used.read_only, volume.size_bytes);
        program.volumes.push(named.map_err(anyhow::Error::msg)?);
        program
            .volumes
            .extend(volume.initial_contents.iter().map(|it| host_files(it, &used.target)).next().transpose()?);
    }
    for file in &service.files {
        program.volumes.push(host_files(&source_of(project, service, file)?, &file.target)?);
        let root = matches!(file.source, FileSource::Text(_)).then_some(0);
        let numbers = [file.uid.or(root), file.gid.or(root), file.mode];
        if numbers != [None; 3] {
            program.file_access.push(FileAccess { numbers, target: file.target.clone() });
        }
    }
    let tmpfs = service.tmpfs.iter().map(|directory| directory.parse().map_err(anyhow::Error::msg));
    program.tmpfs = tmpfs.collect::<anyhow::Result<BTreeSet<_>>>()?.into_iter().collect();
    Ok(())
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

fn memory_mib(service: &Service) -> u64 {
    // As in Docker, 0 is no limit.
    let Some(bytes @ 1..) = service.memory_bytes else { return DEFAULT_MIB };
    let asked = bytes.div_ceil(2 << 20) * 2;
    if asked < LEAST_MIB {
        note!("warning: `{}` gets {LEAST_MIB} MiB of memory, not {asked}: no guest can have less", service.name);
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
        networks.entry(name.clone()).or_default().extend(aliases.cloned());
    }
    Ok(networks)
}

/// Names the settings that need several hosts.
fn warn_of_missing_cluster(Service { name, protection: own, .. }: &Service) {
    for (key, is_set) in [
        ("backups", own.backups.is_some_and(|backups| backups > 0)),
        ("log_quorum", own.log_quorum.is_some()),
        ("timeout", own.timeout.is_some()),
        ("avoid", !own.avoid.is_empty()),
        ("require", !own.require.is_empty()),
    ] {
        if is_set {
            note!("warning: x-lockstep.{key} of `{name}` is ignored, because this machine is in no cluster");
        }
    }
}

fn published(port: &Port, number: u16) -> Ports {
    Ports::one(port.host_ip, number, port.target, if port.is_udp { Protocol::Udp } else { Protocol::Tcp })
}

impl<'a> Settings<'a> {
    /// Gets the service's image, and checks that its program can start.
    pub fn of(project: &Project, service: &'a Service, images: &mut Images, is_alone: bool) -> anyhow::Result<Self> {
        let (vm, own) = (vm_name(project, service), &service.protection);
        ensure!(lockstep_arbiter::is_name(&vm), "a VM's name has at most {} bytes", lockstep_arbiter::MAX_NAME);
        service
            .stop_signal
            .iter()
            .try_for_each(|signal| signal_number(signal).map(drop))
            .map_err(anyhow::Error::msg)?;
        service.hostname.iter().try_for_each(|name| check_host_name(name)).map_err(|why| anyhow!("hostname: {why}"))?;
        let cpu = own.cpu.as_ref().map(|cpu| cpu.parse::<Cpu>()).transpose().map_err(|why| anyhow!("cpu: {why}"))?;
        let log = own.log_quorum.as_ref().map(|log| log.parse()).transpose();
        let log = log.map_err(|why| anyhow!("the log's quorum: {why}"))?;
        let networks = networks(project, service)?;
        if is_alone {
            warn_of_missing_cluster(service);
        }

        let pulled = images.get(service)?;
        let root = images.store().roots().path(pulled.root);
        let (_, files) = lockstep_machine::image::open(&root)?;
        let (config, image_volumes) = (Config::of(&files)?, image_volumes::needed(project, service, &files)?);
        let (entrypoint, arguments) = command(service, &config);
        let variable = |(name, value): (&String, &String)| Variable { name: name.clone(), value: Some(value.clone()) };
        let mut program = Program {
            env: service.environment.iter().map(variable).collect(),
            workdir: service.working_dir.clone(),
            user: service.user.clone(),
            is_container: true,
            sees_clients: true,
            entrypoint,
            stop_signal: service.stop_signal.clone(),
            hostname: service.hostname.clone(),
            health: service.healthcheck.as_ref().map(health_check).unwrap_or_default(),
            service: Some(format!("{}/{}", project.name, service.name)),
            ..Program::default()
        };
        // They are mounted first, because the service's own volumes may be inside them.
        for NamedVolume { name, directory, .. } in &image_volumes {
            program.volumes.push(WrittenMount::named(name, directory, false, None).map_err(anyhow::Error::msg)?);
        }
        add_mounts(project, service, &mut program)?;
        // The disk's sizes only go into the kernel's command line.
        let disk = vec![0; image_volumes.len() + service.volumes.len()];
        program.boot(Root::Image(&root), &arguments, &disk, Unkept::Accept)?;
        program.host_files_in_root = !program.mounts()?.host.is_empty();
        let has_health_check = !program.health.kernel_settings(&config, true)?.is_empty();
        let launch = Launch {
            program,
            arguments,
            processor: cpu.map_or(Processor::Offered, Processor::Given),
            memory_mib: memory_mib(service),
            card: (!networks.is_empty()).then(|| Card::member(Membership::new(&vm, networks))),
            ..Launch::new(Guest::Linux { root: launch_settings::Root::Container(pulled.name.clone()), kernel: None })
        };
        let avoid = own.avoid.iter().map(|other| vm_name(project, &project.services[other])).collect();
        Ok(Settings {
            service,
            vm,
            image: (pulled, root),
            launch,
            image_volumes,
            log,
            avoid,
            has_health_check,
            is_alone,
        })
    }

    /// The names of its networks.
    pub fn networks(&self) -> impl Iterator<Item = &String> {
        self.launch.card.iter().filter_map(Card::membership).flat_map(|membership| membership.networks.keys())
    }

    /// The same, with the image's `VOLUME`s in the guest's memory.
    pub fn without_image_volumes(&self) -> Self {
        let mut settings = Settings { image_volumes: Vec::new(), ..self.clone() };
        settings.launch.program.volumes.drain(..self.image_volumes.len());
        settings
    }

    /// The ports that the service names a number for.
    pub fn fixed_ports(&self) -> impl Iterator<Item = Ports> {
        self.service.ports.iter().filter_map(|port| Some(published(port, port.published?)))
    }

    /// Gives its other ports the numbers that they had `before`, or free ones, and adds them to those that are `taken`.
    pub fn choose_ports(&mut self, before: &[Ports], taken: &mut Vec<Ports>) -> anyhow::Result<()> {
        let mut chosen: Vec<Ports> = self.fixed_ports().collect();
        for port in self.service.ports.iter().filter(|port| port.published.is_none()) {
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
        request.root = Some(NamedRoot::Container(self.service.image.parse()?));
        request.mounts = self.launch.program.mounts()?;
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

impl Change for Settings<'_> {
    fn apply(&self, spec: &mut Spec) -> anyhow::Result<()> {
        let own = &self.service.protection;
        let launch = Launch {
            disk: Disk::replicated(&self.launch.program.mounts()?.named),
            protection: Some(self.protection(Protection::of(spec)?)?),
            ..self.launch.clone()
        };
        launch.check(BootedBy::Agents)?;
        // The service replaces both whole.
        (spec.guest, spec.publish) = Default::default();
        launch.store(spec)?;
        (spec.restart, spec.restart_policy) = match self.service.restart {
            Restart::No => (false, None),
            Restart::Always | Restart::UnlessStopped => (true, Some(RestartPolicy::Always)),
            Restart::OnFailure(most) => (true, most.filter(|most| *most > 0).map(RestartPolicy::AtMost)),
        };
        if self.is_alone {
            spec.backups = 0;
            return Ok(());
        }
        spec.backups = own.backups.unwrap_or(1);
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
