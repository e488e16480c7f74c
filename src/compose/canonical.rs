//! The canonical form of a project, with the keys and long syntax of `docker compose config`.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Serialize;
use serde_json::{Value, json};

use crate::lan::{Macvlan, Subnet};
use crate::model::Declared;
use crate::relations::CONDITIONS;
use crate::schedule::{ScheduleSettings, Timing};
use crate::units::format_duration;
use crate::{
    FileMount, FileSource, Healthcheck, Port, Project, PullPolicy, Restart, Service, Test, VolumesFrom, service,
};

impl Project {
    /// The canonical form, as YAML. [`load`](crate::load) reads it back to an equal project, apart from
    /// [`Self::disabled`] and [`Self::warnings`]. Services that Docker runs are only merged and interpolated.
    pub fn to_yaml(&self) -> String {
        let options = serde_saphyr::ser_options! { prefer_block_scalars: false, compact_list_indent: false };
        serde_saphyr::to_string_with_options(&document(self), options).expect("all keys are strings")
    }

    /// The canonical form, as JSON. Like [`Self::to_yaml`], it ends with a line break.
    pub fn to_json(&self) -> String {
        let mut json = String::new();
        for c in serde_json::to_string_pretty(&document(self)).expect("all keys are strings").chars() {
            match c {
                // JSON allows these in a string, but it is read back as YAML, which does not.
                '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
                    json += &format!("\\u{:04x}", u32::from(c));
                }
                _ => json.push(c),
            }
        }
        json + "\n"
    }
}

type Section<'a> = BTreeMap<&'a str, Value>;

/// A struct keeps the sections in their usual order.
#[derive(Default, Serialize)]
struct Document<'a> {
    name: &'a str,
    services: Section<'a>,
    #[serde(skip_serializing_if = "Section::is_empty")]
    networks: Section<'a>,
    #[serde(skip_serializing_if = "Section::is_empty")]
    volumes: Section<'a>,
    #[serde(skip_serializing_if = "Section::is_empty")]
    secrets: Section<'a>,
    #[serde(skip_serializing_if = "Section::is_empty")]
    configs: Section<'a>,
    #[serde(rename = "x-lockstep", skip_serializing_if = "Section::is_empty")]
    own: Section<'a>,
}

fn document(project: &Project) -> Document<'_> {
    let mut document = Document { name: &project.name, ..Document::default() };
    for (name, service) in &project.services {
        document.services.insert(name, service_value(project, service));
        for file in &service.files {
            let Declared::Named { section, key, variable } = &file.declared else { continue };
            let section = if *section == "secrets" { &mut document.secrets } else { &mut document.configs };
            let value = match (variable, &file.source) {
                (Some(variable), _) => json!({ "environment": variable }),
                (None, FileSource::Path(file)) => json!({ "file": path(project.inputs.original(file)) }),
                (None, FileSource::Text(text)) => json!({ "content": text }),
            };
            section.insert(key, value);
        }
    }
    for (key, network) in &project.networks {
        let mut value =
            json!({ "name": network.name, "external": network.is_external, "internal": network.is_internal });
        if let Some(Macvlan { parent, subnets }) = &network.macvlan {
            let pool = |it: &Subnet| {
                compact(json!({ "subnet": format!("{}/{}", it.network, it.prefix), "gateway": it.gateway }))
            };
            value["driver"] = "macvlan".into();
            value["driver_opts"] = compact(json!({ "parent": parent }));
            value["ipam"] = compact(json!({ "config": Vec::from_iter(subnets.iter().map(pool)) }));
        }
        document.networks.insert(key, compact(value));
    }
    for (key, volume) in project.volumes.iter().filter(|(_, it)| !it.is_anonymous && it.host_directory.is_none()) {
        let size = volume.size_bytes.map(|bytes| bytes.to_string());
        let settings = compact(json!({ "size": size, "from": volume.initial_contents.as_deref().map(path) }));
        let value = json!({ "name": volume.name, "external": volume.is_external, "x-lockstep": settings });
        document.volumes.insert(key, compact(value));
    }
    if let Some(ScheduleSettings { timing, timezone, keep, to, env_file }) = &project.snapshots {
        let env_file = env_file.as_deref().map(|file| path(project.inputs.original(file)));
        let mut value = compact(json!({ "timezone": timezone, "keep": keep, "to": to, "env_file": env_file }));
        timing.iter().map(Timing::to_key).for_each(|(key, text)| value[key] = text.into());
        document.own.insert("snapshots", value);
    }
    for ((section, key), value) in &project.in_docker.written {
        let section = match *section {
            "services" => &mut document.services,
            "networks" => &mut document.networks,
            "volumes" => &mut document.volumes,
            "secrets" => &mut document.secrets,
            _ => &mut document.configs,
        };
        section.insert(key, value.clone());
    }
    let Document { services, volumes, secrets, configs, own, .. } = &mut document;
    [services, volumes, secrets, configs, own].into_iter().flat_map(Section::values_mut).for_each(escape);
    document
}

fn service_value(project: &Project, service: &Service) -> Value {
    let has_default_image =
        service.build.is_some() && service.image == service::default_image(&project.name, &service.name);
    let build = service.build.as_ref().map(|build| {
        let dockerfile = build.dockerfile.as_deref().unwrap_or("Dockerfile");
        let context = path(&build.context);
        compact(json!({ "context": context, "dockerfile": dockerfile, "target": build.target, "args": build.args }))
    });
    let depends_on = service.depends_on.iter().map(|(name, dependency)| {
        let condition =
            CONDITIONS.iter().find(|(_, condition)| *condition == dependency.condition).map(|(name, _)| name);
        let mut value = compact(json!({ "condition": condition, "restart": dependency.restarts }));
        value["required"] = dependency.is_required.into();
        (name, value)
    });
    let networks = service.networks.iter().filter(|_| !service.is_in_host_mode);
    let networks = networks.map(|(key, aliases)| (key, (!aliases.is_empty()).then(|| json!({ "aliases": aliases }))));
    let network_mode = service.network_of.as_ref().map_or("none".into(), |other| format!("service:{other}"));
    let network_mode =
        if service.is_in_host_mode { Some("host".into()) } else { service.networks.is_empty().then_some(network_mode) };
    let extra_hosts = service.extra_hosts.iter().map(|(name, address)| format!("{name}={address}"));
    let extra_hosts = extra_hosts.chain(service.host_aliases.iter().map(|name| format!("{name}=host-gateway")));
    let mut value = compact(json!({
        "build": build,
        "configs": grants(service, "configs"),
        "container_name": service.container_name,
        "depends_on": BTreeMap::from_iter(depends_on),
        "develop": compact(json!({ "watch": Vec::from_iter(service.develop.triggers.iter().map(trigger)) })),
        "dns": service.dns,
        "dns_search": service.dns_search,
        "environment": service.environment,
        "expose": service.expose,
        "extra_hosts": Vec::from_iter(extra_hosts),
        "hostname": service.hostname,
        "image": (!has_default_image).then_some(&service.image),
        "labels": service.labels,
        "mem_limit": service.memory_bytes.map(|bytes| bytes.to_string()),
        "network_mode": network_mode,
        "networks": BTreeMap::from_iter(networks),
        "ports": Vec::from_iter(service.ports.iter().map(port)),
        "pull_policy": pull_policy(service.pull_policy),
        "restart": restart(service.restart),
        "secrets": grants(service, "secrets"),
        "stdin_open": service.keeps_input,
        "stop_grace_period": service.stop_grace_period.map(format_duration),
        "stop_signal": service.stop_signal,
        "tmpfs": Vec::from_iter(service.tmpfs.iter().filter(|target| !target.contains(':'))),
        "user": service.user,
        "volumes": volumes(project, service),
        "volumes_from": Vec::from_iter(service.volumes_from.iter().map(volumes_from)),
        "working_dir": service.working_dir,
        "x-lockstep": protection(service),
    }));
    value.as_object_mut().expect("it is one").extend(kernel_keys(service));
    // These are kept even if they are empty.
    let check = service.healthcheck.as_ref().map(healthcheck);
    let kept =
        [("command", json!(service.command)), ("entrypoint", json!(service.entrypoint)), ("healthcheck", json!(check))];
    for (key, field) in kept.into_iter().filter(|(_, field)| !field.is_null()) {
        value[key] = field;
    }
    value
}

fn kernel_keys(service: &Service) -> serde_json::Map<String, Value> {
    let ulimits = service.ulimits.iter().map(|limit| match limit.numbers().map(|number| number as i64) {
        [_, soft, hard] if soft == hard => (limit.name(), json!(soft)),
        [_, soft, hard] => (limit.name(), json!({ "soft": soft, "hard": hard })),
    });
    let keys = compact(json!({
        "oom_score_adj": service.oom_score_adj,
        "read_only": service.read_only,
        "shm_size": service.shm_bytes.map(|bytes| bytes.to_string()),
        "sysctls": BTreeMap::from_iter(service.sysctls.iter().map(|sysctl| (sysctl.name(), sysctl.value()))),
        "ulimits": BTreeMap::from_iter(ulimits),
    }));
    keys.as_object().cloned().unwrap_or_default()
}

fn trigger(trigger: &crate::Trigger) -> Value {
    let action = crate::develop::ACTIONS.iter().find(|(_, action)| *action == trigger.action).map(|(name, _)| name);
    compact(json!({
        "action": action,
        "ignore": trigger.ignore,
        "include": trigger.include,
        "initial_sync": trigger.initial_sync,
        "path": path(&trigger.path),
        "target": trigger.target,
    }))
}

fn volumes_from(from: &VolumesFrom) -> String {
    format!("{}{}", from.service, if from.read_only { ":ro" } else { "" })
}

fn pull_policy(policy: PullPolicy) -> Option<&'static str> {
    match policy {
        PullPolicy::Missing => None,
        PullPolicy::Always => Some("always"),
        PullPolicy::Never => Some("never"),
        PullPolicy::Build => Some("build"),
    }
}

fn restart(policy: Restart) -> Option<String> {
    match policy {
        Restart::No => None,
        Restart::Always => Some("always".to_owned()),
        Restart::UnlessStopped => Some("unless-stopped".to_owned()),
        Restart::OnFailure(None) => Some("on-failure".to_owned()),
        Restart::OnFailure(Some(count)) => Some(format!("on-failure:{count}")),
    }
}

fn port(port: &Port) -> Value {
    compact(json!({
        "mode": "ingress",
        "host_ip": port.host_ip,
        "target": port.target,
        "published": port.published.map(|number| number.to_string()),
        "protocol": if port.is_udp { "udp" } else { "tcp" },
    }))
}

fn volumes(project: &Project, service: &Service) -> Vec<Value> {
    let volumes = service.volumes.iter().map(|mount| {
        let volume = project.volumes.get(&mount.volume);
        if let Some(mut source) = volume.and_then(|volume| volume.host_directory.clone()) {
            source.extend(&mount.subpath);
            return json!({ "type": "bind", "source": path(&source), "target": mount.target, "read_only": mount.read_only });
        }
        let is_anonymous = volume.is_some_and(|volume| volume.is_anonymous);
        let source = (!is_anonymous).then_some(&mount.volume);
        let volume = compact(json!({ "subpath": mount.subpath }));
        json!({ "type": "volume", "source": source, "target": mount.target, "read_only": mount.read_only, "volume": volume })
    });
    let binds = service.files.iter().filter_map(|file| match (&file.declared, &file.source) {
        (Declared::Bind, FileSource::Path(source)) => {
            let source = path(project.inputs.original(source));
            Some(json!({ "type": "bind", "source": source, "target": file.target, "read_only": !file.is_writable }))
        }
        _ => None,
    });
    let socket =
        |target| json!({ "type": "bind", "source": "/var/run/docker.sock", "target": target, "read_only": true });
    let binds = binds.chain(service.docker_sockets.iter().map(socket));
    // In `tmpfs`, a colon would start the options.
    let tmpfs = service.tmpfs.iter().filter(|target| target.contains(':'));
    volumes.chain(binds).chain(tmpfs.map(|target| json!({ "type": "tmpfs", "target": target }))).map(compact).collect()
}

fn grants(service: &Service, wanted: &str) -> Vec<Value> {
    let grant = |file: &FileMount| match &file.declared {
        Declared::Named { section, key, .. } if *section == wanted => Some(compact(json!({
            "source": key,
            "target": file.target,
            "uid": file.uid.map(|id| id.to_string()),
            "gid": file.gid.map(|id| id.to_string()),
            "mode": file.mode.map(|mode| format!("0{mode:o}")),
        }))),
        Declared::Named { .. } | Declared::Bind => None,
    };
    service.files.iter().filter_map(grant).collect()
}

fn healthcheck(check: &Healthcheck) -> Value {
    let test = check.test.as_ref().map(|test| match test {
        Test::Exec(words) => ["CMD"].into_iter().chain(words.iter().map(String::as_str)).collect(),
        Test::Shell(command) => vec!["CMD-SHELL", command],
    });
    compact(json!({
        "test": test,
        "interval": check.interval.map(format_duration),
        "timeout": check.timeout.map(format_duration),
        "start_period": check.start_period.map(format_duration),
        "start_interval": check.start_interval.map(format_duration),
        "retries": check.retries,
        "disable": check.is_disabled,
    }))
}

fn protection(Service { protection, address, socket_shows_all, .. }: &Service) -> Value {
    compact(json!({
        "address": address.as_ref().map(ToString::to_string),
        "backups": protection.backups,
        "docker_socket": socket_shows_all.map(|all| if all { "all" } else { "networks" }),
        "log_quorum": protection.log_quorum,
        "timeout": protection.timeout.map(format_duration),
        "cpu": protection.cpu,
        "verify_outputs": protection.verify_outputs,
        "avoid": protection.avoid,
        "require": protection.require,
        "vm": protection.vm,
    }))
}

fn path(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

/// Leaves out the keys that are null, false or empty.
fn compact(mut value: Value) -> Value {
    if let Value::Object(map) = &mut value {
        map.retain(|_, value| match value {
            Value::Null | Value::Bool(false) => false,
            Value::Array(items) => !items.is_empty(),
            Value::Object(map) => !map.is_empty(),
            Value::Bool(true) | Value::Number(_) | Value::String(_) => true,
        });
    }
    value
}

/// Doubles dollar signs, so that values are not interpolated again when they are read back.
fn escape(value: &mut Value) {
    match value {
        Value::String(text) => *text = text.replace('$', "$$"),
        Value::Array(items) => items.iter_mut().for_each(escape),
        Value::Object(map) => map.values_mut().for_each(escape),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
