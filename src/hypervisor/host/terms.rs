//! Decides how two replicas form a pair. Each announces its terms, and both draw the same conclusion.

use lockstep_image::roots::RootId;
use lockstep_machine::machine::cpuid;
use lockstep_replication::{Identity, Pairing, cpus_match};
use serde::{Deserialize, Serialize};

use super::pair_settings::PairSettings;

/// What a replica announces beside its features.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Terms {
    cpu: String,
    /// See [`cpuid::kind_of_host`].
    pub kind: String,
    allows_other_cpu: bool,
    /// Of a primary: its guest runs on any processor, and its outputs wait for the backup.
    pub takes_any_cpu: bool,
    /// Of a primary.
    pub takes_checkpoints: bool,
    /// Of a primary: the images that are attached to its guest. A backup opens them before it asks for the guest's state.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<RootId>,
    /// Whether its log may have reads by reference: it can read the volumes' snapshots, and records no file with `--log`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_references: bool,
    /// Whether its log may have dependencies on early packets.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub takes_dependencies: bool,
    /// Of a primary.
    #[serde(flatten)]
    pub pair: PairSettings,
}

impl Terms {
    /// Those of a host that has no guest yet.
    pub fn new(me: &Identity, pair: PairSettings) -> Self {
        let (cpu, kind, allows_other_cpu) = (me.cpu().into(), cpuid::kind_of_host(), me.allows_other_cpu());
        Terms { cpu, kind, allows_other_cpu, takes_dependencies: true, pair, ..Terms::default() }
    }

    /// How this primary works with `backup`. With [`Pairing::Equal`], unequal hosts refuse each other.
    pub fn pairing(&self, backup: &Terms) -> Pairing {
        let is_tolerant = self.allows_other_cpu && backup.allows_other_cpu;
        let is_trusted = cpus_match(&self.cpu, &backup.cpu, is_tolerant) && (is_tolerant || self.kind == backup.kind);
        match (self.pair.verifies_outputs || self.takes_any_cpu && !is_trusted, self.takes_checkpoints) {
            (false, _) => Pairing::Equal,
            (true, true) => Pairing::Checkpoints,
            (true, false) => Pairing::Verified,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unequal_hosts_verify_unless_both_accept_the_risk() {
        let terms = |cpu: &str, kind: &str, allows_other_cpu| Terms {
            cpu: cpu.into(),
            kind: kind.into(),
            allows_other_cpu,
            takes_any_cpu: true,
            ..Terms::default()
        };
        let primary = terms("A family 1 model 1 stepping 1", "kvm", true);
        for (backup, expected) in [
            (terms("A family 1 model 1 stepping 2", "kvm", false), Pairing::Equal),
            (terms("A family 1 model 1 stepping 1", "pvm", false), Pairing::Verified),
            (terms("A family 1 model 2 stepping 1", "kvm", false), Pairing::Verified),
            (terms("A family 1 model 2 stepping 1", "pvm", true), Pairing::Equal),
            (terms("B family 1 model 1 stepping 1", "kvm", true), Pairing::Verified),
        ] {
            assert_eq!(primary.pairing(&backup), expected, "{backup:?}");
            assert_eq!(Terms { takes_any_cpu: false, ..primary.clone() }.pairing(&backup), Pairing::Equal);
            let mut verifying = primary.clone();
            verifying.pair.verifies_outputs = true;
            assert_eq!(verifying.pairing(&backup), Pairing::Verified);
        }
    }

    #[test]
    fn the_terms_of_release_0_6_are_read_and_sent_unchanged() {
        let sent = concat!(
            r#"{"cpu":"A","kind":"kvm","allows_other_cpu":false,"takes_any_cpu":true,"takes_checkpoints":false,"#,
            r#""verifies_outputs":true}"#
        );
        let terms: Terms = serde_json::from_str(sent).unwrap();
        assert!(terms.pair.verifies_outputs);
        assert_eq!(serde_json::to_string(&terms).unwrap(), sent);
        assert_eq!(serde_json::from_str::<Terms>(r#"{"later":[1]}"#).unwrap().pair, PairSettings::default());
    }
}
