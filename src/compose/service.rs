//! Reads one service.

use std::collections::BTreeMap;

use crate::dotenv::{self, Format};
use crate::field::Field;
use crate::interpolate::Variables;
use crate::resources::Resources;
use crate::{
    Build, Healthcheck, PullPolicy, Restart, Service, Test, keys, lan, limits, mounts, names, paths, ports, words,
};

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
        restart: restart_policy(field)
            .or(setting(field, "restart").and_then(|field| restart(&field)))
            .unwrap_or_default(),
        keeps_input: ["stdin_open", "tty"]
            .into_iter()
            .any(|key| setting(field, key).and_then(|it| it.boolean()) == Some(true)),
        stop_signal: field.string("stop_signal"),
        stop_grace_period: field.get("stop_grace_period").and_then(|field| field.duration()),
        memory_bytes: memory(field),
        shm_bytes: setting(field, "shm_size").and_then(|size| size.size()).filter(|bytes| *bytes != 0),
        oom_score_adj: setting(field, "oom_score_adj").and_then(|field| limits::oom_score_adj(&field)),
        read_only: setting(field, "read_only").and_then(|flag| flag.boolean()).unwrap_or(false),
        ulimits: limits::ulimits(field),
        sysctls: limits::sysctls(field),
        network_of: field.get("network_mode").and_then(|mode| Some(mode.node.text()?.strip_prefix("service:")?.into())),
        networks: networks(field, resources),
        dns: names::servers(field),
        dns_search: names::search_domains(field),
        extra_hosts: names::hosts(field),
        host_aliases: names::host_aliases(field),
        is_in_host_mode: field.get("network_mode").is_some_and(|mode| mode.node.text() == Some("host")),
        labels: labels(field),
        develop: crate::develop::read(name, field),
        ..Service::default()
    };
    mounts::read(field, &mut service, resources);
    lan::read(field, &mut service, &resources.networks);
    let is_internal = |key| resources.networks.get(key).is_some_and(|network| network.is_internal);
    if let Some(ports) = field.get("ports").filter(|_| !service.ports.is_empty() && !service.networks.is_empty())
        && service.networks.keys().all(is_internal)
    {
        ports.notice("ignored, as in Docker: all networks of the service are `internal`");
        service.ports.clear();
    }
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
            Some(0) => field.refuse("the command names this service, so it needs one replica"),
            Some(2..) => {
                field.refuse("a service is one VM, which its standby protects; write a service for each replica")
            }
            Some(1) | None => {}
        }
    }
}

/// Whether it is to have no container.
pub(crate) fn is_scaled_to_zero(service: &Field<'_>) -> bool {
    let counts = [service.get("scale"), service.get("deploy").and_then(|deploy| deploy.get("replicas"))];
    counts.iter().flatten().map(|count| count.node.text() == Some("0")).min().unwrap_or(false)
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
    if entry.get("required").and_then(|required| required.boolean()) == Some(false)
        && !entry.report.locate(&path).exists()
    {
        return None;
    }
    let text = paths::read_variables(&path, entry.report).map_or_else(|message| entry.absent(message), Some)?;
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

/// As in Docker Compose, it overrides `restart`.
fn restart_policy(service: &Field<'_>) -> Option<Restart> {
    let policy = service.section("deploy")?.section("restart_policy")?;
    // An empty one leaves `restart` as it is.
    policy.entries().next()?;
    let most = policy.get("max_attempts").and_then(|most| most.number()).filter(|most| *most != 0);
    let conditions = [
        ("none", Restart::No),
        ("no", Restart::No),
        ("on-failure", Restart::OnFailure(most)),
        ("any", Restart::Always),
        ("always", Restart::Always),
        ("unless-stopped", Restart::UnlessStopped),
    ];
    policy.get("condition").map_or(Some(Restart::Always), |condition| condition.choice(&conditions))
}

/// Invalid labels give only a warning, since most services run without them.
fn labels(service: &Field<'_>) -> BTreeMap<String, String> {
    let Some(all) = service.get("labels").filter(|all| !keys::is_empty(all)) else { return BTreeMap::new() };
    let is_valid = all.is_map()
        && all.entries().all(|(name, value)| {
            !name.is_empty() && !name.contains(['=', '\0']) && (value.is_null() || value.node.text().is_some())
        });
    if !is_valid {
        all.warn("ignored: expected a list of `NAME=VALUE`, or a mapping of names to strings");
        return BTreeMap::new();
    }
    service.pairs("labels").into_iter().map(|(name, value)| (name, value.unwrap_or_default())).collect()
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
        Some(mode) if mode.node.text() == Some("host") && networks.is_empty() => {
            mode.notice(
                "it gets an address of its own on the LAN, and reaches other services by name, not at `localhost`",
            );
            resources.network("default", service);
            networks.insert("default".to_owned(), Vec::new());
        }
        Some(mode) if matches!(mode.node.text(), Some("bridge" | "default")) && networks.is_empty() => {
            resources.implicit_network("bridge", &mode);
            networks.insert("bridge".to_owned(), Vec::new());
        }
        Some(mode) if !networks.is_empty() => mode.refuse("it contradicts `networks`"),
        Some(mode) if !mode.text().is_some_and(|text| text == "none" || text.starts_with("service:")) => mode.refuse(
            "only `none`, `bridge`, `host` and `service:NAME` are supported; remove it, and reach services by name",
        ),
        Some(mode) if service.list("ports").next().is_some() => mode.refuse("it contradicts `ports`"),
        None if networks.is_empty() => {
            resources.network("default", service);
            networks.insert("default".to_owned(), Vec::new());
        }
        Some(_) | None => {}
    }
    networks
}
