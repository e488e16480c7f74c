//! Converts a launch to the words of a [`Spec`], and back.
//!
//! Agents of earlier releases read those words, and a VM boots anew when they change. So a launch that is stored
//! unchanged leaves every byte as it was.

use std::path::Path;

use anyhow::{Context, anyhow, bail};

use super::{Card, Disk, Guest, Launch, Link, MachineLog, Processor, Protection, Root};
use crate::{LinkKind, Spec};

impl Launch {
    /// That of a record, without the changes that wait in it. Fails if a later release has written a setting that this
    /// one does not know.
    pub fn of(spec: &Spec) -> anyhow::Result<Self> {
        let mut launch = Launch {
            memory_mib: spec.memory_mib,
            disk: disk_of(spec)?,
            card: spec.net.as_ref().map(|card| Card::with_settings(link_of(card), &card.settings)).transpose()?,
            ports: spec.ports().collect(),
            protection: Some(Protection::of(spec)?),
            ..Launch::new(Guest::Booted { root: None })
        };
        let Some(guest) = &spec.guest else { return Ok(launch) };
        (launch.options, launch.arguments) = (guest.parsed_options()?, guest.arguments.clone());
        if let Some(cpu) = &guest.cpu {
            launch.processor = Processor::Given(cpu.parse().map_err(|why| anyhow!("--cpu {cpu}: {why}"))?);
        }
        launch.guest = match &guest.root {
            Some(root) if launch.options.program.kernel.is_some() => Guest::Stock { root: Some(root.into()) },
            Some(root) if root.starts_with('/') => Guest::Linux { root: Root::File(root.into()), kernel: None },
            Some(name) => Guest::Linux { root: Root::Container(name.clone()), kernel: None },
            None if guest.name.contains('/') => Guest::Elf(guest.name.clone().into()),
            None => Guest::Application(guest.name.clone()),
        };
        Ok(launch)
    }

    /// Only the root image, the disk and the link of a record. A replica that boots nothing needs no more, and so
    /// starts whatever else a later release has written.
    pub(super) fn of_devices(spec: &Spec) -> anyhow::Result<Self> {
        let root = spec.guest.as_ref().and_then(|guest| guest.root.as_ref()).map(Into::into);
        let card = spec.net.as_ref().map(|card| Card::with_settings(link_of(card), "")).transpose()?;
        let mut launch = Launch { disk: disk_of(spec)?, card, ..Launch::new(Guest::Booted { root }) };
        launch.options.vm.address = spec.address();
        Ok(launch)
    }

    /// Writes it into a record. The digest of the root image stays, until the request chooses another.
    pub fn store(&self, spec: &mut Spec) -> anyhow::Result<()> {
        spec.guest = self.guest_record(spec.guest.take())?;
        spec.memory_mib = self.memory_mib;
        spec.disk = self.disk.as_ref().map(|disk| disk.spelling().into());
        spec.net = self.card.as_ref().map(card_record).transpose()?;
        // Otherwise the ports that only a later release understands would be lost.
        if !spec.ports().eq(self.ports.iter().cloned()) {
            spec.publish = self.ports.iter().map(ToString::to_string).collect();
        }
        self.protection.unwrap_or_default().store(spec);
        Ok(())
    }

    fn guest_record(&self, earlier: Option<crate::Guest>) -> anyhow::Result<Option<crate::Guest>> {
        let text = |path: &Path| path.display().to_string();
        let named = |name| crate::Guest { name, ..crate::Guest::default() };
        let earlier = earlier.filter(|earlier| earlier.root.is_some()).unwrap_or_default();
        let rooted = |root| crate::Guest { root: Some(root), ..earlier };
        let mut guest = match &self.guest {
            Guest::Booted { .. } => return Ok(None),
            Guest::Application(name) => named(name.clone()),
            Guest::Elf(path) => named(text(path)),
            Guest::Linux { root: Root::Container(name), kernel: None } => rooted(name.clone()),
            Guest::Linux { root: Root::File(root), kernel: None } | Guest::Stock { root: Some(root) } => {
                rooted(text(root))
            }
            Guest::Linux { .. } | Guest::Stock { root: None } => bail!("agents cannot boot a guest of this host"),
        };
        guest.cpu = match self.processor {
            Processor::Offered => None,
            Processor::Given(cpu) => Some(cpu.to_string()),
            Processor::Previous => bail!("agents choose the previous machine themselves"),
        };
        guest.options = self.options.words();
        Ok(Some(crate::Guest { arguments: self.arguments.clone(), ..guest }))
    }
}

impl Protection {
    /// That of a record.
    pub fn of(spec: &Spec) -> anyhow::Result<Self> {
        let log = spec.log.as_ref().map(|crate::Log { quorum, release_on }| {
            let quorum = quorum.parse().map_err(|why| anyhow!("--log-quorum {quorum}: {why}"))?;
            anyhow::Ok(MachineLog { quorum, release_on: *release_on })
        });
        let Spec { heartbeat_ms, timeout_ms, method, .. } = *spec;
        Ok(Protection { heartbeat_ms, timeout_ms, method, log: log.transpose()? })
    }

    /// Writes it into a record.
    pub fn store(self, spec: &mut Spec) {
        (spec.heartbeat_ms, spec.timeout_ms, spec.method) = (self.heartbeat_ms, self.timeout_ms, self.method);
        spec.log = self.log.map(|log| crate::Log { quorum: log.quorum.to_string(), release_on: log.release_on });
    }
}

fn disk_of(spec: &Spec) -> anyhow::Result<Option<Disk>> {
    spec.disk.as_ref().map(|disk| disk.parse()).transpose().context("--disk")
}

fn link_of(card: &crate::Card) -> Link {
    match card.link() {
        LinkKind::Bridge => Link::Bridge,
        LinkKind::Tap(device) => Link::Tap(device.into()),
        // A member is told by its settings.
        LinkKind::User => Link::User,
        LinkKind::Routed(address) => Link::Routed(address),
    }
}

fn card_record(card: &Card) -> anyhow::Result<crate::Card> {
    let link = match &card.link {
        Link::Bridge => LinkKind::Bridge,
        Link::Tap(device) => LinkKind::Tap(device),
        Link::User | Link::Member(_) => LinkKind::User,
        Link::Routed(address) => LinkKind::Routed(*address),
        Link::Socket(_) => bail!("agents cannot connect a network card to a socket"),
    };
    Ok(crate::Card::new(link, card.spelling.clone()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Document;

    #[test]
    fn a_record_that_is_read_and_stored_keeps_every_word() {
        let guests = [
            r#"null"#,
            r#"{"name":"kv","arguments":["port=7"],"cpu":"x86-64-v2+aes"}"#,
            r#"{"name":"/guest.elf"}"#,
            r#"{"root":"/r","options":["--internal","--address=dhcp","--all-ports","--verify-outputs"]}"#,
            r#"{"root":"/k","options":["--kernel=/k","--cpus=2"]}"#,
            r#"{"root":"redis:7","image":{"bytes":4096,"digest":"7","origin":"redis@sha256:0"},
                "options":["--env","A=b=c","--volume","db:/var//db/:rw,size=99999999","--container"]}"#,
        ];
        let cards = [
            r#"null"#,
            r#"{"tap":null,"settings":"gw=10.9.0.1,mac=52:54:00:AB:00:01,ip=10.9.0.2/24"}"#,
            r#"{"tap":"t","settings":"offload=on"}"#,
            r#"{"tap":"","settings":""}"#,
            r#"{"tap":"","settings":"mtu=1400,dns=10.0.0.1"}"#,
            r#"{"tap":"","settings":"ip=10.50.0.5/32,gw=169.254.0.1,mtu=1400"}"#,
            r#"{"tap":"","settings":"member=198.18.200.7,network=back+db,network=front"}"#,
        ];
        for (guest, card) in guests.iter().flat_map(|guest| cards.map(|card| (guest, card))) {
            let record = format!(
                r#"{{"guest":{guest},"net":{card},"disk":"/d,cache=none,mode=shared","publish":["80:80","later"],
                    "log":{{"quorum":"3/5","release_on":"quorum"}},"timeout_ms":999}}"#
            );
            let spec = Spec::from_bytes(record.as_bytes()).expect(&record);
            let (launch, mut stored) = (Launch::of(&spec).expect(&record), spec.clone());
            launch.store(&mut stored).unwrap();
            assert_eq!(stored, spec);
            assert_eq!(Launch::read(&launch.to_bytes().unwrap()[..]).unwrap(), launch);
        }
    }
}
