//! The [features](lockstep_transport::features) that agents have and specifications need.
//!
//! Each setting is a feature with the name of its option, so its row declares both. An agent announces its features in
//! a label. It leaves out those that are older than that label.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use lockstep_hypervisor::settings::Table;
use lockstep_spec::VmSpec;
use lockstep_spec::options::Options;
use lockstep_spec::program::Container;
use lockstep_transport::features::{Feature, Features, Lack, check_release};

use crate::records::Host;
use crate::state::View;

const LABEL: &str = "lockstep-features";

/// The features that are older than the label. Every agent has them, and release 0.8 does not announce them.
static ASSUMED: LazyLock<Features> = LazyLock::new(|| {
    Features::parse(
        "env+volume+workdir+user+container+host-files-in-root+entrypoint+stop-signal+hostname+strace+health-cmd+\
         health-word+health-interval+health-timeout+health-start-period+health-start-interval+health-retries+\
         no-healthcheck+images+recordings+restart-policies+ports+tmpfs+file-access+client-addresses+compose-service+\
         kernel+initrd+cpus+networks+on-demand+files-in-volumes+ulimit+sysctl+shm-size+read-only+writable-file+\
         no-stdin+extra-host+search-domain+forward-dns+internal+pod+pod-started+image+argument+restart+after+share",
    )
});

/// The names of all settings.
fn setting_names() -> BTreeSet<&'static str> {
    Container::default().settings().iter().chain(&Options::default().settings()).map(|setting| setting.name).collect()
}

/// The label of this release's agents.
pub fn label() -> (String, String) {
    let mut all = Vec::from_iter(setting_names().into_iter().map(Feature::of_setting));
    all.extend(Feature::OF_AGENTS);
    (LABEL.into(), Features::from_iter(all.into_iter().filter(|feature| !ASSUMED.has(*feature))).to_string())
}

/// What an agent needs to boot this VM.
pub fn needed_by(spec: &VmSpec) -> anyhow::Result<Vec<Feature>> {
    spec.undecoded.iter().try_for_each(|undecoded| Err(undecoded.error()))?;
    let options = spec.guest.as_ref().map(|guest| Options::clone(&guest.options)).unwrap_or_default();
    Ok(options.used().into_iter().map(Feature::of_setting).collect())
}

/// Fails unless this agent is of a supported release, and has all `needed` features.
pub fn check(agent: &Host, needed: &[Feature]) -> Result<(), Lack> {
    check_release(&agent.program, "agent", &agent.name)?;
    let announced = agent.labels.get(LABEL).map(|names| Features::parse(names)).unwrap_or_default();
    ASSUMED.clone().and(announced).check(needed, "agent", &agent.name)
}

/// Fails unless all agents that run are of a supported release, and have all `needed` features.
pub fn check_all(view: &View, needed: &[Feature]) -> Result<(), Lack> {
    view.hosts.values().filter_map(|host| host.record.as_ref()).try_for_each(|agent| check(agent, needed))
}

/// The same for the one setting whose option has this name.
pub fn check_setting(view: &View, name: &'static str) -> Result<(), Lack> {
    check_all(view, &[Feature::of_setting(name)])
}

#[cfg(test)]
mod tests {
    use lockstep_spec::Guest;

    use super::*;

    fn agent(version: &str) -> Host {
        Host { name: "a".into(), program: version.into(), ..Host::default() }
    }

    #[test]
    fn a_setting_that_an_agent_does_not_announce_is_refused_by_name() {
        for (option, named) in
            [("--address=dhcp", "--address"), ("--pod=a:mem-limit=300", "`mem_limit` in a shared VM")]
        {
            let guest = Some(Guest {
                options: lockstep_spec::options::Options::parse(&[option.into()]).unwrap().into(),
                ..Guest::default()
            });
            let needed = needed_by(&VmSpec { guest, ..VmSpec::default() }).unwrap();
            let refusal = check(&agent("0.8.0"), &needed).unwrap_err().to_string();
            assert_eq!(refusal, format!("the agent of a is too old for {named}: upgrade it first"));
            check(&Host { labels: [label()].into(), ..agent("0.8.0") }, &needed).unwrap();
        }
    }

    #[test]
    fn an_agent_before_release_0_8_is_refused_by_name() {
        let refusal = check(&Host { labels: [label()].into(), ..agent("0.7.0+ae23b358") }, &[]).unwrap_err();
        assert_eq!(refusal.to_string(), "the agent of a runs a release before 0.8: install 0.8 there first");
        for version in ["0.8.0+ae23b358", "0.10.0", "1.0.0"] {
            check(&agent(version), &[]).unwrap();
        }
    }

    #[test]
    fn a_new_setting_needs_no_declaration_but_its_row() {
        assert!(check(&agent("0.8.0"), &[Feature::of_setting("timezone")]).is_err());
        let assumed = setting_names().into_iter().filter(|name| ASSUMED.has(Feature::of_setting(name)));
        assert_eq!(assumed.count(), 42, "the settings that are older than the label");
    }
}
