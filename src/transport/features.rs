//! What agents, replicas and storage nodes can do, by name.
//!
//! Each announces its [`Features`]. Every supported peer has those that are declared here, but release 0.8 still checks
//! them, so they must stay.

use std::collections::BTreeSet;
use std::fmt;

/// Something that not every release can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Feature {
    name: &'static str,
    /// `None`: users know it as the option of that name.
    description: Option<&'static str>,
}

/// Declares the features of each kind of peer, and the list that it announces.
macro_rules! declare {
    ($($list:ident { $($constant:ident = $name:literal, $description:literal;)* })*) => {
        impl Feature {$(
            $(
                #[doc = $description]
                pub const $constant: Self = Feature { name: $name, description: Some($description) };
            )*
            /// Those of this release.
            pub const $list: &[Self] = &[$(Self::$constant),*];
        )*}
    };
}

declare! {
    OF_AGENTS {
        IMAGES = "images", "images of other hosts";
        PORTS = "ports", "published ports";
        RECORDINGS = "recordings", "--keep-last";
        RESTART_POLICIES = "restart-policies", "this policy of --restart";
        MEMORY_LIMITS = "mem-limit", "`mem_limit` in a shared VM";
        OOM_SCORES = "oom-score-adj", "`oom_score_adj` in a shared VM";
        NETWORKS = "networks", "networks";
        ON_DEMAND = "on-demand", "checkpoint=on-demand";
        FILES_IN_VOLUMES = "files-in-volumes", "files inside volumes";
        COMPOSE = "compose-service", "Compose";
        PODS = "pod", "services that share a VM";
        ANY_CPU = "any-cpu", "pairs of different processors";
        REBOOT_ALONE = "reboot-alone", "a reboot without a standby";
        SCHEDULES = "schedules", "scheduled snapshots";
        CLUSTER_SHUTDOWN = "cluster-shutdown", "the end of VMs before the majority powers off";
        FETCHES_ATTACHED = "attached-images", "images that are attached to a running guest";
        READS_BY_REFERENCE = "reads-by-reference", "restoring a log that has reads by reference";
        EARLY_PACKETS = "early-packets", "restoring a VM whose packets do not wait for its log";
    }
    OF_REPLICAS {
        NEW_CHECKPOINTS = "new-checkpoints", "checkpoints on demand";
        EARLY_WRITES = "early-writes", "early writes";
        LOG_RELAY = "log-relay", "relaying a machine log";
        ATTACHED_IMAGES = "attached-images", "images that are attached to a running guest";
    }
    OF_NODES {
        SNAPSHOT_INCREMENTS = "snapshot-increments", "increments of snapshots";
        RESERVATIONS = "reservations", "early writes to volumes";
        PORTABLE_GUESTS = "portable-guests", "guests that run on any processor";
        START_FROM_ONE_COPY = "start-from-one-copy", "the start of a volume from one copy";
        TRIALS = "trials", "trials of its speed";
        LOG_SNAPSHOTS = "log-snapshots", "snapshots of volumes for machine logs";
        CHAIN_HANDOVER = "chain-handover", "a new order of a chain";
    }
}

impl Feature {
    /// That of a program's setting, whose option has this name.
    pub fn of_setting(name: &'static str) -> Self {
        Self::OF_AGENTS.iter().copied().find(|it| it.name == name).unwrap_or(Feature { name, description: None })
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

/// Why a peer is too old.
#[derive(Debug, thiserror::Error)]
pub enum Lack {
    /// It lacks a feature.
    #[error("the {role} of {host} is too old for {feature}: upgrade it first")]
    Feature {
        /// The kind of process.
        role: &'static str,
        /// The peer's host.
        host: String,
        /// What it lacks.
        feature: Feature,
    },
    /// Its release is older than the predecessor of this one.
    #[error("the {role} of {host} runs a release before 0.8: install 0.8 there first")]
    Release {
        /// The kind of process.
        role: &'static str,
        /// The peer's host.
        host: String,
    },
}

/// Fails if the process with this `role` on `host` reports a `version` before 0.8.
pub fn check_release(version: &str, role: &'static str, host: &str) -> Result<(), Lack> {
    let minor = version.strip_prefix("0.").and_then(|rest| rest.split('.').next()?.parse::<u32>().ok());
    if minor.is_some_and(|minor| minor < 8) { Err(Lack::Release { role, host: host.into() }) } else { Ok(()) }
}

/// The features of a peer, also those that only a later release knows. As text, they are names separated by `+`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Features(BTreeSet<String>);

impl Features {
    /// Reads an announcement.
    pub fn parse(text: &str) -> Self {
        Features(text.split('+').filter(|name| !name.is_empty()).map(Into::into).collect())
    }

    /// These and the `others`.
    pub fn and(mut self, others: Self) -> Self {
        self.0.extend(others.0);
        self
    }

    /// Whether it is among them.
    pub fn has(&self, feature: Feature) -> bool {
        self.0.contains(feature.name)
    }

    /// Fails unless all `needed` ones are among them. They are those of the process with this `role` on `host`.
    pub fn check(&self, needed: &[Feature], role: &'static str, host: &str) -> Result<(), Lack> {
        let lacking = needed.iter().find(|feature| !self.has(**feature));
        lacking.map_or(Ok(()), |&feature| Err(Lack::Feature { role, host: host.into(), feature }))
    }
}

impl FromIterator<Feature> for Features {
    fn from_iter<I: IntoIterator<Item = Feature>>(features: I) -> Self {
        Features(features.into_iter().map(|feature| feature.name.into()).collect())
    }
}

impl From<&[Feature]> for Features {
    fn from(features: &[Feature]) -> Self {
        features.iter().copied().collect()
    }
}

impl fmt::Display for Features {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(String::as_str)).join("+"))
    }
}
