//! The host names of services whose files give none.

use std::collections::BTreeSet;

use lockstep_cluster::records::host_names::HostNames;
use lockstep_compose::{Project, Service};
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_spec::card::Card;
use lockstep_spec::launch::host_name_of;

use super::{Settings, network_owner};
use crate::names::{own_name, vm_name};

/// Whether the files give a service its host name.
pub fn is_given(project: &Project, service: &Service) -> bool {
    service.hostname.is_some() || network_owner(project, service).hostname.is_some()
}

/// The host names under which a service may have written data, and which the files do not give it. `kept`: those that
/// the project has brought from Docker.
pub fn implied(project: &Project, service: &Service, kept: &HostNames) -> BTreeSet<String> {
    match kept.get(&service.name) {
        _ if is_given(project, service) => BTreeSet::new(),
        Some(name) => [name.clone()].into(),
        None => [own_name(project, network_owner(project, service)), vm_name(project, service)]
            .map(|name| host_name_of(&name))
            .into(),
    }
}

impl Settings<'_> {
    /// Gives the service its name among the `kept` ones, unless the files give it another. This comes before it joins a pod.
    pub fn keep_host_name(&mut self, kept: &HostNames) {
        let program = &mut self.launch.options.program;
        let Some(name) = kept.get(&self.service.name).filter(|_| program.hostname.is_none()) else { return };
        program.hostname = Some(name.clone());
        // As in Docker, the other services can look it up.
        if let Some(mut networks) = self.launch.card.as_ref().and_then(Card::membership).map(|it| it.networks.clone()) {
            networks.values_mut().for_each(|aliases| _ = aliases.insert(name.clone()));
            self.launch.card = Some(Card::member(Membership::new(&self.vm, networks)));
        }
    }
}
