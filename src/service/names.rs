//! What a project's services, VMs and paths are called.

use std::fmt::Display;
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

/// The names of all services in a service's VM.
pub(crate) fn companions<'a>(project: &'a Project, service: &'a Service) -> &'a [String] {
    group_of(project, &service.name).map_or(std::slice::from_ref(&service.name), |group| &group.services)
}

/// "`a`, `b` and `c`". `None`: there are no names.
pub(crate) fn listed(names: &[impl Display]) -> Option<String> {
    let (last, others) = names.split_last()?;
    let others = Vec::from_iter(others.iter().map(|name| format!("`{name}`"))).join(", ");
    Some(if others.is_empty() { format!("`{last}`") } else { format!("{others} and `{last}`") })
}

/// The name of a service's VM.
pub fn vm_name(project: &Project, service: &Service) -> String {
    let first = group_of(project, &service.name).map_or(service, |group| &project.services[&group.services[0]]);
    service.protection.vm.as_ref().map_or_else(|| own_name(project, first), |vm| format!("{}-{vm}", project.name))
}

/// A path of the host, as the user would write it.
pub fn shown(project: &Project, path: &Path) -> String {
    let path = project.inputs.original(path);
    path.strip_prefix(&project.directory)
        .map_or_else(|_| path.into(), |it| Path::new(".").join(it))
        .display()
        .to_string()
}
