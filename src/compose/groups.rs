//! Which services share a VM, and whether their settings go together.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::field::Field;
use crate::{Condition, Group, Project, Protection, Service};

/// Finds the groups, and gives their members the same protection.
pub(crate) fn read(project: &mut Project, fields: &BTreeMap<&str, Field<'_>>) {
    // A cycle has been refused.
    let Ok(order) = project.start_order(&[], true) else { return };
    let has_no_profile = |name: &&String| fields[name.as_str()].list("profiles").next().is_none();
    let permanent = crate::order::sort(&project.services, project.services.keys().filter(has_no_profile));
    let mut permanent = permanent.unwrap_or_default();
    permanent.retain(|service| has_no_profile(&&service.name));
    let groups = find(project, &order, &permanent);
    let refuse = |service: &str, key: &str, message: String| {
        fields[service].get(key).as_ref().unwrap_or(&fields[service]).refuse(message);
    };
    for group in &groups {
        let members = Vec::from_iter(group.services.iter().map(|name| &project.services[name]));
        check(&members, &refuse);
        let has_network = members.iter().any(|member| !member.networks.is_empty());
        for member in members.iter().filter(|it| has_network && it.networks.is_empty() && it.network_of.is_none()) {
            fields[&*member.name]
                .get("network_mode")
                .inspect(|mode| mode.warn("ignored: its VM has other services' networks"));
        }
        let protection = merged(&members, &refuse);
        for name in &group.services {
            project.services.entry(name.clone()).and_modify(|member| member.protection = protection.clone());
        }
    }
    let is_named_after = |service: &Service| {
        let is_follower = groups.iter().any(|group| group.services[1..].contains(&service.name));
        service.protection.vm.is_none() && service.container_name.is_none() && !is_follower
    };
    for (name, service) in &project.services {
        if service.oom_score_adj.is_some() && !groups.iter().any(|group| group.services.contains(name)) {
            let why = "no effect: it ranks the services of a shared VM, and this one has its own memory";
            fields[name.as_str()].get("oom_score_adj").inspect(|key| key.notice(why));
        }
        let other = service.protection.vm.as_ref().and_then(|vm| project.services.get(vm));
        if let Some(other) = other.filter(|other| is_named_after(other)) {
            refuse(name, "x-lockstep", format!("the service `{}` has the VM of that name", other.name));
        }
    }
    project.groups = groups;
}

impl Project {
    /// Whether the settings of these services would go together in one VM.
    pub fn can_share_a_vm(&self, names: &[&String]) -> bool {
        let (members, fit) = (Vec::from_iter(names.iter().map(|name| &self.services[*name])), Cell::new(true));
        let refuse = |_: &str, _: &str, _| fit.set(false);
        check(&members, &refuse);
        merged(&members, &refuse);
        fit.get()
    }
}

/// What ties a service to others, in words that are the same for all of them.
fn ties(project: &Project, service: &Service) -> Vec<String> {
    let volumes = service.volumes.iter().filter_map(|mount| project.volumes.get(&mount.volume));
    let volumes = volumes.map(|volume| match &volume.host_directory {
        Some(path) => match path.strip_prefix(&project.directory) {
            Ok(inside) => format!("./{}", inside.display()),
            Err(_) => path.display().to_string(),
        },
        None => format!("the volume `{}`", volume.name),
    });
    // It has its own network and its own volumes too.
    let networks =
        [&service.name].into_iter().chain(&service.network_of).map(|name| format!("the network of `{name}`"));
    let mounts = [&service.name].into_iter().chain(service.volumes_from.iter().map(|from| &from.service));
    let vm = service.protection.vm.iter().map(|name| format!("`vm: {name}`"));
    let address = service.address.as_ref().and_then(|address| match (address.ip, address.mac) {
        (Some(ip), _) => Some(format!("the address {ip}")),
        (None, Some(_)) => Some(format!("the address {address}")),
        // In Docker, they reach each other at `localhost`.
        (None, None) => service.is_in_host_mode.then(|| "`network_mode: host`".into()),
    });
    volumes
        .chain(networks)
        .chain(mounts.map(|name| format!("the volumes of `{name}`")))
        .chain(vm)
        .chain(address)
        .collect()
}

/// `order`: all services, in the order of their starts. `permanent`: the same if no profile is active.
fn find(project: &Project, order: &[&Service], permanent: &[&Service]) -> Vec<Group> {
    let mut tied = BTreeMap::<String, BTreeSet<usize>>::new();
    for (index, service) in order.iter().enumerate() {
        ties(project, service).into_iter().for_each(|tie| _ = tied.entry(tie).or_default().insert(index));
    }
    tied.retain(|_, services| services.len() > 1);
    // For each service, one of its group.
    let mut heads = Vec::from_iter(0..order.len());
    for services in tied.values() {
        let joined = BTreeSet::from_iter(services.iter().map(|&index| heads[index]));
        let first = joined.first().copied().unwrap_or_default();
        heads.iter_mut().filter(|head| joined.contains(*head)).for_each(|head| *head = first);
    }
    let mut groups = BTreeMap::<usize, Group>::new();
    for (reason, services) in tied {
        groups.entry(heads[services.first().copied().unwrap_or_default()]).or_default().reasons.push(reason);
    }
    let awaited = permanent.iter().flat_map(|service| &service.depends_on);
    let jobs =
        BTreeSet::from_iter(awaited.filter(|(_, it)| it.condition == Condition::CompletedSuccessfully).map(|it| it.0));
    // Adding a job or a profile's service must not rename the VM.
    let rank = |member: &Service| {
        let place = permanent.iter().position(|other| other.name == member.name);
        (place.is_none(), member.ports.is_empty(), jobs.contains(&member.name), place)
    };
    for (head, group) in &mut groups {
        let mut members = Vec::from_iter(order.iter().zip(&heads).filter(|(_, own)| *own == head).map(|(it, _)| *it));
        // The VM is named after the first, and `lockstep forward` takes that name.
        let front = (0..members.len()).min_by_key(|&index| rank(members[index])).unwrap_or(0);
        members[..=front].rotate_right(1);
        group.is_declared = members.iter().all(|member| member.protection.vm.is_some());
        group.services = members.into_iter().map(|member| member.name.clone()).collect();
    }
    groups.into_values().collect()
}

/// Refuses what only VMs of their own could give the members.
fn check(members: &[&Service], refuse: &impl Fn(&str, &str, String)) {
    let mut addressed = members.iter().filter_map(|member| Some((&member.name, member.address.as_ref()?)));
    if let Some((first, address)) = addressed.next() {
        for (name, own) in addressed.filter(|(_, own)| *own != address) {
            refuse(
                name,
                "x-lockstep",
                format!("its address is `{own}`, but it shares a VM with `{first}`, which has `{address}`"),
            );
        }
    }
    let mut open = BTreeMap::new();
    for Service { name, address, ports, .. } in members {
        let Some(address) = address else { continue };
        let is_open = |ip: IpAddr| ip.is_unspecified() || address.ip.is_some_and(|own| own == ip);
        for port in ports.iter().filter(|port| port.host_ip.is_none_or(is_open)) {
            let outer = port.published.unwrap_or(port.target);
            if open.insert((outer, port.is_udp), port.target).is_some_and(|other| other != port.target) {
                refuse(name, "ports", format!("port {outer} of its address leads elsewhere already"));
            }
        }
    }
    let (mut ports, mut sysctls) = (BTreeMap::new(), BTreeMap::new());
    for Service { name, ports: own_ports, sysctls: own_sysctls, protection, .. } in members {
        for port in own_ports {
            if let Some(other) = ports.insert((port.target, port.is_udp), name).filter(|other| *other != name) {
                let message =
                    format!("`{name}` and `{other}` share a VM, so only one can listen on port {}", port.target);
                refuse(name, "ports", message + "; let the other use another");
            }
        }
        for sysctl in own_sysctls {
            if let Some((other, _)) =
                sysctls.insert(sysctl.name(), (name, sysctl)).filter(|(_, theirs)| *theirs != sysctl)
            {
                refuse(name, "sysctls", format!("`{other}` shares its kernel, and has another `{}`", sysctl.name()));
            }
        }
        if let Some(other) = members.iter().find(|other| protection.avoid.contains(&other.name)) {
            refuse(name, "x-lockstep", format!("it cannot avoid `{}`, whose VM it shares", other.name));
        }
    }
}

fn merged(members: &[&Service], refuse: &impl Fn(&str, &str, String)) -> Protection {
    /// Returns whether both have a value, and those differ.
    fn merge<T: Clone + PartialEq>(all: &mut Option<T>, own: &Option<T>) -> bool {
        own.as_ref().is_some_and(|own| all.get_or_insert_with(|| own.clone()) != own)
    }
    let mut all = Protection::default();
    for Service { name, protection, .. } in members {
        let Protection { backups, log_quorum, timeout, cpu, verify_outputs, avoid, require, vm } = protection;
        let labels =
            require.iter().any(|(label, value)| all.require.entry(label.clone()).or_insert(value.clone()) != value);
        for (key, differs) in [
            ("backups", merge(&mut all.backups, backups)),
            ("log_quorum", merge(&mut all.log_quorum, log_quorum)),
            ("timeout", merge(&mut all.timeout, timeout)),
            ("cpu", merge(&mut all.cpu, cpu)),
            ("verify_outputs", merge(&mut all.verify_outputs, verify_outputs)),
            ("vm", merge(&mut all.vm, vm)),
            ("require", labels),
        ] {
            if differs {
                let others = Vec::from_iter(members.iter().map(|it| it.name.as_str()).filter(|other| other != name));
                refuse(name, "x-lockstep", format!("`{key}` differs in `{}`, whose VM it shares", others.join("`, `")));
            }
        }
        all.avoid.extend(avoid.iter().cloned());
    }
    all.avoid.sort();
    all.avoid.dedup();
    all
}
