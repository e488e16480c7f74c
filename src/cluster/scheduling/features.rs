//! What agents can do and specifications need, by name.
//!
//! Each setting of a program is a feature with the name of its option, so its row declares both. An agent announces its
//! features in a label. Those that are older than that label follow from [its release](released).

mod released;

use std::fmt;

use lockstep_replication::Method;

use crate::records::Host;
use crate::spec::program::Container;
use crate::spec::{Card, Guest, Spec};
use crate::state::View;

/// Its value has the names, separated by `+`.
const LABEL: &str = "lockstep-features";

/// Something that not every release can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Feature {
    name: &'static str,
    /// `None`: users know it as the option of that name.
    description: Option<&'static str>,
}

impl Feature {
    pub const IMAGES: Self = Self::described("images", "images of other hosts");
    pub const PORTS: Self = Self::described("ports", "published ports");
    pub const RECORDINGS: Self = Self::described("recordings", "--keep-last");
    pub const RESTART_POLICIES: Self = Self::described("restart-policies", "this policy of --restart");
    pub const MEMORY_LIMITS: Self = Self::described("mem-limit", "`mem_limit` in a shared VM");
    const NETWORKS: Self = Self::described("networks", "networks");
    const ON_DEMAND: Self = Self::described("on-demand", "checkpoint=on-demand");
    const FILES_IN_VOLUMES: Self = Self::described("files-in-volumes", "files inside volumes");

    const DESCRIBED: [Self; 10] = [
        Self::IMAGES,
        Self::PORTS,
        Self::RECORDINGS,
        Self::RESTART_POLICIES,
        Self::MEMORY_LIMITS,
        Self::NETWORKS,
        Self::ON_DEMAND,
        Self::FILES_IN_VOLUMES,
        Self::described("compose-service", "Compose"),
        Self::described("pod", "services that share a VM"),
    ];

    const fn described(name: &'static str, description: &'static str) -> Self {
        Feature { name, description: Some(description) }
    }

    /// That of the setting whose option has this name.
    pub fn of_setting(name: &'static str) -> Self {
        Self::DESCRIBED.into_iter().find(|it| it.name == name).unwrap_or(Feature { name, description: None })
    }

    /// Whether it is newer than the label, so that an agent without it cannot even read a specification with it.
    pub fn is_announced(self) -> bool {
        released::has(&Host::default(), self.name).is_none()
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.description {
            Some(description) => f.write_str(description),
            None => write!(f, "--{}", self.name),
        }
    }
}

/// An agent lacks a feature.
#[derive(Debug, thiserror::Error)]
#[error("the agent of {host} is too old for {feature}: upgrade it first")]
pub(crate) struct Lack {
    pub host: String,
    pub feature: Feature,
}

/// The label of this release's agents.
pub(crate) fn label() -> (String, String) {
    let mut all = Vec::from_iter(Container::default().settings().iter().map(|it| Feature::of_setting(it.name)));
    all.retain(|feature| feature.description.is_none());
    let announced = all.into_iter().chain(Feature::DESCRIBED).filter(|feature| feature.is_announced());
    (LABEL.into(), Vec::from_iter(announced.map(|feature| feature.name)).join("+"))
}

/// What an agent needs to boot this VM.
pub(crate) fn needed_by(spec: &Spec) -> anyhow::Result<Vec<Feature>> {
    let program = spec.guest.as_ref().map(Guest::program).transpose()?.unwrap_or_default();
    let others = [
        (Feature::NETWORKS, spec.net.as_ref().and_then(Card::membership).is_some()),
        (Feature::ON_DEMAND, spec.method == Method::ON_DEMAND),
        (Feature::FILES_IN_VOLUMES, program.has_files_in_volumes(spec.disk_images())?),
    ];
    let others = others.into_iter().filter_map(|(feature, is_needed)| is_needed.then_some(feature));
    Ok(program.used_settings().into_iter().map(Feature::of_setting).chain(others).collect())
}

/// Fails unless this agent has all `needed` features.
pub(crate) fn check(agent: &Host, needed: &[Feature]) -> Result<(), Lack> {
    let announces = |name| agent.labels.get(LABEL).is_some_and(|names| names.split('+').any(|it| it == name));
    let lacking = needed.iter().find(|it| !released::has(agent, it.name).unwrap_or_else(|| announces(it.name)));
    lacking.map_or(Ok(()), |&feature| Err(Lack { host: agent.name.clone(), feature }))
}

/// The same for all agents that run.
pub(crate) fn check_all(view: &View, needed: &[Feature]) -> Result<(), Lack> {
    view.hosts.values().filter_map(|host| host.record.as_ref()).try_for_each(|agent| check(agent, needed))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn agent(version: &str) -> Host {
        Host { name: "a".into(), program: version.into(), ..Host::default() }
    }

    #[test]
    fn what_an_older_agent_could_not_boot_is_refused_by_name() {
        for (option, version, named) in [
            ("--tmpfs=/run", "0.1.0", "--tmpfs"),
            ("--pod=a:image=x", "0.4.0", "services that share a VM"),
            ("--read-only", "0.4.0", "--read-only"),
            ("--pod=a:mem-limit=300", "0.5.0", "`mem_limit` in a shared VM"),
        ] {
            let guest = Some(Guest { options: vec![option.into()], ..Guest::default() });
            let needed = needed_by(&Spec { guest, ..Spec::default() }).unwrap();
            let refusal = check(&agent(version), &needed).unwrap_err().to_string();
            assert_eq!(refusal, format!("the agent of a is too old for {named}: upgrade it first"));
            check(&Host { labels: [label()].into(), ..agent(env!("CARGO_PKG_VERSION")) }, &needed).unwrap();
        }
    }

    #[test]
    fn a_new_setting_needs_no_declaration_but_its_row() {
        assert!(check(&agent("0.5.0"), &[Feature::of_setting("timezone")]).is_err());
        let names = Vec::from_iter(Container::default().settings().iter().map(|setting| setting.name));
        let of_0_5 = names.into_iter().filter(|name| check(&agent("0.5.0"), &[Feature::of_setting(name)]).is_ok());
        assert_eq!(of_0_5.count(), 42, "the settings of release 0.5");
    }
}
