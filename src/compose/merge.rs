//! Compose's rules for merging files.
//!
//! Mappings are merged and lists are appended. The readers of ports and mounts then keep the last of equal entries.

use std::collections::BTreeMap;

use crate::node::{Node, Tag, Value};

/// Gives one form to the keys that have two, so that a list can be merged with a mapping.
pub(crate) fn unify(root: &mut Node) {
    with(root, "x-lockstep", |settings| with(settings, "require", pairs_to_map));
    for service in root.get_mut("services").map(Node::children_mut).unwrap_or_default() {
        with(service, "environment", pairs_to_map);
        with(service, "labels", pairs_to_map);
        with(service, "sysctls", pairs_to_map);
        with(service, "x-lockstep", |settings| with(settings, "require", pairs_to_map));
        with(service, "env_file", text_to_list);
        with(service, "tmpfs", text_to_list);
        with(service, "dns", text_to_list);
        with(service, "dns_search", text_to_list);
        with(service, "extra_hosts", hosts_to_list);
        with(service, "networks", |node| list_to_map(node, |name| (name, None)));
        with(service, "depends_on", dependencies_to_map);
        with(service, "build", |build| {
            if build.text().is_some() {
                build.value = Value::Map([("context".to_owned(), build.with(build.value.clone()))].into());
            }
            with(build, "args", pairs_to_map);
        });
    }
}

fn with(node: &mut Node, key: &str, change: impl FnOnce(&mut Node)) {
    node.get_mut(key).map(change);
}

fn text_to_list(node: &mut Node) {
    if node.text().is_some() {
        node.value = Value::List(vec![node.with(node.value.clone())]);
    }
}

/// A name may have a list of addresses. A mapping with anything but strings stays, and is refused by its reader.
fn hosts_to_list(node: &mut Node) {
    let Value::Map(map) = &node.value else { return };
    let entry = |(name, value): (&String, &Node)| {
        let addresses = match &value.value {
            Value::List(items) => items.iter().map(Node::text).collect::<Option<Vec<_>>>()?.join(","),
            _ => value.text()?.to_owned(),
        };
        Some(value.with(Value::Text(format!("{name}={addresses}"))))
    };
    if let Some(items) = map.iter().filter(|(_, value)| value.tag != Tag::Reset).map(entry).collect() {
        node.value = Value::List(items);
    }
}

fn pairs_to_map(node: &mut Node) {
    list_to_map(node, |pair| pair.split_once('=').map_or((pair, None), |(name, value)| (name, Some(value))));
}

/// A list with anything but strings stays, and is refused by its reader.
fn list_to_map(node: &mut Node, split: fn(&str) -> (&str, Option<&str>)) {
    let Value::List(items) = &node.value else { return };
    let entry = |item: &Node| {
        let (name, value) = split(item.text()?);
        let value = value.map_or(Value::Null, |value| Value::Text(value.to_owned()));
        Some((name.to_owned(), Node { tag: item.tag, ..item.with(value) }))
    };
    if let Some(map) = items.iter().map(entry).collect() {
        node.value = Value::Map(map);
    }
}

/// A name in a list means the default condition, which replaces that of an earlier file.
fn dependencies_to_map(node: &mut Node) {
    if matches!(node.value, Value::List(_)) {
        list_to_map(node, |name| (name, None));
        for dependency in node.map_mut().into_iter().flat_map(BTreeMap::values_mut) {
            let entry = |(key, text): (&str, &str)| (key.to_owned(), dependency.with(Value::Text(text.to_owned())));
            dependency.value = Value::Map([("condition", "service_started"), ("required", "true")].map(entry).into());
        }
    }
}

/// Merges a later file's value into `base`, which is at the keys `path`. What is `!reset` stays until [`prune`].
pub(crate) fn merge(base: &mut Node, later: Node, path: &[&str]) {
    let is_replaced = matches!(
        path,
        ["services", _, "command" | "entrypoint"]
            | ["services", _, "healthcheck", "test"]
            | ["services", _, "environment" | "labels" | "ulimits", _]
            | ["services", _, "build", "args", _]
    );
    if is_replaced || later.tag != Tag::Merge || base.tag == Tag::Reset {
        *base = later;
        return;
    }
    match (&mut base.value, later.value) {
        (_, Value::Null) => {}
        (Value::List(items), Value::List(more)) => items.extend(more),
        (Value::Map(map), Value::Map(more)) => {
            for (key, node) in more {
                match map.get_mut(&key) {
                    Some(earlier) => merge(earlier, node, &[path, &[&key]].concat()),
                    None => _ = map.insert(key, node),
                }
            }
        }
        (_, value) => *base = Node { value, ..later },
    }
}

/// Removes what is `!reset`, and forgets `!override`.
pub(crate) fn prune(node: &mut Node) {
    node.tag = Tag::Merge;
    match &mut node.value {
        Value::List(items) => items.retain(|item| item.tag != Tag::Reset),
        Value::Map(map) => map.retain(|_, value| value.tag != Tag::Reset),
        Value::Null | Value::Text(_) | Value::Typed { .. } => {}
    }
    node.children_mut().into_iter().for_each(prune);
}
