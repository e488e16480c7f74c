//! What a project's services, VMs and paths are called.

use std::path::Path;

use lockstep_compose::{Group, Project, Service};

/// The name of the VM that a service has, or would have alone.
pub fn own_name(project: &Project, service: &Service) -> String {
    service.container_name.clone().unwrap_or_else(|| format!("{}-{}", project.name, service.name))
}

/// The name that a service's container has in Docker.
pub fn container_name(project: &Project, service: &Service) -> String {
    service.container_name.clone().unwrap_or_else(|| format!("{}-{}-1", project.name, service.name))
}

/// The services that share a VM with this one.
pub fn group_of<'a>(project: &'a Project, service: &str) -> Option<&'a Group> {
    project.groups.iter().find(|group| group.services.iter().any(|member| member == service))
}

/// The name of a service's VM.
pub fn vm_name(project: &Project, service: &Service) -> String {
    let first = group_of(project, &service.name).map_or(service, |group| &project.services[&group.services[0]]);
    service.protection.vm.as_ref().map_or_else(|| own_name(project, first), |vm| format!("{}-{vm}", project.name))
}

/// A path of the host, as the user would write it.
pub fn shown(project: &Project, path: &Path) -> String {
    path.strip_prefix(&project.directory)
        .map_or_else(|_| path.into(), |it| Path::new(".").join(it))
        .display()
        .to_string()
}
