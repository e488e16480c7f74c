//! The [features](lockstep_transport::features) that agents have and specifications need.
//!
//! Each setting is a feature with the name of its option, so its row declares both. An agent announces its features in
//! a label. Those that are older than that label follow from [its release](released).

mod released;

use std::collections::BTreeSet;

use lockstep_hypervisor::settings::Table;
use lockstep_replication::Method;
use lockstep_spec::options::Options;
use lockstep_spec::program::Container;
use lockstep_spec::{Card, Guest, Spec};
pub use lockstep_transport::features::Feature;
use lockstep_transport::features::{Features, Lack};

use crate::records::Host;
use crate::state::View;

const LABEL: &str = "lockstep-features";

/// Whether it is newer than the label, so that an agent without it cannot even read a specification with it.
pub fn is_announced(feature: Feature) -> bool {
    !released::ALL.has(feature)
}

/// The names of all settings.
fn setting_names() -> BTreeSet<&'static str> {
    Container::default().settings().iter().chain(&Options::default().settings()).map(|setting| setting.name).collect()
}

/// The label of this release's agents.
pub fn label() -> (String, String) {
    let mut all = Vec::from_iter(setting_names().into_iter().map(Feature::of_setting));
    all.extend(Feature::OF_AGENTS);
    (LABEL.into(), Features::from_iter(all.into_iter().filter(|feature| is_announced(*feature))).to_string())
}

/// What an agent needs to boot this VM.
pub fn needed_by(spec: &Spec) -> anyhow::Result<Vec<Feature>> {
    let options = spec.guest.as_ref().map(Guest::parsed_options).transpose()?.unwrap_or_default();
    let others = [
        (Feature::NETWORKS, spec.net.as_ref().and_then(Card::membership).is_some()),
        (Feature::ON_DEMAND, spec.method == Method::ON_DEMAND),
        (Feature::FILES_IN_VOLUMES, options.program.has_files_in_volumes(spec.disk_images())?),
    ];
    let others = others.into_iter().filter_map(|(feature, is_needed)| is_needed.then_some(feature));
    Ok(options.used().into_iter().map(Feature::of_setting).chain(others).collect())
}

/// Fails unless this agent has all `needed` features.
pub fn check(agent: &Host, needed: &[Feature]) -> Result<(), Lack> {
    let announced = agent.labels.get(LABEL).map(|names| Features::parse(names)).unwrap_or_default();
    released::features(agent).and(announced).check(needed, "agent", &agent.name)
}

/// The same for all agents that run.
pub fn check_all(view: &View, needed: &[Feature]) -> Result<(), Lack> {
    view.hosts.values().filter_map(|host| host.record.as_ref()).try_for_each(|agent| check(agent, needed))
}

/// Whether all agents that run boot a VM again although no host can be its backup. Those up to release 0.6 wait for one.
pub fn all_reboot_alone(view: &View) -> bool {
    check_all(view, &[Feature::REBOOT_ALONE]).is_ok()
}

/// Whether a process of this version still waits for hosts that later ones do without. A replica's record has no features.
pub(super) fn is_of_0_6(version: &str) -> bool {
    version.starts_with("0.6.")
}

/// Whether an agent of this version keeps its VMs' backups even if another VM needs their room.
pub(super) fn is_before_0_8(version: &str) -> bool {
    let minor = version.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    minor.is_some_and(|minor| minor < 8)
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
            ("--address=dhcp", "0.5.0", "--address"),
            ("--verify-outputs", "0.5.0", "--verify-outputs"),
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
    fn an_agent_of_release_0_6_does_not_reboot_a_vm_alone() {
        let mut view = View::default();
        view.hosts.entry("a".into()).or_default().record = Some(Host { labels: [label()].into(), ..agent("0.7.0") });
        assert!(all_reboot_alone(&view));
        view.hosts.entry("b".into()).or_default().record = Some(agent("0.6.0"));
        assert!(!all_reboot_alone(&view));
    }

    #[test]
    fn a_new_setting_needs_no_declaration_but_its_row() {
        assert!(check(&agent("0.5.0"), &[Feature::of_setting("timezone")]).is_err());
        let names = setting_names();
        let of_0_5 = names.into_iter().filter(|name| check(&agent("0.5.0"), &[Feature::of_setting(name)]).is_ok());
        assert_eq!(of_0_5.count(), 42, "the settings of release 0.5");
    }
}
