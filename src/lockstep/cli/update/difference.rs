//! Says how two specifications of a VM differ. Variables and arguments may be secrets, so their values are not shown.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_cluster::records::Document;
use lockstep_cluster::spec::Spec;
use serde_json::Value;

/// The program's options whose values are shown.
const SHOWN: [&str; 5] = ["--volume", "--user", "--workdir", "--stop-signal", "--hostname"];

/// A setting's value, and whether it may be shown.
type Settings = BTreeMap<String, (String, bool)>;

/// A line for each setting that differs. What waits for the next boot of `old` does not count as its setting.
pub fn between(old: &Spec, new: &Spec) -> Vec<String> {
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
    names.into_iter().filter_map(line).collect()
}

fn settings(spec: &Spec) -> Settings {
    let (mut spec, mut settings) = (Spec { next_boot: None, previous: None, ..spec.clone() }, Settings::new());
    let restart = spec.restart_name();
    (spec.restart, spec.restart_policy) = (false, None);
    if let Some(guest) = &mut spec.guest {
        let arguments = std::mem::take(&mut guest.arguments);
        settings.extend((!arguments.is_empty()).then(|| ("arguments".into(), (format!("{arguments:?}"), false))));
        let mut words = std::mem::take(&mut guest.options).into_iter().peekable();
        while let Some(word) = words.next() {
            let (option, value) = match word.split_once('=') {
                Some((option, value)) => (option, value.to_owned()),
                None => (word.as_str(), words.next_if(|next| !next.starts_with("--")).unwrap_or_default()),
            };
            let name = match option {
                "--env" => format!("variable {}", value.split('=').next().unwrap_or_default()),
                _ => option.trim_start_matches('-').to_owned(),
            };
            let (all, _) = settings.entry(name).or_insert((String::new(), SHOWN.contains(&option)));
            *all = format!("{all} {value}").trim_start().to_owned();
        }
    }
    add("", &serde_json::from_slice(&spec.to_bytes()).expect("it is JSON"), &mut settings);
    settings.insert("restart".into(), (restart, true));
    settings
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
    use lockstep_cluster::spec::Guest;

    use super::*;

    #[test]
    fn each_change_is_named_and_no_secret() {
        let spec = |root: &str, options: &str, argument: &str, memory_mib| {
            let (options, arguments) = (options.split(' ').map(String::from).collect(), vec![argument.into()]);
            let guest = Some(Guest { root: Some(root.into()), options, arguments, ..Guest::default() });
            Spec { guest, memory_mib, ..Spec::default() }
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
    }
}
