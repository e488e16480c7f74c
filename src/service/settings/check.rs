//! Refuses what no image and no cluster could make work. `config` and `up` both begin with this.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_compose::{FileSource, Project, Service};
use lockstep_hypervisor::net::user::membership::{Membership, Networks, check_alias};
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_image::reference::Reference;
use lockstep_machine::machine::memory;
use lockstep_spec::boot::{check_host_name, signal_number};
use lockstep_spec::card::Card;
use lockstep_spec::document::{Document, MAX_BYTES};
use lockstep_spec::launch::Protection;
use lockstep_spec::mounts::WrittenMount;
use lockstep_spec::options::Options;
use lockstep_spec::program::{Container, Program};
use lockstep_spec::{Guest, VmSpec};

use super::{
    FREE_PORTS, add_volumes, cpu, default_mib, host_files, is_in_pod, log, networks, pod, program_of, published, tmpfs,
};
use crate::names::{group_of, vm_name};

/// About what an image and a cluster add to a record.
const UNCOUNTED_BYTES: usize = 1 << 10;

/// Checks these services of a project.
pub fn check<'a>(project: &Project, services: impl IntoIterator<Item = &'a Service>) -> anyhow::Result<()> {
    let mut ports: Vec<(Ports, &str)> = Vec::new();
    let services = Vec::from_iter(services);
    for &service in &services {
        let name = &service.name;
        let checked = check_names(project, service).and(with_mounts(project, service));
        checked.and(check_limits(project, service)).with_context(|| format!("service `{name}`"))?;
        for one in super::host_ports(service).filter_map(|port| Some(published(port, port.published?))) {
            if let Some((_, other)) = ports.iter().find(|(known, _)| known.collides_with(&one)) {
                bail!("`{name}` publishes {one}, and so does `{other}`");
            }
            ports.push((one, name));
        }
    }
    for (vm, members) in by_vm(project, services) {
        ensure!(
            least_record_bytes(project, &vm, &members)? <= MAX_BYTES,
            "the settings of the VM `{vm}` take more than {} KiB: move long values into `configs` or `secrets`",
            MAX_BYTES >> 10
        );
    }
    Ok(())
}

/// What `up` may refuse in a project that has passed [`check`], depending on its options, the images and the cluster.
pub fn warnings(project: &Project) -> anyhow::Result<Vec<String>> {
    let mut warnings = Vec::new();
    for Service { name, build, .. } in project.services.values() {
        if let Some(build) = build.as_ref().filter(|build| !build.context.is_dir()) {
            let context = build.context.display();
            warnings.push(format!("`{name}` cannot be built, because its context {context} is no directory"));
        }
    }
    for (vm, members) in by_vm(project, project.services.values()) {
        // While a change waits for the next boot, the record has the old settings too.
        let bytes = least_record_bytes(project, &vm, &members)?;
        if 2 * (bytes + UNCOUNTED_BYTES) > MAX_BYTES {
            warnings.push(format!(
                "the settings of the VM `{vm}` take {} of {} KiB, so `up` may refuse them, or change them only while \
                 it is stopped: move long values into `configs` or `secrets`",
                bytes >> 10,
                MAX_BYTES >> 10
            ));
        }
    }
    Ok(warnings)
}

fn by_vm<'a>(project: &Project, services: impl IntoIterator<Item = &'a Service>) -> BTreeMap<String, Vec<&'a Service>> {
    let mut vms = BTreeMap::<_, Vec<_>>::new();
    for service in services {
        vms.entry(vm_name(project, service)).or_default().push(service);
    }
    vms
}

/// The size of a VM's record, without what its images and the cluster add.
fn least_record_bytes(project: &Project, vm: &str, members: &[&Service]) -> anyhow::Result<usize> {
    let (mut options, mut arguments) = (Options::default(), Vec::new());
    let (mut joined, mut publish) = (Networks::new(), Vec::new());
    for &service in members {
        // A service of release 0.4 may run without its limits.
        let own = Program { ulimits: Vec::new(), ..with_mounts(project, service)? };
        let words: Vec<String> = service.entrypoint.iter().chain(&service.command).flatten().cloned().collect();
        if is_in_pod(project, service) {
            let mut container = Container {
                name: service.name.clone(),
                arguments: words,
                shares: pod::shares(project, service, &[])?,
                program: pod::contained(own),
                ..Container::default()
            };
            pod::add_container(&mut options.program, &mut container);
        } else {
            (options, arguments) = (super::options_of(project, service, own), words);
        }
        for (network, aliases) in networks(project, service)? {
            joined.entry(network).or_default().extend(aliases);
        }
        for port in super::host_ports(service) {
            publish.push(published(port, port.published.unwrap_or(FREE_PORTS.start)));
        }
    }
    let guest = Some(Guest { options: options.into(), arguments, ..Guest::default() });
    let net = (!joined.is_empty()).then(|| Card::member(Membership::new(vm, joined)));
    Ok(VmSpec { guest, net, publish, ..VmSpec::default() }.to_bytes().len())
}

fn check_names(project: &Project, service: &Service) -> anyhow::Result<()> {
    let is_valid = lockstep_arbiter::is_name(&vm_name(project, service));
    ensure!(is_valid, "a VM's name has at most {} bytes", lockstep_arbiter::MAX_NAME);
    service.image.parse::<Reference>()?;
    service.stop_signal.iter().try_for_each(|signal| signal_number(signal).map(drop)).map_err(anyhow::Error::msg)?;
    service.hostname.iter().try_for_each(|name| check_host_name(name)).map_err(|why| anyhow!("hostname: {why}"))?;
    if is_in_pod(project, service) {
        check_alias(&service.name).map_err(anyhow::Error::msg)?;
    }
    cpu(service).and(log(service)).and(networks(project, service)).map(drop)
}

/// Checks a service's mounts, and returns its program with them.
fn with_mounts(project: &Project, service: &Service) -> anyhow::Result<Program> {
    let mut program = Program { tmpfs: tmpfs(service)?, ..program_of(project, service) };
    if is_in_pod(project, service) {
        pod::shares(project, service, &[])?;
        for volume in service.volumes.iter().map(|used| &project.volumes[&used.volume]) {
            WrittenMount::named(&volume.name, "/volume", false, volume.size_bytes).map_err(anyhow::Error::msg)?;
        }
    } else {
        add_volumes(project, service, &[], &mut program)?;
    }
    for file in &service.files {
        let source = if let FileSource::Path(path) = &file.source { path } else { Path::new("/text") };
        program.volumes.push(host_files(source, &file.target)?);
        let is_kernels = ["/dev", "/proc", "/sys"].iter().any(|own| Path::new(&file.target).starts_with(own));
        ensure!(!is_kernels, "the guest's {} cannot be replaced", file.target);
    }
    program.mounts()?;
    Ok(program)
}

fn check_limits(project: &Project, service: &Service) -> anyhow::Result<()> {
    let group = group_of(project, &service.name).map_or(std::slice::from_ref(&service.name), |group| &group.services);
    let members = group.iter().map(|name| &project.services[name]);
    let default = |member: &Service| default_mib(member) << 20;
    let bytes = members.map(|member| member.memory_bytes.unwrap_or(default(member))).fold(0, u64::saturating_add);
    ensure!(bytes <= memory::MAX, "a VM has at most {} GiB of memory", memory::MAX >> 30);

    let least_ms = 2 * Protection::default().heartbeat_ms;
    let is_long_enough = service.protection.timeout.is_none_or(|timeout| timeout.as_millis() >= u128::from(least_ms));
    ensure!(is_long_enough, "the timeout must be {least_ms}ms or more");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_project::test_project;

    /// The warnings of `config`, or its refusal.
    fn config(services: &str) -> Result<String, String> {
        let project = test_project(&format!("services: {{{services}}}"));
        let checked = check(&project, project.services.values()).and_then(|()| warnings(&project));
        checked.map(|warnings| warnings.join("\n")).map_err(|error| format!("{error:#}"))
    }

    #[test]
    fn a_record_is_measured_as_it_is_stored() {
        let with = |value: &str| format!("image: x, environment: {{A: '{value}'}}");
        let one = |value: &str| config(&format!("a: {{{}}}", with(value)));
        assert_eq!(one(&"a".repeat(30 << 10)).unwrap(), "");
        assert!(one(&"a".repeat(63 << 10)).unwrap().contains("`shop-a` take 63 of 64 KiB"));
        let (half, pod) = (with(&"a".repeat(33 << 10)), "x-lockstep: {vm: both}");
        for refused in [
            one(&"a".repeat(MAX_BYTES - 100)),
            // JSON escapes these.
            one(&"\"".repeat(33 << 10)),
            config(&format!("a: {{image: x, healthcheck: {{test: {}}}}}", "a".repeat(MAX_BYTES))),
            config(&format!("a: {{{half}, {pod}}}, b: {{{half}, {pod}}}")),
        ] {
            assert!(refused.unwrap_err().contains("more than 64 KiB"));
        }
    }

    /// The service's image may exist already, or come from a registry.
    #[test]
    fn a_missing_context_is_only_a_warning() {
        assert_eq!(config("a: {build: /}").unwrap(), "");
        assert!(config("a: {build: ./missing}").unwrap().ends_with("/missing is no directory"));
    }
}
