//! Random Compose files, edits of them, and the specifications that they give their VMs.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_compose::Project;
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_hypervisor::net::user::publish::{Ports, Protocol};
use lockstep_image::roots::RootId;
use lockstep_spec::card::Card;
use lockstep_spec::disk::Disk;
use lockstep_spec::mounts::WrittenMount;
use lockstep_spec::options::Options;
use lockstep_spec::program::{Container, Program, ServiceId};
use lockstep_spec::{Guest, Image, VmSpec};
use xxhash_rust::xxh3::xxh3_64;

use super::world::World;
use crate::test_project::test_project;

pub struct Random(pub u64);

impl Random {
    pub fn below(&mut self, limit: usize) -> usize {
        self.0 = xxh3_64(&self.0.to_le_bytes());
        (self.0 % limit as u64) as usize
    }

    pub fn one_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }
}

const NAMES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Debug, Default)]
struct Entry {
    version: usize,
    vm: Option<usize>,
    is_in_docker: bool,
    port: Option<usize>,
    /// A service before it in [`NAMES`], and whether that restarts it.
    dependency: Option<(&'static str, bool)>,
}

/// Each service has one volume, which is named after it.
#[derive(Clone, Debug, Default)]
pub struct Files(BTreeMap<&'static str, Entry>);

pub fn volume_of(service: &str) -> String {
    format!("shop_{service}")
}

impl Files {
    pub fn random(random: &mut Random) -> Self {
        let mut files = Files(NAMES.into_iter().map(|name| (name, Entry::default())).collect());
        (0..8).for_each(|_| files.edit(random));
        files
    }

    pub fn edit(&mut self, random: &mut Random) {
        let index = random.below(NAMES.len());
        let (name, earlier) = (NAMES[index], NAMES[random.below(index.max(1))]);
        let entry = self.0.entry(name).or_default();
        match random.below(9) {
            0 | 1 => entry.version += 1,
            2 | 3 => entry.vm = [None, Some(0), Some(0), Some(1)][random.below(4)],
            4 => entry.is_in_docker = !entry.is_in_docker,
            5 | 6 => entry.dependency = (index > 0).then(|| (earlier, random.one_in(2))),
            7 => {
                let port = 8000 + random.below(2);
                self.0.values_mut().for_each(|other| _ = other.port.take_if(|own| *own == port));
                self.0.entry(name).or_default().port = Some(port);
            }
            // The first service stays, and is always protected.
            _ if index > 0 => _ = self.0.remove(name),
            _ => {}
        }
        self.0.entry(NAMES[0]).or_default().is_in_docker = false;
    }

    pub fn text(&self) -> String {
        let (mut services, mut volumes) = (String::new(), String::new());
        for (name, Entry { version, vm, is_in_docker, port, dependency }) in &self.0 {
            let mut keys = vec![format!("image: '{name}:{version}', volumes: ['{name}:/{name}']")];
            keys.extend(port.map(|port| format!("ports: ['{port}:{port}']")));
            let dependency = dependency.filter(|(other, _)| self.0.contains_key(other));
            keys.extend(dependency.map(|(other, restarts)| {
                format!("depends_on: {{{other}: {{condition: service_started, restart: {restarts}}}}}")
            }));
            keys.extend(match is_in_docker {
                true => Some("x-lockstep: {engine: docker}".into()),
                false => vm.map(|vm| format!("x-lockstep: {{vm: pod{vm}}}")),
            });
            services += &format!("  {name}: {{{}}}\n", keys.join(", "));
            volumes += &format!("  {name}:\n");
        }
        format!("services:\n{services}volumes:\n{volumes}")
    }

    pub fn project(&self) -> Project {
        test_project(&self.text())
    }
}

/// The specification of a VM with these services, as a request makes it of its record.
pub fn spec(world: &World, project: &Project, vm: &str, services: &[String]) -> VmSpec {
    let (earlier, instance) = (world.spec(vm).ok(), |image: &String| world.replaces_containers.then(|| image.clone()));
    let earlier = earlier.as_ref();
    let services = Vec::from_iter(services.iter().map(|name| &project.services[name]));
    let container = |name: &String, image: &String| Container {
        name: name.clone(),
        image: Some(image.clone()),
        program: Program { instance: instance(image), ..Program::default() },
        ..Container::default()
    };
    let mount = |name: &String| WrittenMount::named(&volume_of(name), &format!("/{name}"), false, None).unwrap();
    let is_pod = services.len() > 1;
    let program = Program {
        service: Some(ServiceId { project: project.name.clone(), name: services[0].name.clone(), is_one_off: false }),
        containers: services.iter().filter(|_| is_pod).map(|it| container(&it.name, &it.image)).collect(),
        volumes: services.iter().map(|service| mount(&service.name)).collect(),
        started: earlier.filter(|_| is_pod).map(|spec| spec.next_program().started.clone()).unwrap_or_default(),
        instance: instance(&services[0].image).filter(|_| !is_pod),
        ..Program::default()
    };
    let images = String::from_iter(services.iter().map(|service| service.image.as_str()));
    let image =
        Image { id: RootId { bytes: 1, digest: xxh3_64(images.as_bytes()).into() }, origin: None, is_file: false };
    let ports = services.iter().flat_map(|service| &service.ports);
    VmSpec {
        disk: Disk::replicated(&program.mounts().unwrap().named),
        net: Some(Card::member(Membership::new(vm, [("shop_default".into(), [].into())].into()))),
        publish: ports.map(|port| Ports::one(None, port.target, port.target, Protocol::Tcp)).collect(),
        memory_mib: 300 * services.len() as u64,
        guest: Some(Guest {
            root: Some(images),
            image: Some(image),
            options: Arc::new(Options { program, ..Options::default() }),
            ..Guest::default()
        }),
        ..earlier.map(VmSpec::at_next_boot).unwrap_or_default()
    }
}
