//! Reads the merged tree into a project: which services are enabled, and whether they fit together.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use crate::assemble::{Assembler, Files};
use crate::discover::{self, Found};
use crate::error::{Problem, Report};
use crate::field::Field;
use crate::keys::{self, Use};
use crate::relations::{self, Names};
use crate::resources::{self, Resources};
use crate::{
    Project, Protection, Service, Source, blame, directories, engines, groups, host_keys, kept_files, order,
    protection, schedule, service,
};

const MAX_SERVICES: usize = 1000;

/// The project is complete only if nothing was refused in `report`. Also returns the refusals that concern no service.
pub(crate) fn read(source: &Source, report: &Report) -> Result<(Project, Vec<String>), Problem> {
    let Found { name, has_explicit_name, files, directory, variables } = discover::project(source, report)?;
    let files = Files { paths: &files, directory: &directory, variables: Rc::new(variables), named_by: None };
    let tree = Assembler { working_directory: &source.working_directory, report }.tree(&files, 0)?;
    let root = Field::new(&tree, String::new(), report);
    keys::check(&root, "", Use::Used);
    // `discover` has taken the value, but has not checked its type.
    root.string("name");

    let is_default = engines::is_docker(&root) == Some(true);
    let is_in_docker = |service: &Field<'_>| engines::is_docker(service).unwrap_or(is_default);
    let declared = resources::declarations(&root, "services", |service| !is_in_docker(service));
    if declared.is_empty() {
        return Err(root.problem("the project has no `services`"));
    } else if declared.len() > MAX_SERVICES {
        return Err(root.problem(format!("a project has at most {MAX_SERVICES} services")));
    }
    let active = active_profiles(source, files.variables.get("COMPOSE_PROFILES"), &declared, report);
    let (mut enabled, mut disabled): (BTreeMap<_, _>, BTreeMap<_, _>) = declared.into_iter().partition(|(_, field)| {
        let profiles = profiles(field);
        profiles.is_empty() || active.contains("*") || !profiles.is_disjoint(&active)
    });
    let mut scaled_to_zero = BTreeSet::new();
    let is_named = |name: &str| source.services.iter().any(|named| named == name);
    for (name, field) in enabled
        .extract_if(.., |name, field| service::is_scaled_to_zero(field) && !is_named(name) && !is_in_docker(field))
    {
        scaled_to_zero.insert(name.to_owned());
        disabled.insert(name, field);
    }
    let mut project = Project {
        name,
        has_explicit_name,
        directory,
        disabled: disabled.keys().map(|name| (*name).to_owned()).collect(),
        scaled_to_zero,
        snapshots: schedule::read(&root),
        ..Project::default()
    };
    let (in_docker, protected) = enabled.clone().into_iter().partition(|(_, field)| is_in_docker(field));
    let mut whole = project.clone();
    read_services(&mut project, &root, (&protected, &enabled), &disabled)?;
    if protected.len() < enabled.len() {
        // Docker Compose judges the keys of its services.
        let unheard = report.unheard();
        let all =
            enabled.iter().map(|(name, field)| (*name, Field::new(field.node, String::new(), &unheard))).collect();
        read_services(&mut whole, &Field::new(&tree, String::new(), &unheard), (&all, &all), &disabled)?;
        engines::add(&mut project, whole, &root, (&protected, &in_docker));
    }
    let refusals = blame::assign(&mut project, &protected, report);
    project.inputs = Arc::new(report.inputs.take());
    project.in_docker.whole.iter_mut().for_each(|whole| whole.inputs = project.inputs.clone());
    Ok((project, refusals))
}

/// Adds these `fields` of the `enabled` services to the project, with all that they use.
fn read_services<'a>(
    project: &mut Project,
    root: &Field<'a>,
    (fields, enabled): (&BTreeMap<&'a str, Field<'a>>, &BTreeMap<&'a str, Field<'a>>),
    disabled: &BTreeMap<&str, Field<'_>>,
) -> Result<(), Problem> {
    let names = Names { enabled, disabled: &project.disabled, scaled_to_zero: &project.scaled_to_zero };
    let defaults = protection::read(root, Protection::default(), &names);
    let defaults_bytes = root.node.get("x-lockstep").map_or(0, |node| node.bytes());
    let mut resources = Resources::new(root, &project.name);
    let mut services = BTreeMap::new();
    for (key, field) in fields {
        root.report.spend(defaults_bytes).map_err(|message| field.problem(message))?;
        keys::check(field, "services.*", Use::Used);
        let mut service = service::read(&project.name, key, field, &mut resources);
        service.protection = protection::read(field, defaults.clone(), &names);
        service.protection.avoid.retain(|other| other != key);
        services.insert(service.name.clone(), service);
    }
    directories::read(&mut services, disabled, &mut resources, &project.directory);
    relations::read(&mut services, &names);
    check_together(&services, fields);
    let Resources { networks, volumes, .. } = resources;
    (project.services, project.networks, project.volumes) = (services, networks, volumes);
    project.needs = host_keys::read(root, fields);
    groups::read(project, fields);
    kept_files::read(project, fields);
    Ok(())
}

fn profiles<'a>(service: &Field<'a>) -> BTreeSet<&'a str> {
    service.list("profiles").filter_map(|profile| profile.text()).collect()
}

fn active_profiles<'a>(
    source: &'a Source,
    variable: Option<&'a String>,
    services: &BTreeMap<&str, Field<'a>>,
    report: &Report,
) -> BTreeSet<&'a str> {
    let mut active: BTreeSet<_> = match variable {
        Some(list) if source.profiles.is_empty() => list.split(',').map(str::trim).collect(),
        _ => source.profiles.iter().map(String::as_str).collect(),
    };
    for name in &source.services {
        match services.get(name.as_str()).map(profiles) {
            Some(own) if own.is_disjoint(&active) => active.extend(own),
            Some(_) => {}
            None => report.refuse(Problem::new(None, order::no_such_service(name, services.keys().copied()))),
        }
    }
    active
}

fn check_together(services: &BTreeMap<String, Service>, fields: &BTreeMap<&str, Field<'_>>) {
    let refuse = |service: &str, key: &str, message: String| {
        fields[service].get(key).as_ref().unwrap_or(&fields[service]).refuse(message);
    };
    let mut container_names = BTreeMap::new();
    for service in services.values() {
        if let Some(name) = &service.container_name
            && let Some(other) = container_names.insert(name, &service.name)
        {
            refuse(&service.name, "container_name", format!("`{other}` has the name `{name}` too"));
        }
    }
    if let Err(cycle) = order::sort(services, services.keys()) {
        refuse(cycle[0], "depends_on", order::describe_cycle(&cycle));
    }
}
