//! The stored form of [`BootSettings`].

use std::sync::Arc;

use anyhow::{Context, anyhow};
use lockstep_replication::{Method, ReleaseOn};
use serde::{Deserialize, Serialize};

use super::words::parse_known;
use crate::card::{Card, Link};
use crate::document::UnknownFields;
use crate::protection::{MachineLog, Quorum};
use crate::{BootSettings, Guest, Image, VmSpec};

#[derive(Serialize, Deserialize)]
pub(crate) struct BootRecord {
    pub guest: Option<GuestRecord>,
    pub memory_mib: u64,
    pub disk: Option<String>,
    pub net: Option<CardRecord>,
    pub heartbeat_ms: u64,
    pub timeout_ms: u64,
    pub method: Method,
    pub log: Option<LogRecord>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct GuestRecord {
    pub name: String,
    pub root: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    pub options: Vec<String>,
    pub arguments: Vec<String>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct CardRecord {
    /// The TAP device. `None`: the agent's bridge. Empty: user-mode networking, or the routed address of `settings`.
    pub tap: Option<String>,
    /// The other settings of `--net`.
    pub settings: String,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogRecord {
    pub quorum: String,
    #[serde(with = "ReleaseOnText")]
    pub release_on: ReleaseOn,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "ReleaseOn", rename_all = "lowercase")]
enum ReleaseOnText {
    Backup,
    Quorum,
    Both,
}

/// The boot settings of a later release that this one cannot decode. They are written back as they were.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Undecoded {
    options: Option<Vec<String>>,
    cpu: Option<String>,
    disk: Option<String>,
    net: Option<CardRecord>,
    log: Option<LogRecord>,
    fields: UnknownFields,
    /// What is wrong with the first of them.
    reason: Option<String>,
}

impl Undecoded {
    /// Names the first of them.
    pub fn error(&self) -> anyhow::Error {
        anyhow!("{}", self.reason.as_deref().unwrap_or_default())
    }

    /// Fails if the disk is among these settings. No replica starts without it.
    pub(crate) fn check_disk(&self) -> anyhow::Result<()> {
        if self.disk.is_some() { Err(self.error()) } else { Ok(()) }
    }

    /// Fails if the log is among these settings. A restore needs it, and a standby does not.
    pub(crate) fn check_log(&self) -> anyhow::Result<()> {
        if self.log.is_some() { Err(self.error()) } else { Ok(()) }
    }

    /// Whether the options are among these settings, and give a container an instance. No replica starts without the
    /// hidden volume that this implies.
    pub(crate) fn has_instance(&self) -> bool {
        let of_pod = |word: &str| word.strip_prefix("--pod=")?.split_once(':').map(|(_, option)| option.to_owned());
        let option = |word: &String| of_pod(word).or_else(|| word.strip_prefix("--").map(String::from));
        self.options.iter().flatten().filter_map(option).any(|option| option.split('=').next() == Some("instance"))
    }

    /// The decoded value, if there is one.
    fn note<T>(&mut self, decoded: anyhow::Result<T>) -> Option<T> {
        decoded.inspect_err(|error| _ = self.reason.get_or_insert_with(|| format!("{error:#}"))).ok()
    }
}

fn check_known(fields: &UnknownFields) -> anyhow::Result<()> {
    fields
        .keys()
        .next()
        .map_or(Ok(()), |name| Err(anyhow!("this version of lockstep does not know the setting `{name}`")))
}

impl CardRecord {
    fn encode(card: &Card) -> Self {
        let tap = match card.link() {
            Link::Bridge => None,
            Link::Tap(device) => Some(device.clone()),
            // No specification has a socket: `Launch::store` refuses it.
            Link::User | Link::Member(_) | Link::Routed(_) | Link::Socket(_) => Some(String::new()),
        };
        CardRecord { tap, settings: card.spelling.clone(), unknown_fields: UnknownFields::default() }
    }

    /// Without a device, a card has an address of its own only if that is routed.
    fn link(&self) -> Link {
        let address = |setting: &str| setting.strip_prefix("ip=")?.split('/').next()?.parse().ok();
        match self.tap.as_deref() {
            None => Link::Bridge,
            Some("") => self.settings.split(',').find_map(address).map_or(Link::User, Link::Routed),
            Some(device) => Link::Tap(device.into()),
        }
    }

    fn decode(self, undecoded: &mut Undecoded) -> Card {
        let decoded = check_known(&self.unknown_fields)
            .and_then(|()| Card::with_settings(self.link(), &self.settings).context("--net"));
        undecoded.note(decoded).unwrap_or_else(|| {
            let card = self.settings.parse().map_or_else(|_| Card::plain(self.link()), Card::member);
            undecoded.net = Some(self);
            card
        })
    }
}

impl LogRecord {
    fn encode(log: MachineLog) -> Self {
        LogRecord {
            quorum: log.quorum.to_string(),
            release_on: log.release_on,
            unknown_fields: UnknownFields::default(),
        }
    }

    fn decode(self, undecoded: &mut Undecoded) -> MachineLog {
        let release_on = self.release_on;
        let quorum = check_known(&self.unknown_fields)
            .and_then(|()| self.quorum.parse().map_err(|why| anyhow!("--log-quorum {}: {why}", self.quorum)));
        // The agents must still know that the VM has a log.
        let quorum = undecoded.note(quorum).unwrap_or_else(|| {
            undecoded.log = Some(self);
            Quorum::TWO_OF_THREE
        });
        MachineLog { quorum, release_on }
    }
}

impl GuestRecord {
    fn encode(guest: Guest, undecoded: &Undecoded) -> Self {
        let Guest { name, root, image, cpu, options, arguments, unknown_fields } = guest;
        let cpu = undecoded.cpu.clone().or(cpu.map(|cpu| cpu.to_string()));
        let options = undecoded.options.clone().unwrap_or_else(|| options.words());
        GuestRecord { name, root, image, cpu, options, arguments, unknown_fields }
    }

    fn decode(self, undecoded: &mut Undecoded) -> Guest {
        let GuestRecord { name, root, image, cpu, options: words, arguments, unknown_fields } = self;
        let (options, result) = parse_known(&words);
        if undecoded.note(result).is_none() {
            undecoded.options = Some(words);
        }
        let cpu = cpu.and_then(|text| {
            let cpu = undecoded.note(text.parse().map_err(|why| anyhow!("--cpu {text}: {why}")));
            undecoded.cpu = cpu.is_none().then_some(text);
            cpu
        });
        Guest { name, root, image, cpu, options: Arc::new(options), arguments, unknown_fields }
    }
}

impl BootRecord {
    /// The boot record of the guest that runs.
    pub fn of(spec: &VmSpec) -> Self {
        BootRecord::encode(spec.boot_settings())
    }

    pub(super) fn encode(settings: BootSettings) -> Self {
        let BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, undecoded } = settings;
        let none = Undecoded::default();
        let undecoded = undecoded.as_deref().unwrap_or(&none);
        BootRecord {
            guest: guest.map(|guest| GuestRecord::encode(guest, undecoded)),
            memory_mib,
            disk: undecoded.disk.clone().or(disk.map(|disk| disk.spelling().into())),
            net: undecoded.net.clone().or(net.as_ref().map(CardRecord::encode)),
            heartbeat_ms,
            timeout_ms,
            method,
            log: undecoded.log.clone().or(log.map(LogRecord::encode)),
            unknown_fields: undecoded.fields.clone(),
        }
    }

    pub(super) fn decode(self) -> BootSettings {
        let BootRecord { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, unknown_fields } = self;
        let mut undecoded = Undecoded::default();
        let guest = guest.map(|guest| guest.decode(&mut undecoded));
        let disk = disk.and_then(|text| {
            let disk = undecoded.note(text.parse().context("--disk"));
            undecoded.disk = disk.is_none().then_some(text);
            disk
        });
        let net = net.map(|card| card.decode(&mut undecoded));
        let log = log.map(|log| log.decode(&mut undecoded));
        undecoded.note(check_known(&unknown_fields));
        undecoded.fields = unknown_fields;
        let undecoded = undecoded.reason.is_some().then(|| Arc::new(undecoded));
        BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, undecoded }
    }
}
