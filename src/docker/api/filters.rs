//! The parameter `filters`: a JSON object with a list or a set of values for each name.

use std::collections::BTreeMap;

use serde_json::Value;

use super::container::{Container, id_of};

pub const OF_CONTAINERS: &[&str] = &["health", "id", "label", "name", "network", "status"];
pub const OF_NETWORKS: &[&str] = &["driver", "id", "name", "scope"];
pub const OF_EVENTS: &[&str] = &["container", "event", "label", "scope", "type"];

#[derive(Default)]
pub struct Filters(BTreeMap<String, Vec<String>>);

/// Docker takes a regular expression. Clients use only its anchors.
fn has_name(name: &str, pattern: &str) -> bool {
    ["^", "^/"].iter().any(|start| format!("{start}{name}$").contains(pattern))
}

impl Filters {
    /// Refuses a filter that is not `known`.
    pub fn parse(text: Option<&str>, known: &[&str]) -> Result<Self, String> {
        let all: BTreeMap<String, Value> =
            serde_json::from_str(text.unwrap_or("{}")).map_err(|error| format!("invalid filters: {error}"))?;
        let filter = |(name, values): (String, Value)| {
            let values: Vec<String> = match values {
                _ if !known.contains(&name.as_str()) => {
                    return Err(format!("the filter `{name}` is not supported; there are {}", known.join(", ")));
                }
                Value::Object(set) => set.keys().cloned().collect(),
                list => serde_json::from_value(list).map_err(|error| format!("invalid filter `{name}`: {error}"))?,
            };
            match name == "name" && values.iter().any(|value| value.contains(|c| "*+?|([{\\".contains(c))) {
                true => Err("the filter `name` takes a part of a name, with `^` or `$`".to_owned()),
                false => Ok((name, values)),
            }
        };
        all.into_iter().map(filter).collect::<Result<_, _>>().map(Filters)
    }

    pub fn has(&self, name: &str) -> bool {
        self.0.get(name).is_some_and(|values| !values.is_empty())
    }

    /// Whether this filter is absent, or one of its values fits.
    fn any(&self, name: &str, fits: impl Fn(&str) -> bool) -> bool {
        !self.has(name) || self.0[name].iter().any(|value| fits(value))
    }

    pub fn admit_container(&self, container: &Container) -> bool {
        let (Container { id, listing, state, .. }, labels) = (container, container.labels());
        let has_label = |label: &String| match label.split_once('=') {
            Some((name, value)) => labels.get(name).is_some_and(|own| own == value),
            None => labels.contains_key(label),
        };
        self.0.get("label").into_iter().flatten().all(has_label)
            && self.any("health", |value| value == state.health().unwrap_or("none"))
            && self.any("id", |value| id.starts_with(value))
            && self.any("name", |value| has_name(&listing.name, value))
            && self.any("network", |value| listing.networks.iter().any(|name| name == value || id_of(name) == value))
            && self.any("status", |value| value == state.name())
    }

    pub fn admit_network(&self, name: &str) -> bool {
        self.any("driver", |value| value == "bridge")
            && self.any("id", |value| id_of(name).starts_with(value))
            && self.any("name", |value| has_name(name, value))
            && self.any("scope", |value| value == "local")
    }

    pub fn admit_event(&self, container: &Container, action: &str) -> bool {
        self.admit_container(container)
            && self.any("container", |value| container.listing.name == value || container.id.starts_with(value))
            && self.any("event", |value| action == value || action.split(':').next() == Some(value))
            && self.any("scope", |value| value == "local")
            && self.any("type", |value| value == "container")
    }
}
