//! The specification of a VM: what its owner wants, and all that an agent needs to start its replicas on any host.
//! It is a record, which every release reads, so its settings are words. `launch` has them typed.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`document`] | the encoding of all records |
//! | `vm` | the settings of a whole VM |
//! | [`program`] | the settings of a Linux program, with [`mounts`] and [`health_check`] |
//! | `options` | both, with those of a pair; converts them to the words that records store, and back |
//! | [`boot`], [`root_files`] | turn them into a root image and the kernel's command line |
//! | `pod` | the same for a guest with several containers |
//! | [`kernel`] | the same for a guest with a stock kernel |
//! | [`protection`] | the quorum of a log, and which methods, logs and disks go together |
//! | `address` | a VM's own address, and the ports that are open there |
//! | `shown` | what listings and the web API show of a specification |
//! | `difference` | says how two specifications differ |
//! | `launch` | how a VM boots: its program, card, disk and protection, typed and checked |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod address;
pub mod boot;
pub mod difference;
pub mod document;
mod gateway_label;
pub mod health_check;
pub mod kernel;
pub mod launch;
pub mod mounts;
pub mod options;
pub mod pod;
pub mod program;
pub mod protection;
pub mod root_files;
mod shown;
pub mod vm;

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

pub use gateway_label::GATEWAY_LABEL;
use lockstep_hypervisor::disk::spec::{DiskSpec, Remote};
use lockstep_hypervisor::keeper;
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_image::roots::RootId;
use lockstep_replication::{Method, ReleaseOn, Settings};
use serde::{Deserialize, Serialize};

use crate::document::{Document, MAX_BYTES, VERSION};

/// A VM that the cluster's agents run and protect.
///
/// Its [`BootSettings`] are those of the guest that runs, or that was last to boot: backups, restores and the choice of
/// hosts depend on them. Changes to them wait in `next_boot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spec {
    /// Version of the record.
    pub version: u32,
    /// A random number that tells the VM from earlier ones of its name. `None`: it was started by hand, or by a release
    /// without it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<u32>,
    /// The guest. `None`: it was booted by hand, and the agents can only protect it.
    pub guest: Option<Guest>,
    /// The VM's memory, in MiB.
    pub memory_mib: u64,
    /// The VM's disk, as `--disk` takes it on any host.
    pub disk: Option<String>,
    /// The VM's network card.
    pub net: Option<Card>,
    /// Time between two heartbeats of the pair, in ms.
    pub heartbeat_ms: u64,
    /// Time without a message after which a host is suspected, in ms.
    pub timeout_ms: u64,
    /// How many backups the VM should have: 0 or 1.
    pub backups: u32,
    /// How its backup gets the state of the guest. It never changes while the guest lives.
    pub method: Method,
    /// The VM's log on storage nodes, from which it is restored when all its hosts are lost. It never changes while
    /// the guest lives. `None`: there is none.
    pub log: Option<Log>,
    /// VMs that must not share a host with this one.
    pub avoid: BTreeSet<String>,
    /// Labels that the VM's hosts must have.
    pub require: BTreeMap<String, String>,
    /// The preferred host for the first boot.
    pub primary: Option<String>,
    /// The preferred host for the first backup.
    pub backup: Option<String>,
    /// Whether the agents boot the VM again after its guest has crashed, and when it is certain that all its hosts have
    /// lost it.
    pub restart: bool,
    /// The restart policy. It is ignored unless `restart` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restart_policy: Option<RestartPolicy>,
    /// Whether the hosts of its pair may have different models of one vendor's processors.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_other_cpu: bool,
    /// How much its replicas keep of its run (`--keep-last`). `None`: nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<keeper::Limits>,
    /// The ports that every host opens for it, as `--publish` takes them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub publish: Vec<String>,
    /// The settings for the next boot, if they differ.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next_boot: Option<Box<BootSettings>>,
    /// The settings that the last change at a boot has replaced. Release 0.3 drops them when it writes the record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub previous: Option<Box<BootSettings>>,
}

/// See [`Spec::restart_policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartPolicy {
    /// After this many restarts, a guest that crashes stays down.
    AtMost(u32),
    /// A guest that ends with status 0 is booted again too, unless it was stopped.
    Always,
}

/// The part of a [`Spec`] that cannot change while a guest lives.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BootSettings {
    guest: Option<Guest>,
    memory_mib: u64,
    disk: Option<String>,
    net: Option<Card>,
    heartbeat_ms: u64,
    timeout_ms: u64,
    method: Method,
    log: Option<Log>,
}

/// How a guest is booted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Guest {
    /// An application of the built-in image, or the path of an ELF image on each host; empty for a Linux program.
    pub name: String,
    /// The path of a Linux program's root image on the hosts, the name of its container image, or the path at which the
    /// root image has a stock kernel.
    pub root: Option<String>,
    /// The root image that hosts get from each other. `None`: only its path is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image: Option<Image>,
    /// The value of `--cpu`. `None`: what all hosts share on which the VM may run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<String>,
    /// The [settings](Self::program) of a Linux program, as words of a command line.
    pub options: Vec<String>,
    /// The program's arguments; for a Linux program, the program and its arguments.
    pub arguments: Vec<String>,
}

impl Guest {
    /// The names of its container images, root image or built-in guest. In a pod, each comes with its container's name.
    pub fn image_names(&self) -> Vec<(Option<String>, String)> {
        let containers = self.program().map(|program| program.containers).unwrap_or_default();
        let named = Vec::from_iter(containers.into_iter().filter_map(|it| Some((Some(it.name), it.image?))));
        if named.is_empty() { vec![(None, self.root.as_ref().unwrap_or(&self.name).clone())] } else { named }
    }
}

/// A root image, by its digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// Its identity.
    #[serde(flatten)]
    pub id: RootId,
    /// The container image that it was made of: `REPOSITORY@DIGEST`. `None`: a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Whether it is the file [`Guest::root`], unchanged. A host that has a file at that path then uses it instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_file: bool,
}

/// A log that storage nodes keep.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Log {
    /// The quorum, as `--log-quorum` takes it: `2/3`.
    pub quorum: String,
    /// What the VM's outputs wait for.
    #[serde(with = "ReleaseOnText")]
    pub release_on: ReleaseOn,
}

/// [`ReleaseOn`] in a record.
#[derive(Serialize, Deserialize)]
#[serde(remote = "ReleaseOn", rename_all = "lowercase")]
enum ReleaseOnText {
    Backup,
    Quorum,
    Both,
}

/// A network card.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Card {
    /// The TAP device, which must exist on each host. `None`: the agent creates one and connects it to its bridge.
    /// Empty: the card has [another link](Card::link), and an agent of an earlier release fails to start the VM.
    pub tap: Option<String>,
    /// The other settings of `--net`, for the host that boots the guest.
    pub settings: String,
}

/// How a record says that [`Card::tap`] is not the link. Agents that know only TAP devices cannot open this one.
const NO_DEVICE: &str = "";

/// What a [`Card`] is connected to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkKind<'a> {
    /// The agent's bridge.
    Bridge,
    /// This TAP device.
    Tap(&'a str),
    /// User-mode networking.
    User,
    /// The live host routes this address to it.
    Routed(Ipv4Addr),
}

impl Card {
    /// The reverse of [`link`](Self::link). A routed address must be among the `settings`.
    pub fn new(link: LinkKind, settings: String) -> Self {
        let tap = match link {
            LinkKind::Bridge => None,
            LinkKind::Tap(device) => Some(device.into()),
            LinkKind::User | LinkKind::Routed(_) => Some(NO_DEVICE.into()),
        };
        Card { tap, settings }
    }

    /// A card with user-mode networking.
    pub fn user() -> Self {
        Card::new(LinkKind::User, String::new())
    }

    /// The same for a member of networks between VMs.
    pub fn member(membership: &Membership) -> Self {
        Card::new(LinkKind::User, membership.to_string())
    }

    /// Its place in networks between VMs.
    pub fn membership(&self) -> Option<Membership> {
        self.settings.parse().ok()
    }

    /// What it is connected to. Without a device, a card has an address of its own only if that is routed.
    pub fn link(&self) -> LinkKind<'_> {
        let address = |setting: &str| setting.strip_prefix("ip=")?.split('/').next()?.parse().ok();
        match self.tap.as_deref() {
            None => LinkKind::Bridge,
            Some(NO_DEVICE) => self.settings.split(',').find_map(address).map_or(LinkKind::User, LinkKind::Routed),
            Some(device) => LinkKind::Tap(device),
        }
    }
}

impl Default for Spec {
    fn default() -> Self {
        let pair = Settings::default();
        Spec {
            version: VERSION,
            id: None,
            guest: None,
            memory_mib: 64,
            disk: None,
            net: None,
            heartbeat_ms: pair.heartbeat_ns / 1_000_000,
            timeout_ms: pair.timeout_ns / 1_000_000,
            backups: 1,
            method: pair.method,
            log: None,
            avoid: BTreeSet::new(),
            require: BTreeMap::new(),
            primary: None,
            backup: None,
            restart: false,
            restart_policy: None,
            allow_other_cpu: false,
            keep: None,
            publish: Vec::new(),
            next_boot: None,
            previous: None,
        }
    }
}

impl Spec {
    fn boot_settings(&self) -> BootSettings {
        let Spec { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, .. } = self.clone();
        BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log }
    }

    fn with(&self, settings: BootSettings, next_boot: Option<Box<BootSettings>>) -> Spec {
        let BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log } = settings;
        Spec { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, next_boot, ..self.clone() }
    }

    /// The specification from the next boot on.
    pub fn at_next_boot(&self) -> Spec {
        self.with(self.next_boot.as_deref().cloned().unwrap_or_else(|| self.boot_settings()), None)
    }

    /// The specification that is written for the next boot. It remembers the settings that this boot replaces.
    pub fn booted(&self) -> Spec {
        let replaced = self.next_boot.is_some().then(|| Box::new(self.boot_settings()));
        let previous = replaced.filter(|replaced| replaced.guest.is_some()).or_else(|| self.previous.clone());
        Spec { previous, ..self.at_next_boot() }.with_gateway_label().fitted()
    }

    /// The specification with the [previous](Self::previous) settings, if it has any.
    pub fn rolled_back(&self) -> Option<Spec> {
        Some(self.with(self.previous.as_deref()?.clone(), None))
    }

    /// Drops the previous settings if the record would be too long with them.
    fn fitted(self) -> Spec {
        if self.to_bytes().len() > MAX_BYTES { Spec { previous: None, ..self } } else { self }
    }

    /// The specification that is `wanted` from the next boot on, and keeps this one's boot settings until then.
    pub fn until_boot_of(&self, wanted: &Spec) -> Spec {
        let (now, next) = (self.boot_settings(), wanted.boot_settings());
        let next_boot = (next != now).then(|| Box::new(next));
        wanted.with(now, next_boot).fitted()
    }

    /// The guests that it has, is to have, and has had.
    pub fn guests_mut(&mut self) -> impl Iterator<Item = &mut Guest> {
        let others = self.next_boot.iter_mut().chain(&mut self.previous).flat_map(|settings| &mut settings.guest);
        self.guest.iter_mut().chain(others)
    }

    /// Its disk, if this program understands it.
    pub fn disk_spec(&self) -> Option<DiskSpec> {
        self.disk.as_ref()?.parse().ok()
    }

    /// The volumes of storage nodes that are its disk.
    pub fn volumes(&self) -> BTreeSet<String> {
        let Some(DiskSpec { remote: Some(Remote::Chain(first)), also, .. }) = self.disk_spec() else {
            return BTreeSet::new();
        };
        let others = also.iter().filter_map(|image| Some(image.to_str()?.strip_prefix("chain://")?.to_owned()));
        others.chain([first]).collect()
    }

    /// How many images its disk has.
    pub fn disk_images(&self) -> usize {
        self.disk_spec().map_or(0, |disk| 1 + disk.also.len())
    }

    /// Its published ports, as far as this program understands them.
    pub fn ports(&self) -> impl Iterator<Item = Ports> {
        self.publish.iter().filter_map(|ports| ports.parse().ok())
    }

    /// Whether the agents are to boot the VM again by themselves, and know how.
    pub fn restarts(&self) -> bool {
        self.restart && self.next_boot.as_ref().map_or(&self.guest, |next| &next.guest).is_some()
    }

    /// Whether its guest has the same root image or built-in application as that of `other`.
    pub fn has_same_image(&self, other: &Spec) -> bool {
        let identity = |Guest { image, name, root, .. }: Guest| image.map(|image| image.id).ok_or((name, root));
        self.guest.clone().map(identity) == other.guest.clone().map(identity)
    }

    /// The container image of a VM with one program. A pod's record has no digests of its containers' images.
    pub fn origin(&self) -> Option<&String> {
        self.guest.as_ref()?.image.as_ref()?.origin.as_ref()
    }

    /// The value of `--restart`.
    pub fn restart_name(&self) -> String {
        match (self.restart, self.restart_policy) {
            (false, _) => "no".into(),
            (true, None) => "on-failure".into(),
            (true, Some(RestartPolicy::AtMost(most))) => format!("on-failure:{most}"),
            (true, Some(RestartPolicy::Always)) => "always".into(),
        }
    }

    /// What the next boot changes, for people.
    pub fn pending_changes(&self) -> Vec<&'static str> {
        difference::kinds(self, &self.at_next_boot())
    }
}

impl Document for Spec {
    fn version(&self) -> u32 {
        self.version
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_spec_survives_and_what_is_not_said_has_its_default() {
        let spec = Spec {
            guest: Some(Guest { name: "kv".into(), arguments: vec!["port=7000".into()], ..Guest::default() }),
            net: Some(Card { tap: None, settings: "ip=10.9.0.2/24".into() }),
            avoid: ["other".to_owned()].into(),
            log: Some(Log { quorum: "2/3".into(), release_on: ReleaseOn::Quorum }),
            ..Spec::default()
        };
        assert_eq!(Spec::from_bytes(&spec.to_bytes()).unwrap(), spec);
        let short = Spec::from_bytes(br#"{"version":1,"memory_mib":7,"colour":"red"}"#).unwrap();
        assert_eq!(short, Spec { memory_mib: 7, ..Spec::default() });
        // A record without a version has this program's version: no other was ever written.
        assert!(Spec::from_bytes(br#"{"version":2}"#).is_err());
    }

    #[test]
    fn a_reader_that_knows_no_next_boot_sees_the_running_guest() {
        let running = Spec { disk: Some("/old".into()), ..Spec::default() };
        let wanted = Spec { disk: Some("/new".into()), memory_mib: 128, backups: 0, ..running.clone() };
        let both = Spec::from_bytes(&running.until_boot_of(&wanted).to_bytes()).unwrap();
        assert_eq!(Spec { next_boot: None, ..both.clone() }, Spec { backups: 0, ..running.clone() });
        assert_eq!((both.at_next_boot(), both.pending_changes()), (wanted, vec!["memory", "disk"]));
        assert_eq!(both.until_boot_of(&running), running, "a change that is taken back");
    }

    #[test]
    fn a_boot_with_changes_remembers_what_they_replace_and_shows_none_of_it() {
        let version = |value: &str| {
            let options = vec!["--env".into(), format!("A={value}")];
            Spec { guest: Some(Guest { options, ..Guest::default() }), ..Spec::default() }
        };
        let second = version("secret").until_boot_of(&version("two")).booted();
        assert_eq!((second.booted(), version("secret").rolled_back()), (second.clone(), None));
        assert!(!String::from_utf8(second.clone().without_secrets().to_bytes()).unwrap().contains("secret"));
        let third = second.until_boot_of(&second.rolled_back().unwrap()).booted();
        assert_eq!([&third.guest, &third.rolled_back().unwrap().guest], [&version("secret").guest, &second.guest]);
        let long = "x".repeat(MAX_BYTES * 2 / 3);
        let booted = version(&long).until_boot_of(&version(&long[1..])).booted();
        assert_eq!(Spec::from_bytes(&booted.to_bytes()).unwrap(), version(&long[1..]));
    }
}
