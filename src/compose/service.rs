//! Reads one service.

use std::collections::BTreeMap;

use crate::dotenv::{self, Format};
use crate::field::Field;
use crate::interpolate::Variables;
use crate::resources::Resources;
use crate::{Build, Healthcheck, PullPolicy, Restart, Service, Test, mounts, paths, ports, words};

/// All of a service but what refers to other services.
pub(crate) fn read<'a>(project: &str, name: &str, field: &Field<'a>, resources: &mut Resources<'a>) -> Service {
    let image = field.string("image");
    if image.is_none() && field.get("build").is_none() {
        field.refuse("a service needs `image` or `build`");
    }
    check_replicas(field);
    let mut service = Service {
        name: name.to_owned(),
        container_name: setting(field, "container_name").and_then(|name| name.name()),
        image: image.unwrap_or_else(|| default_image(project, name)),
        build: field.section("build").and_then(|field| build(&field)),
        pull_policy: pull_policy(field).unwrap_or_default(),
        command: field.get("command").and_then(|field| words::read(&field)),
        entrypoint: field.get("entrypoint").and_then(|field| words::read(&field)),
        environment: environment(field),
        user: field.string("user"),
        working_dir: setting(field, "working_dir")
            .and_then(|field| field.parse("an absolute path", |path| path.starts_with('/').then(|| path.to_owned()))),
        hostname: field.string("hostname"),
        ports: ports::published(field),
        expose: ports::exposed(field),
        healthcheck: field.section("healthcheck").map(|field| healthcheck(&field)),
        restart: setting(field, "restart").and_then(|field| restart(&field)).unwrap_or_default(),
        stop_signal: field.string("stop_signal"),
        stop_grace_period: field.get("stop_grace_period").and_then(|field| field.duration()),
        memory_bytes: memory(field),
        networks: networks(field, resources),
        ..Service::default()
    };
    mounts::read(field, &mut service, resources);
    service
}

/// The names of images are in lower case.
pub(crate) fn default_image(project: &str, service: &str) -> String {
    format!("{project}-{service}").to_lowercase()
}

/// An empty string, as from `${NAME:-}`, leaves the default.
fn setting<'a>(service: &Field<'a>, key: &str) -> Option<Field<'a>> {
    service.get(key).filter(|field| field.node.text() != Some(""))
}

fn check_replicas(service: &Field<'_>) {
    let replicas = service.section("deploy").and_then(|deploy| deploy.get("replicas"));
    for field in [service.get("scale"), replicas].into_iter().flatten() {
        match field.number::<u64>() {
            Some(0) => field.refuse("a service is one VM; to leave it out, give it `profiles`"),
            Some(2..) => {
                field.refuse("a service is one VM, which its backup protects; write a service for each replica")
            }
            Some(1) | None => {}
        }
    }
}

fn build(field: &Field<'_>) -> Option<Build> {
    let context = match setting(field, "context") {
        Some(context) if context.text().is_some_and(|text| text.contains("://") || text.starts_with("git@")) => {
            return context.invalid("a remote context is not supported; clone it, and write its path");
        }
        Some(context) => context.host_path()?,
        None => field.resolve(".")?,
    };
    Some(Build {
        context,
        dockerfile: field.string("dockerfile").filter(|name| name != "Dockerfile"),
        target: field.string("target"),
        args: inherited(field, "args").into_iter().filter_map(|(name, value)| Some((name, value?))).collect(),
    })
}

fn pull_policy(service: &Field<'_>) -> Option<PullPolicy> {
    use PullPolicy::*;
    let field = setting(service, "pull_policy")?;
    let choices =
        [("missing", Missing), ("if_not_present", Missing), ("always", Always), ("never", Never), ("build", Build)];
    match field.choice(&choices)? {
        Build if service.get("build").is_none() => field.invalid("the service has no `build`"),
        policy => Some(policy),
    }
}

/// Pairs in which a name alone takes the value of that variable, if it is set.
fn inherited(field: &Field<'_>, key: &str) -> BTreeMap<String, Option<String>> {
    let mut pairs = field.pairs(key);
    if let Some(field) = field.get(key) {
        for (name, value) in pairs.iter_mut().filter(|(_, value)| value.is_none()) {
            *value = field.variable(name);
        }
    }
    pairs
}

fn environment(service: &Field<'_>) -> Variables {
    let pairs = inherited(service, "environment");
    let own: Variables = pairs.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))).collect();
    let mut variables = Variables::new();
    for entry in service.list("env_file") {
        env_file(&entry, &own, &mut variables);
    }
    variables.retain(|name, _| !pairs.contains_key(name));
    variables.extend(own);
    variables
}

fn env_file(entry: &Field<'_>, own: &Variables, variables: &mut Variables) -> Option<()> {
    let path = if entry.is_map() { entry.require("path")?.host_path()? } else { entry.host_path()? };
    let format = entry.get("format").and_then(|format| format.choice(&[("raw", Format::Raw)]));
    if entry.get("required").and_then(|required| required.boolean()) == Some(false) && !path.exists() {
        return None;
    }
    let text = paths::read(&path, entry.report).map_err(|message| entry.refuse(message)).ok()?;
    let origin = &entry.node.origin;
    let name = paths::short_name(&path, &origin.directory);
    dotenv::parse(&name, &text, format.unwrap_or(Format::Compose), &[&origin.variables, own], variables, entry.report)
        .map_err(|problem| entry.report.refuse(problem))
        .ok()
}

fn healthcheck(field: &Field<'_>) -> Healthcheck {
    // As in Docker, 0 stands for the image's value.
    let duration = |key| field.get(key).and_then(|field| field.duration()).filter(|duration| !duration.is_zero());
    let mut check = Healthcheck {
        test: None,
        interval: duration("interval"),
        timeout: duration("timeout"),
        start_period: duration("start_period"),
        start_interval: duration("start_interval"),
        retries: field.get("retries").and_then(|field| field.number()).filter(|retries| *retries != 0),
        is_disabled: field.flag("disable"),
    };
    if let Some(test) = field.get("test") {
        let words: Vec<&str> = match test.node.text() {
            Some(_) => ["CMD-SHELL"].into_iter().chain(test.text()).collect(),
            None => test.items().filter_map(|item| item.text()).collect(),
        };
        match &words[..] {
            [] => {}
            ["NONE", ..] => check.is_disabled = true,
            ["CMD", words @ ..] if !words.is_empty() => {
                check.test = Some(Test::Exec(words.iter().map(|word| word.to_string()).collect()));
            }
            ["CMD-SHELL", command, arguments @ ..] => {
                if !arguments.is_empty() {
                    test.warn("the shell runs only the first string after `CMD-SHELL`; join them, or write `CMD`");
                }
                check.test = Some(Test::Shell(command.to_string()));
            }
            _ => test.refuse("expected a string, `[CMD, PROGRAM, …]`, `[CMD-SHELL, COMMAND]` or `[NONE]`"),
        }
    }
    if check.is_disabled { Healthcheck { is_disabled: true, ..Healthcheck::default() } } else { check }
}

fn restart(field: &Field<'_>) -> Option<Restart> {
    field.parse("`no`, `always`, `unless-stopped` or `on-failure[:COUNT]`", |text| match text {
        "no" | "false" => Some(Restart::No),
        "always" => Some(Restart::Always),
        "unless-stopped" => Some(Restart::UnlessStopped),
        "on-failure" => Some(Restart::OnFailure(None)),
        // As in Docker, 0 is no limit.
        _ => {
            Some(Restart::OnFailure(Some(text.strip_prefix("on-failure:")?.parse().ok()?).filter(|count| *count != 0)))
        }
    })
}

fn memory(service: &Field<'_>) -> Option<u64> {
    let bytes = |field: Option<Field<'_>>| field?.size().filter(|bytes| *bytes != 0);
    let limits = service.section("deploy").and_then(|deploy| deploy.section("resources")?.section("limits"));
    match (bytes(service.get("mem_limit")), bytes(limits.and_then(|limits| limits.get("memory")))) {
        (Some(one), Some(other)) if one != other => {
            service.get("mem_limit")?.invalid("it differs from `deploy.resources.limits.memory`; keep one of them")
        }
        (one, other) => one.or(other),
    }
}

fn networks(service: &Field<'_>, resources: &mut Resources<'_>) -> BTreeMap<String, Vec<String>> {
    let mut networks = BTreeMap::new();
    for (key, field) in service.map("networks") {
        resources.network(key, &field);
        let aliases = field.mapping().into_iter().flat_map(|field| field.list("aliases"));
        networks.insert(key.to_owned(), aliases.filter_map(|alias| alias.name()).collect());
    }
    match setting(service, "network_mode") {
        Some(mode) if mode.text() != Some("none") => mode.refuse(
            "only `none` is supported, as a VM has its own network stack; remove it, publish `ports`, and reach other \
             services by their names",
        ),
        Some(mode) if !networks.is_empty() => mode.refuse("`none` contradicts `networks`"),
        Some(mode) if service.list("ports").next().is_some() => mode.refuse("`none` contradicts `ports`"),
        None if networks.is_empty() => {
            resources.network("default", service);
            networks.insert("default".to_owned(), Vec::new());
        }
        Some(_) | None => {}
    }
    networks
}
