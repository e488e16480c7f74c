//! Says how two specifications of a VM differ. Variables and arguments may be secrets, so their values are not shown.

use super::Image;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_hypervisor::settings::{Setting, Table};
use serde_json::Value;

use super::VmSpec;
use super::options::Options;
use super::program::Variable;

/// A setting's value, and whether it may be shown.
type Settings = BTreeMap<String, (String, bool)>;

const ORIGIN: &str = "image digest";
const FILES: &str = "image files";

/// A line for each setting that differs. What waits for the next boot of `old` does not count as its setting.
pub fn between(old: &VmSpec, new: &VmSpec) -> Vec<String> {
    let (old_versions, new_versions) = (old.versions(), new.versions());
    let [old, new] = [old, new].map(settings);
    let names: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
    let line = |name: &String| match (old.get(name), new.get(name)) {
        (old, new) if old == new => None,
        (Some((old, true)), Some((new, true))) => Some(format!("{name}: {old} -> {new}")),
        (Some(_), Some(_)) => Some(format!("{name}: changed")),
        (None, Some((new, true))) => Some(format!("{name}: {new}")),
        (None, _) => Some(format!("{name}: set")),
        (Some((old, true)), None) => Some(format!("{name}: removed (was {old})")),
        (Some(_), None) => Some(format!("{name}: removed")),
    };
    // A new container image implies new files.
    let has_new_origin = old.get(ORIGIN) != new.get(ORIGIN);
    let lines = Vec::from_iter(names.into_iter().filter(|name| !has_new_origin || *name != FILES).filter_map(line));
    if lines.is_empty() && old_versions != new_versions { vec!["container: created anew".into()] } else { lines }
}

/// The differences between two specifications, in a few words.
pub(super) fn kinds(old: &VmSpec, new: &VmSpec) -> Vec<&'static str> {
    const OPTIONS: &str = "program's options";
    /// Each with the first words of its lines.
    const KINDS: [(&str, &[&str]); 12] = [
        ("guest", &["name"]),
        ("root image", &["root", "image"]),
        ("program", &["arguments"]),
        (OPTIONS, &[]),
        ("processor", &["cpu"]),
        ("memory", &["memory"]),
        ("disk", &["disk"]),
        ("network card", &["net"]),
        ("heartbeat", &["heartbeat"]),
        ("time-out", &["timeout"]),
        ("method of protection", &["method"]),
        ("log", &["log"]),
    ];
    let kind = |name: &String| {
        let word = name.split(' ').next().unwrap_or_default();
        KINDS.iter().find(|(_, words)| words.contains(&word)).map_or(OPTIONS, |(kind, _)| *kind)
    };
    let is_recreated = old.versions() != new.versions();
    let [old, new] = [old, new].map(settings);
    let mut changed =
        BTreeSet::from_iter(old.keys().chain(new.keys()).filter(|it| old.get(*it) != new.get(*it)).map(kind));
    changed.extend((changed.is_empty() && is_recreated).then_some(OPTIONS));
    KINDS.into_iter().map(|(kind, _)| kind).filter(|kind| changed.contains(kind)).collect()
}

fn settings(spec: &VmSpec) -> Settings {
    let (mut spec, mut settings) = (VmSpec { next_boot: None, previous: None, ..spec.clone() }, Settings::new());
    let restart = spec.restart_name();
    (spec.restart, spec.restart_policy) = (false, None);
    if let Some(guest) = &mut spec.guest {
        let arguments = std::mem::take(&mut guest.arguments);
        settings.extend((!arguments.is_empty()).then(|| ("arguments".into(), (format!("{arguments:?}"), false))));
        if let Some(Image { id, origin, is_file }) = guest.image.take() {
            settings.insert(FILES.into(), (format!("{id:?} {is_file}"), false));
            if let Some(origin) = origin {
                let digest = origin.rsplit('@').next().unwrap_or_default();
                settings.insert(ORIGIN.into(), (digest.into(), true));
                settings.extend(guest.root.take().map(|name| ("image".into(), (name, true))));
            }
        }
        add_options(Arc::unwrap_or_clone(std::mem::take(&mut guest.options)), &mut settings);
    }
    // What this release cannot decode is compared as a whole.
    settings.extend(spec.undecoded.take().map(|it| ("options".into(), (format!("{it:?}"), false))));
    add("", &spec.without_variables(), &mut settings);
    settings.insert("restart".into(), (restart, true));
    settings
}

fn add_options(mut options: Options, settings: &mut Settings) {
    let program = &mut options.program;
    for Variable { name, value } in std::mem::take(&mut program.env) {
        settings.insert(format!("variable {name}"), (format!("{value:?}"), false));
    }
    // These follow from the other settings.
    for (_, own) in program.services_mut() {
        (own.instance, own.image_digest, own.files_digest, own.sole_restart) = Default::default();
    }
    for mut container in std::mem::take(&mut program.containers) {
        add_fields(&format!("{}: ", container.name), container.settings(), settings);
    }
    // Those are started and stopped while the guest runs.
    program.started.clear();
    add_fields("", options.settings(), settings);
}

fn add_fields(prefix: &str, fields: Vec<Setting>, settings: &mut Settings) {
    for Setting { name, field, is_shown, .. } in fields {
        let values: Vec<String> = field.values().into_iter().map(Option::unwrap_or_default).collect();
        settings.extend((!values.is_empty()).then(|| (format!("{prefix}{name}"), (values.join(" "), is_shown))));
    }
}

/// Adds the fields of a specification by their paths, so that no field can be forgotten here.
fn add(path: &str, value: &Value, settings: &mut Settings) {
    let text = match value {
        Value::Object(fields) => {
            let above = if path == "guest" { "" } else { path };
            return fields
                .iter()
                .for_each(|(name, value)| add(format!("{above} {name}").trim_start(), value, settings));
        }
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        Value::Array(values) if values.is_empty() => String::new(),
        Value::Array(_) | Value::Bool(_) | Value::Number(_) => value.to_string(),
    };
    if !text.is_empty() {
        settings.insert(path.replace('_', " "), (text, true));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Guest;

    #[test]
    fn each_change_is_named_and_no_secret() {
        let spec = |root: &str, options: &str, argument: &str, memory_mib| {
            let (options, arguments) = (
                Options::parse(&Vec::from_iter(options.split(' ').map(String::from))).unwrap().into(),
                vec![argument.into()],
            );
            let guest = Some(Guest { root: Some(root.into()), options, arguments, ..Guest::default() });
            VmSpec { guest, memory_mib, ..VmSpec::default() }
        };
        let old = spec("/v1", "--env A=secret1 --env B=secret2 --env C=same --user 7", "secret3", 300);
        let new = spec("/v2", "--env A=secret4 --env C=same --env D=secret5 --volume d:/d", "secret6", 400);
        let expected = [
            "arguments: changed",
            "memory mib: 300 -> 400",
            "root: /v1 -> /v2",
            "user: removed (was 7)",
            "variable A: changed",
            "variable B: removed",
            "variable D: set",
            "volume: d:/d",
        ];
        assert_eq!(between(&old, &new), expected);
        assert!(between(&old.until_boot_of(&new), &old).is_empty());

        let mut other = VmSpec { method: lockstep_replication::Method::ON_DEMAND, timeout_ms: 77, ..old.clone() };
        other.guest.as_mut().unwrap().cpu = Some("x86-64-v2".parse().unwrap());
        assert_eq!(old.until_boot_of(&other).pending_changes(), ["processor", "time-out", "method of protection"]);
    }
}
