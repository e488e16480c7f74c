//! The specification of a VM: what its owner wants, and all that an agent needs to start its replicas on any host.
//!
//! | module | what is in it |
//! | --- | --- |
//! | [`document`] | the encoding of all records |
//! | `as_text` | serializes values as people write them |
//! | [`program`] | the settings of a Linux program, with [`mounts`] and [`health_check`] |
//! | [`vm`] | the settings of a whole VM |
//! | [`options`] | both, with those of a pair |
//! | [`card`], [`disk`], [`address`] | a VM's devices, its own address, and the ports that are open there |
//! | [`protection`] | the quorum of a log, and which methods, logs and disks go together |
//! | [`boot`], [`root_files`] | turn the options into a root image and the kernel's command line |
//! | `pod` | the same for a guest with several containers |
//! | [`supervised`] | the containers that a kernel replaces, and which changes need a boot instead |
//! | [`kernel`] | the same for a guest with a stock kernel |
//! | [`stored`] | the record of a [`VmSpec`]. No other module knows its words |
//! | [`difference`] | says how two specifications differ |
//! | [`launch`] | how a VM boots on one host, with agents or without |
#![deny(clippy::print_stdout, clippy::print_stderr, reason = "they panic at a closed pipe: `output` does not")]
#![allow(clippy::disallowed_methods, reason = "this crate connects lockstep with the host")]

#[macro_use(note)]
extern crate lockstep_hypervisor;

pub mod address;
mod as_text;
pub mod boot;
pub mod card;
pub mod difference;
pub mod disk;
pub mod document;
pub mod health_check;
pub mod kernel;
pub mod launch;
pub mod mounts;
pub mod options;
pub mod pod;
pub mod program;
pub mod protection;
pub mod root_files;
pub mod stored;
pub mod supervised;
pub mod vm;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_hypervisor::disk::spec::{DiskSpec, Remote};
use lockstep_hypervisor::keeper;
use lockstep_hypervisor::net::user::membership::Membership;
use lockstep_hypervisor::net::user::publish::Ports;
use lockstep_image::roots::RootId;
use lockstep_machine::machine::cpu::Cpu;
use lockstep_replication::{Method, Settings};
use serde::{Deserialize, Serialize};

use crate::card::Card;
use crate::disk::Disk;
use crate::document::{Document, MAX_BYTES, UnknownFields};
use crate::options::Options;
use crate::program::Program;
use crate::protection::MachineLog;
use crate::stored::Undecoded;

/// A VM that the cluster's agents run and protect.
///
/// Its [`BootSettings`] are those of the guest that runs, or that was last to boot: standbys, restores and the choice of
/// hosts depend on them. Changes to them wait in `next_boot`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "stored::Record", into = "stored::Record")]
pub struct VmSpec {
    /// A random number that tells the VM from earlier ones of its name. `None`: it was started by hand, or by a release
    /// without it.
    pub id: Option<u32>,
    /// The guest. `None`: it was booted by hand, and the agents can only protect it.
    pub guest: Option<Guest>,
    /// The VM's memory, in MiB.
    pub memory_mib: u64,
    /// The VM's disk.
    pub disk: Option<Disk>,
    /// The VM's network card.
    pub net: Option<Card>,
    /// Time between two heartbeats of the pair, in ms.
    pub heartbeat_ms: u64,
    /// Time without a message after which a host is suspected, in ms.
    pub timeout_ms: u64,
    /// How many standbys the VM should have: 0 or 1.
    pub standbys: u32,
    /// How its standby gets the state of the guest. It never changes while the guest lives.
    pub method: Method,
    /// The VM's log on storage nodes, from which it is restored when all its hosts are lost. It never changes while
    /// the guest lives. `None`: there is none.
    pub log: Option<MachineLog>,
    /// VMs that must not share a host with this one.
    pub avoid: BTreeSet<String>,
    /// Labels that the VM's hosts must have.
    pub require: BTreeMap<String, String>,
    /// The preferred host for the first boot.
    pub primary: Option<String>,
    /// The preferred host for the first standby.
    pub standby: Option<String>,
    /// Whether the agents boot the VM again after its guest has crashed, and when it is certain that all its hosts have
    /// lost it.
    pub restart: bool,
    /// The restart policy. It is ignored unless `restart` is set.
    pub restart_policy: Option<RestartPolicy>,
    /// Whether the hosts of its pair may have different models of one vendor's processors.
    pub allow_other_cpu: bool,
    /// How much its replicas keep of its run (`--keep-last`). `None`: nothing.
    pub keep: Option<keeper::Limits>,
    /// The ports that every host opens for it.
    pub publish: Vec<Ports>,
    /// The settings for the next boot, if they differ.
    pub next_boot: Option<Box<BootSettings>>,
    /// The settings that the last change at a boot has replaced.
    pub previous: Option<Box<BootSettings>>,
    /// The boot settings that this release cannot decode. The fields above lack them: see [`check_decoded`](Self::check_decoded).
    pub undecoded: Option<Arc<Undecoded>>,
    /// The published ports that this release cannot decode.
    pub unknown_ports: Vec<String>,
    /// What a later release has added to the record.
    pub unknown_fields: UnknownFields,
}

/// See [`VmSpec::restart_policy`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestartPolicy {
    /// After this many restarts, a guest that crashes stays down.
    AtMost(u32),
    /// A guest that ends with status 0 is booted again too, unless it was stopped.
    Always,
}

/// The part of a [`VmSpec`] that cannot change while a guest lives.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootSettings {
    guest: Option<Guest>,
    memory_mib: u64,
    disk: Option<Disk>,
    net: Option<Card>,
    heartbeat_ms: u64,
    timeout_ms: u64,
    method: Method,
    log: Option<MachineLog>,
    undecoded: Option<Arc<Undecoded>>,
}

/// How a guest is booted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guest {
    /// An application of the built-in image, or the path of an ELF image on each host; empty for a Linux program.
    pub name: String,
    /// The path of a Linux program's root image on the hosts, the name of its container image, or the path at which the
    /// root image has a stock kernel.
    pub root: Option<String>,
    /// The root image that hosts get from each other. `None`: only its path is known.
    pub image: Option<Image>,
    /// The value of `--cpu`. `None`: what all hosts share on which the VM may run.
    pub cpu: Option<Cpu>,
    /// The settings of its program, its VM and its pair. Views are copied often, and share them.
    pub options: Arc<Options>,
    /// The program's arguments; for a Linux program, the program and its arguments.
    pub arguments: Vec<String>,
    /// What a later release has added to the record.
    pub unknown_fields: UnknownFields,
}

impl Guest {
    /// The settings of its Linux program.
    pub fn program(&self) -> &Program {
        &self.options.program
    }

    /// Whether the guest is a stock kernel.
    pub fn is_stock(&self) -> bool {
        self.program().kernel.is_some()
    }

    /// The names of its container images, root image or built-in guest. In a pod, each comes with its container's name.
    pub fn image_names(&self) -> Vec<(Option<String>, String)> {
        let containers = self.program().containers.iter();
        let named = Vec::from_iter(containers.filter_map(|it| Some((Some(it.name.clone()), it.image.clone()?))));
        if named.is_empty() { vec![(None, self.root.as_ref().unwrap_or(&self.name).clone())] } else { named }
    }
}

/// A root image, by its digest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Image {
    /// The image's identity.
    #[serde(flatten)]
    pub id: RootId,
    /// The container image that it was made of: `REPOSITORY@DIGEST`. `None`: a file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
    /// Whether the image is the file [`Guest::root`], unchanged. A host that has a file at that path then uses it
    /// instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_file: bool,
}

impl Default for VmSpec {
    fn default() -> Self {
        let pair = Settings::default();
        VmSpec {
            id: None,
            guest: None,
            memory_mib: 64,
            disk: None,
            net: None,
            heartbeat_ms: pair.heartbeat_ns / 1_000_000,
            timeout_ms: pair.timeout_ns / 1_000_000,
            standbys: 1,
            method: pair.method,
            log: None,
            avoid: BTreeSet::new(),
            require: BTreeMap::new(),
            primary: None,
            standby: None,
            restart: false,
            restart_policy: None,
            allow_other_cpu: false,
            keep: None,
            publish: Vec::new(),
            next_boot: None,
            previous: None,
            undecoded: None,
            unknown_ports: Vec::new(),
            unknown_fields: UnknownFields::default(),
        }
    }
}

impl VmSpec {
    fn boot_settings(&self) -> BootSettings {
        let VmSpec { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, undecoded, .. } =
            self.clone();
        BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, undecoded }
    }

    fn with(&self, settings: BootSettings, next_boot: Option<Box<BootSettings>>) -> VmSpec {
        let BootSettings { guest, memory_mib, disk, net, heartbeat_ms, timeout_ms, method, log, undecoded } = settings;
        VmSpec {
            guest,
            memory_mib,
            disk,
            net,
            heartbeat_ms,
            timeout_ms,
            method,
            log,
            undecoded,
            next_boot,
            ..self.clone()
        }
    }

    /// The specification from the next boot on.
    pub fn at_next_boot(&self) -> VmSpec {
        self.with(self.next_boot.as_deref().cloned().unwrap_or_else(|| self.boot_settings()), None)
    }

    /// The specification that is written for the next boot. It remembers the settings that this boot replaces.
    pub fn booted(&self) -> VmSpec {
        let replaced = self.next_boot.is_some().then(|| Box::new(self.boot_settings()));
        let previous = replaced.filter(|replaced| replaced.guest.is_some()).or_else(|| self.previous.clone());
        VmSpec { previous, ..self.at_next_boot() }.with_gateway_label().fitted()
    }

    /// The specification with the [previous](Self::previous) settings, if it has any.
    pub fn rolled_back(&self) -> Option<VmSpec> {
        Some(self.with(self.previous.as_deref()?.clone(), None))
    }

    /// Drops the previous settings if the record would be too long with them.
    fn fitted(self) -> VmSpec {
        if self.to_bytes().len() > MAX_BYTES { VmSpec { previous: None, ..self } } else { self }
    }

    /// The specification that is `wanted` from the next boot on, and keeps this one's boot settings until then.
    pub fn until_boot_of(&self, wanted: &VmSpec) -> VmSpec {
        let (mut now, next) = (self.boot_settings(), wanted.boot_settings());
        // A guest takes the restart policy of its sole service while it runs.
        if let Some(guest) = now.guest.as_mut().filter(|guest| guest.program().instance.is_some())
            && wanted.program().instance.is_some()
        {
            Arc::make_mut(&mut guest.options).program.sole_restart.clone_from(&wanted.program().sole_restart);
        }
        let next_boot = (next != now).then(|| Box::new(next));
        wanted.with(now, next_boot).fitted()
    }

    /// The guests that it has, is to have, and has had, as far as they are decoded.
    pub fn guests_mut(&mut self) -> impl Iterator<Item = &mut Guest> {
        let others = self.next_boot.iter_mut().chain(&mut self.previous).filter(|it| it.undecoded.is_none());
        let own = self.guest.as_mut().filter(|_| self.undecoded.is_none());
        own.into_iter().chain(others.flat_map(|settings| &mut settings.guest))
    }

    /// Fails if a later release has written a setting that this one does not know. Agents protect and restore such a VM,
    /// but whatever boots, changes or saves it would miss that setting.
    pub fn check_decoded(&self) -> anyhow::Result<()> {
        let of_next_boot = self.next_boot.as_ref().and_then(|next| next.undecoded.as_ref());
        self.undecoded.as_ref().or(of_next_boot).map_or(Ok(()), |undecoded| Err(undecoded.error()))
    }

    /// The program of its guest. One that was booted by hand has no settings.
    pub fn program(&self) -> &Program {
        self.guest.as_ref().map_or(Program::none(), Guest::program)
    }

    /// The program of the VM's guest from the next boot on.
    pub fn next_program(&self) -> &Program {
        self.next_boot.as_ref().map_or(&self.guest, |next| &next.guest).as_ref().map_or(Program::none(), Guest::program)
    }

    /// The VM's place in networks between VMs.
    pub fn membership(&self) -> Option<&Membership> {
        self.net.as_ref()?.membership()
    }

    /// The VM's disk as the hypervisor takes it.
    pub fn disk_spec(&self) -> Option<&DiskSpec> {
        self.disk.as_ref().map(Disk::spec)
    }

    /// The volumes of storage nodes that are its disk.
    pub fn volumes(&self) -> BTreeSet<String> {
        let Some(DiskSpec { remote: Some(Remote::Chain(first)), also, .. }) = self.disk_spec() else {
            return BTreeSet::new();
        };
        let others = also.iter().filter_map(|image| Some(image.to_str()?.strip_prefix("chain://")?.to_owned()));
        others.chain([first.clone()]).collect()
    }

    /// Whether its guest keeps what its containers write outside of their volumes, and so has a hidden volume.
    pub fn has_layers(&self) -> bool {
        self.program().is_supervised() || self.undecoded.as_ref().is_some_and(|it| it.has_instance())
    }

    /// How many images its disk has.
    pub fn disk_images(&self) -> usize {
        self.disk_spec().map_or(0, |disk| 1 + disk.also.len())
    }

    /// Whether the agents are to boot the VM again by themselves, and know how.
    pub fn restarts(&self) -> bool {
        self.restart && self.next_boot.as_ref().map_or(&self.guest, |next| &next.guest).is_some()
    }

    /// Whether its guest has the same root image or built-in application as that of `other`.
    pub fn has_same_image(&self, other: &VmSpec) -> bool {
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

#[cfg(test)]
mod tests {
    use lockstep_replication::ReleaseOn;

    use super::*;

    #[test]
    fn a_spec_survives_and_what_is_not_said_has_its_default() {
        let spec = VmSpec {
            guest: Some(Guest { name: "kv".into(), arguments: vec!["port=7000".into()], ..Guest::default() }),
            net: Some(Card::for_agents("ip=10.9.0.2/24").unwrap()),
            avoid: ["other".to_owned()].into(),
            log: Some(MachineLog { quorum: "2/3".parse().unwrap(), release_on: ReleaseOn::Quorum }),
            ..VmSpec::default()
        };
        assert_eq!(VmSpec::from_bytes(&spec.to_bytes()).unwrap(), spec);
        let short = VmSpec::from_bytes(br#"{"version":1,"memory_mib":7}"#).unwrap();
        assert_eq!(short, VmSpec { memory_mib: 7, ..VmSpec::default() });
        // A record without a version has this program's version: no other was ever written.
        assert!(VmSpec::from_bytes(br#"{"version":2}"#).is_err());
    }

    #[test]
    fn a_reader_that_knows_no_next_boot_sees_the_running_guest() {
        let running = VmSpec { disk: Some("/old".parse().unwrap()), ..VmSpec::default() };
        let wanted = VmSpec { disk: Some("/new".parse().unwrap()), memory_mib: 128, standbys: 0, ..running.clone() };
        let both = VmSpec::from_bytes(&running.until_boot_of(&wanted).to_bytes()).unwrap();
        assert_eq!(VmSpec { next_boot: None, ..both.clone() }, VmSpec { standbys: 0, ..running.clone() });
        assert_eq!((both.at_next_boot(), both.pending_changes()), (wanted, vec!["memory", "disk"]));
        assert_eq!(both.until_boot_of(&running), running, "a change that is taken back");
    }

    #[test]
    fn a_boot_with_changes_remembers_what_they_replace_and_shows_none_of_it() {
        let version = |value: &str| {
            let options = Options::parse(&["--env".into(), format!("A={value}")]).unwrap().into();
            VmSpec { guest: Some(Guest { options, ..Guest::default() }), ..VmSpec::default() }
        };
        let second = version("secret").until_boot_of(&version("two")).booted();
        assert_eq!((second.booted(), version("secret").rolled_back()), (second.clone(), None));
        assert!(!second.without_secrets().to_string().contains("secret"));
        let third = second.until_boot_of(&second.rolled_back().unwrap()).booted();
        assert_eq!([&third.guest, &third.rolled_back().unwrap().guest], [&version("secret").guest, &second.guest]);
        let long = "x".repeat(MAX_BYTES * 2 / 3);
        let booted = version(&long).until_boot_of(&version(&long[1..])).booted();
        assert_eq!(VmSpec::from_bytes(&booted.to_bytes()).unwrap(), version(&long[1..]));
    }
}
