//! `x-lockstep.engine`: which services Docker runs, and what they may share with the others.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::field::Field;
use crate::node::{Node, Value};
use crate::{InDocker, Project, Service, mounts, order};

/// Whether `owner` chooses Docker. `None`: it names no engine.
pub(crate) fn is_docker(owner: &Field<'_>) -> Option<bool> {
    owner.get("x-lockstep")?.get("engine")?.choice(&[("docker", true), ("lockstep", false)])
}

impl Project {
    /// The project with the services of both engines.
    pub fn whole(&self) -> &Project {
        self.in_docker.whole.as_deref().unwrap_or(self)
    }

    /// The project as if the profiles of all other services were inactive.
    pub fn only(&self, names: &BTreeSet<String>) -> Project {
        let mut part = Project { in_docker: InDocker::default(), ..self.clone() };
        let others = part.services.extract_if(.., |name, _| !names.contains(name)).map(|(name, _)| name);
        part.disabled.extend(others.chain(self.in_docker.services.keys().cloned()));
        let services = || part.services.values();
        part.networks.retain(|key, _| services().any(|service| service.networks.contains_key(key)));
        part.volumes.retain(|key, _| services().flat_map(|service| &service.volumes).any(|it| it.volume == *key));
        part.groups.iter_mut().for_each(|group| group.services.retain(|name| names.contains(name)));
        part.groups.retain(|group| group.services.len() > 1);
        part.needs.retain(|name, _| names.contains(name));
        part
    }

    /// The same for services that Docker runs, as lockstep would have run them. One that reads around a protected
    /// service's directory does not have that one's volume.
    pub fn only_in_docker(&self, names: &BTreeSet<String>) -> Project {
        let mut part = self.whole().only(names);
        part.volumes.retain(|key, _| !self.volumes.contains_key(key));
        part.services.values_mut().for_each(|it| it.volumes.retain(|mount| !self.volumes.contains_key(&mount.volume)));
        for file in part.services.values_mut().flat_map(|service| &mut service.files) {
            file.volume.take_if(|name| self.kept_files().any(|kept| name.starts_with(&self.file_volume(kept.path))));
        }
        part
    }

    /// The real names of the networks that services of both engines use. A macvlan network is the LAN, which both reach.
    pub fn shared_networks(&self) -> BTreeSet<String> {
        let is_shared = |name: &&String| self.in_docker.services.values().any(|networks| networks.contains(*name));
        self.networks.values().filter(|it| it.macvlan.is_none()).map(|it| &it.name).filter(is_shared).cloned().collect()
    }
}

fn json(node: &Node) -> serde_json::Value {
    match &node.value {
        Value::Null => serde_json::Value::Null,
        Value::Text(text) => text.as_str().into(),
        Value::Typed { meaning, .. } => serde_json::from_str(meaning).unwrap_or_else(|_| meaning.as_str().into()),
        Value::List(items) => items.iter().map(json).collect(),
        Value::Map(map) => map.iter().map(|(key, value)| (key, json(value))).collect(),
    }
}

/// A service as the files have it, and the top-level entries that it uses.
fn written(root: &Node, service: &Service, field: &Field<'_>) -> Vec<((&'static str, String), serde_json::Value)> {
    let unheard = crate::Report::default();
    let field = Field::new(field.node, String::new(), &unheard);
    let mut used = Vec::from_iter(service.networks.keys().map(|key| ("networks", key.as_str())));
    used.extend(mounts::entries(&field).into_values().filter_map(|(_, entry)| Some(("volumes", entry.source?))));
    for section in ["secrets", "configs"] {
        let keys = field.list(section).filter_map(|item| item.node.get("source").unwrap_or(item.node).text());
        used.extend(keys.map(|key| (section, key)));
    }
    let declared =
        |(section, key): (&'static str, &str)| Some(((section, key.into()), json(root.get(section)?.get(key)?)));
    let mut own = if field.is_map() { json(field.node) } else { serde_json::json!({}) };
    own["x-lockstep"] = serde_json::json!({ "engine": "docker" });
    used.into_iter().filter_map(declared).chain([(("services", service.name.clone()), own)]).collect()
}

/// Adds the services that are `in_docker` to a project that has the `protected` ones. `whole` has both.
pub(crate) fn add(
    project: &mut Project,
    whole: Project,
    root: &Field<'_>,
    (protected, in_docker): (&BTreeMap<&str, Field<'_>>, &BTreeMap<&str, Field<'_>>),
) {
    for (name, field) in in_docker {
        let service = &whole.services[*name];
        let has_mode = field.get("network_mode").is_some_and(|mode| mode.node.text().is_some_and(|it| !it.is_empty()));
        let networks = service.networks.keys().filter(|_| !has_mode).filter_map(|key| whole.networks.get(key));
        project.in_docker.services.insert((*name).into(), networks.map(|network| network.name.clone()).collect());
        project.in_docker.written.extend(written(root.node, service, field));
        for (_, setting) in field.get("x-lockstep").iter().flat_map(Field::entries).filter(|it| it.0 != "engine") {
            setting.notice("ignored: Docker runs this service");
        }
        for (own, own_field) in protected {
            check_apart(service, field, &whole.services[*own]);
            check_apart(&whole.services[*own], own_field, service);
            check_data(project, &whole, (own, own_field), name);
        }
    }
    for service in project.services.values_mut() {
        // The `links` of Docker's services give them aliases.
        service.networks.clone_from(&whole.services[&service.name].networks);
        service.protection.avoid.retain(|other| !in_docker.contains_key(other.as_str()));
    }
    if let Err(cycle) = order::sort(&whole.services, whole.services.keys())
        && let Some(field) = cycle.iter().find_map(|name| in_docker.get(name))
    {
        field.get("depends_on").as_ref().unwrap_or(field).refuse(order::describe_cycle(&cycle));
    }
    project.in_docker.whole = Some(whole.into());
}

/// Refuses what would need one kernel for a service and an `other` of the other engine.
fn check_apart(service: &Service, field: &Field<'_>, other: &Service) {
    let name = &other.name;
    let ties = [
        ("network_mode", service.network_of.as_ref() == Some(name)),
        ("volumes_from", service.volumes_from.iter().any(|from| from.service == *name)),
    ];
    for key in ties.into_iter().filter(|(_, is_tied)| *is_tied).filter_map(|(key, _)| field.get(key)) {
        key.refuse(format!(
            "`{name}` has the other engine, and so another kernel. Give both the same `x-lockstep.engine`"
        ));
    }
}

/// A path without symbolic links. Its end need not exist.
pub fn real(path: &Path) -> PathBuf {
    let resolved = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    // Joining an empty end has added a slash, with which no file is found.
    path.ancestors().find_map(resolved).map_or_else(|| path.into(), |real| real.components().collect())
}

/// Refuses data that a protected service and one in Docker would each have for itself.
fn check_data(project: &Project, whole: &Project, (own, field): (&str, &Field<'_>), other: &str) {
    let mounts = field.get("volumes");
    let mounts = mounts.as_ref().unwrap_or(field);
    let refuse = |what: String, advice: &str| {
        mounts.refuse(format!(
            "`{other}` runs in Docker and uses {what} too, but a VM has its own copy, so neither would see what the other \
             writes. Give both the same `x-lockstep.engine`{advice}"
        ));
    };
    let named = |service: &str| {
        let volumes = whole.services[service].volumes.iter().filter_map(|mount| whole.volumes.get(&mount.volume));
        BTreeSet::from_iter(volumes.filter(|it| it.host_directory.is_none() && !it.is_anonymous).map(|it| &it.name))
    };
    named(own).intersection(&named(other)).for_each(|name| refuse(format!("the volume `{name}`"), ""));
    let is_file = |path: &Path| field.report.locate(path).metadata().is_ok_and(|found| !found.is_dir());
    let directories = whole.needs[own].binds.iter().filter(|bind| !is_file(&bind.path));
    for (bind, other_bind) in directories.flat_map(|bind| whole.needs[other].binds.iter().map(move |it| (bind, it))) {
        let (ours, theirs) = (real(&bind.path), real(&other_bind.path));
        let is_written = !bind.read_only || (!other_bind.read_only && !field.report.locate(&other_bind.path).is_file());
        let shown = bind.path.display();
        // A monitor or a backup tool that reads the whole host only misses these data.
        let reads_around = other_bind.read_only && real(&project.directory).starts_with(&theirs) && theirs != ours;
        if !is_written || !(ours.starts_with(&theirs) || theirs.starts_with(&ours)) {
            continue;
        } else if reads_around {
            mounts.notice(format!("`{other}` runs in Docker, and will not see what `{own}` writes to {shown}"));
        } else {
            refuse(format!("the directory {shown}"), ", or mount it with `:ro` in both");
        }
    }
}
