//! The record of a [`VmSpec`], as the arbiter and snapshots store it, and as `--json` shows it. Every release reads it, so
//! most of its settings are the words of a command line.
//!
//! | module | what is in it |
//! | --- | --- |
//! | `words` | the options as words |
//! | `boot_record` | the settings that only a boot changes |
//! | `gateway_label` | a requirement that some records have |
//! | `shown` | what listings and the web API show of a record |

mod boot_record;
mod gateway_label;
mod shown;
pub(crate) mod words;

use std::collections::{BTreeMap, BTreeSet};

use lockstep_hypervisor::keeper;
use serde::{Deserialize, Serialize};

pub(crate) use self::boot_record::BootRecord;
pub use self::boot_record::Undecoded;
use self::boot_record::{CardRecord, GuestRecord, LogRecord};
pub use self::gateway_label::GATEWAY_LABEL;
pub use self::words::take_variables;
use crate::document::{Document, UnknownFields, VERSION};
use crate::{RestartPolicy, VmSpec};

/// [`VmSpec`] documents the fields.
#[derive(Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Record {
    #[serde(deserialize_with = "known_version")]
    version: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    id: Option<u32>,
    guest: Option<GuestRecord>,
    memory_mib: u64,
    disk: Option<String>,
    net: Option<CardRecord>,
    heartbeat_ms: u64,
    timeout_ms: u64,
    #[serde(rename = "backups")]
    standbys: u32,
    method: lockstep_replication::Method,
    log: Option<LogRecord>,
    avoid: BTreeSet<String>,
    require: BTreeMap<String, String>,
    primary: Option<String>,
    #[serde(rename = "backup")]
    standby: Option<String>,
    restart: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    restart_policy: Option<RestartPolicy>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    allow_other_cpu: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    keep: Option<keeper::Limits>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    publish: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    next_boot: Option<BootRecord>,
    #[serde(skip_serializing_if = "Option::is_none")]
    previous: Option<BootRecord>,
    #[serde(flatten)]
    unknown_fields: UnknownFields,
}

fn known_version<'a, D: serde::Deserializer<'a>>(from: D) -> Result<u32, D::Error> {
    match u32::deserialize(from)? {
        version @ 1..=VERSION => Ok(version),
        other => {
            Err(serde::de::Error::custom(format_args!("it is of version {other}; this program understands {VERSION}")))
        }
    }
}

impl Default for Record {
    fn default() -> Self {
        VmSpec::default().into()
    }
}

impl From<VmSpec> for Record {
    fn from(spec: VmSpec) -> Self {
        let BootRecord { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, unknown_fields } =
            BootRecord::of(&spec);
        Record {
            version: VERSION,
            id: spec.id,
            guest,
            memory_mib,
            disk,
            net,
            heartbeat_ms,
            timeout_ms,
            standbys: spec.standbys,
            method,
            log,
            avoid: spec.avoid,
            require: spec.require,
            primary: spec.primary,
            standby: spec.standby,
            restart: spec.restart,
            restart_policy: spec.restart_policy,
            allow_other_cpu: spec.allow_other_cpu,
            keep: spec.keep,
            publish: spec.publish.iter().map(ToString::to_string).chain(spec.unknown_ports).collect(),
            next_boot: spec.next_boot.map(|settings| BootRecord::encode(*settings)),
            previous: spec.previous.map(|settings| BootRecord::encode(*settings)),
            // A boot has brought those of `next_boot` here.
            unknown_fields: spec.unknown_fields.into_iter().chain(unknown_fields).collect(),
        }
    }
}

impl From<Record> for VmSpec {
    fn from(record: Record) -> Self {
        let Record { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, .. } = record;
        let unknown_fields = UnknownFields::default();
        let boot = BootRecord { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, unknown_fields };
        let (mut publish, mut unknown_ports) = (Vec::new(), Vec::new());
        for text in record.publish {
            match text.parse() {
                Ok(ports) => publish.push(ports),
                Err(_) => unknown_ports.push(text),
            }
        }
        let spec = VmSpec {
            id: record.id,
            standbys: record.standbys,
            avoid: record.avoid,
            require: record.require,
            primary: record.primary,
            standby: record.standby,
            restart: record.restart,
            restart_policy: record.restart_policy,
            allow_other_cpu: record.allow_other_cpu,
            keep: record.keep,
            publish,
            previous: record.previous.map(|settings| Box::new(settings.decode())),
            unknown_ports,
            unknown_fields: record.unknown_fields,
            ..VmSpec::default()
        };
        spec.with(boot.decode(), record.next_boot.map(|settings| Box::new(settings.decode())))
    }
}

impl Document for VmSpec {
    fn version(&self) -> u32 {
        VERSION
    }
}

impl VmSpec {
    /// The specification without a machine log, also if this release cannot decode that.
    pub fn without_log(self) -> Self {
        Record { log: None, ..self.into() }.into()
    }

    /// The specification as a reader of its record gets it. Only such ones may be compared.
    pub(crate) fn normalized(self) -> Self {
        Record::from(self).into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_rewrite_keeps_what_a_later_release_has_added() {
        let settings = json!({
            "guest": {"name": "", "root": "/r", "cpu": "later", "arguments": [], "later": 1,
                      "options": ["--later=1", "--compose-service=shop/db", "--address=dhcp"]},
            "memory_mib": 300, "disk": "/d,later=2", "net": {"tap": "t", "settings": "later=3", "later": 4},
            "heartbeat_ms": 10, "timeout_ms": 200, "method": VmSpec::default().method,
            "log": {"quorum": "later", "release_on": "both", "later": 5},
        });
        let mut stored = json!(VmSpec::default());
        stored.as_object_mut().unwrap().extend(settings.as_object().unwrap().clone());
        (stored["later"], stored["publish"], stored["next_boot"]) = (json!(6), json!(["later"]), settings);
        stored["next_boot"]["later"] = json!(7);

        let spec = VmSpec::from_bytes(stored.to_string().as_bytes()).unwrap();
        assert!(spec.check_decoded().unwrap_err().to_string().contains("later"));
        assert_eq!(spec.program().service.as_ref().unwrap().project, "shop");
        assert!(spec.address().is_some() && spec.log.is_some());
        stored["backups"] = json!(0);
        let rewritten: Value = serde_json::from_slice(&VmSpec { standbys: 0, ..spec.clone() }.to_bytes()).unwrap();
        assert_eq!(rewritten, stored);
        assert_eq!(json!(spec.booted())["later"], json!(7));
        assert!(spec.without_secrets().get("later").is_none());
    }
}
