//! Takes a launch from a [`VmSpec`], and puts it back.

use std::path::Path;
use std::sync::Arc;

use anyhow::{bail, ensure};

use super::{GuestKind, Launch, Processor, Protection, Root};
use crate::card::{Card, Link};
use crate::{Guest, VmSpec};

impl Launch {
    /// The launch of a specification, without the changes that wait in it. Fails if a later release has written a
    /// setting that this one does not know.
    pub(crate) fn of(spec: &VmSpec) -> anyhow::Result<Self> {
        spec.undecoded.iter().try_for_each(|undecoded| Err(undecoded.error()))?;
        let mut launch = Launch {
            memory_mib: spec.memory_mib,
            disk: spec.disk.clone(),
            card: spec.net.clone(),
            ports: spec.publish.clone(),
            protection: Some(Protection::of(spec)),
            ..Launch::new(GuestKind::Booted { root: None })
        };
        let Some(guest) = &spec.guest else { return Ok(launch) };
        launch.options.clone_from(&guest.options);
        launch.arguments.clone_from(&guest.arguments);
        launch.processor = guest.cpu.map_or(Processor::Offered, Processor::Given);
        launch.guest = match &guest.root {
            Some(root) if guest.is_stock() => GuestKind::Stock { root: Some(root.into()) },
            Some(root) if root.starts_with('/') => GuestKind::Linux { root: Root::File(root.into()), kernel: None },
            Some(name) => GuestKind::Linux { root: Root::Container(name.clone()), kernel: None },
            None if guest.name.contains('/') => GuestKind::Elf(guest.name.clone().into()),
            None => GuestKind::Application(guest.name.clone()),
        };
        Ok(launch)
    }

    /// Only the root image, the disk and the link of a specification. A replica that boots nothing needs no more, and so
    /// starts whatever else a later release has written.
    pub(super) fn of_devices(spec: &VmSpec) -> anyhow::Result<Self> {
        spec.undecoded.iter().try_for_each(|undecoded| undecoded.check_disk())?;
        let root = spec.guest.as_ref().and_then(|guest| guest.root.as_ref()).map(Into::into);
        let card = spec.net.as_ref().map(Card::without_settings);
        let mut launch = Launch { disk: spec.disk.clone(), card, ..Launch::new(GuestKind::Booted { root }) };
        launch.options.vm.address = spec.address();
        Ok(launch)
    }

    /// Writes it into a specification. The digest of the root image stays, until the request chooses another.
    pub fn store(&self, spec: &mut VmSpec) -> anyhow::Result<()> {
        spec.check_decoded()?;
        let has_socket = matches!(self.card.as_ref().map(Card::link), Some(Link::Socket(_)));
        ensure!(!has_socket, "agents cannot connect a network card to a socket");
        spec.guest = self.guest_of(spec.guest.take())?;
        spec.memory_mib = self.memory_mib;
        spec.disk.clone_from(&self.disk);
        spec.net.clone_from(&self.card);
        if spec.publish != self.ports {
            spec.publish.clone_from(&self.ports);
            spec.unknown_ports.clear();
        }
        self.protection.unwrap_or_default().store(spec);
        *spec = std::mem::take(spec).normalized();
        Ok(())
    }

    fn guest_of(&self, earlier: Option<Guest>) -> anyhow::Result<Option<Guest>> {
        let text = |path: &Path| path.display().to_string();
        let Guest { root, image, unknown_fields, .. } = earlier.unwrap_or_default();
        let named = |name| Guest { name, ..Guest::default() };
        let rooted = |path| Guest { root: Some(path), image: image.filter(|_| root.is_some()), ..Guest::default() };
        let guest = match &self.guest {
            GuestKind::Booted { .. } => return Ok(None),
            GuestKind::Application(name) => named(name.clone()),
            GuestKind::Elf(path) => named(text(path)),
            GuestKind::Linux { root: Root::Container(name), kernel: None } => rooted(name.clone()),
            GuestKind::Linux { root: Root::File(root), kernel: None } | GuestKind::Stock { root: Some(root) } => {
                rooted(text(root))
            }
            GuestKind::Linux { .. } | GuestKind::Stock { root: None } => {
                bail!("agents cannot boot a guest of this host")
            }
        };
        let cpu = match self.processor {
            Processor::Offered => None,
            Processor::Given(cpu) => Some(cpu),
            Processor::Previous => bail!("agents choose the previous machine themselves"),
        };
        let options = Arc::new(self.options.clone());
        Ok(Some(Guest { cpu, options, arguments: self.arguments.clone(), unknown_fields, ..guest }))
    }
}

impl Protection {
    /// The protection of a specification.
    pub fn of(spec: &VmSpec) -> Self {
        let VmSpec { heartbeat_ms, timeout_ms, method, log, .. } = *spec;
        Protection { heartbeat_ms, timeout_ms, method, log }
    }

    /// Writes it into a specification.
    pub fn store(self, spec: &mut VmSpec) {
        Protection {
            heartbeat_ms: spec.heartbeat_ms,
            timeout_ms: spec.timeout_ms,
            method: spec.method,
            log: spec.log,
        } = self;
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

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
            let spec = VmSpec::from_bytes(record.as_bytes()).expect(&record);
            let (launch, mut stored) = (Launch::of(&spec).expect(&record), spec.clone());
            launch.store(&mut stored).unwrap();
            assert_eq!(stored, spec);
            let [read, written] =
                [record.as_bytes(), &stored.to_bytes()].map(|it| serde_json::from_slice::<Value>(it).unwrap());
            for path in ["/guest/cpu", "/disk", "/net", "/log"] {
                assert_eq!(written.pointer(path), read.pointer(path), "{record}");
            }
            assert!(
                read.pointer("/guest/options").is_none_or(|words| *words == written["guest"]["options"]),
                "{record}"
            );
            assert_eq!(Launch::read(&launch.to_bytes().unwrap()[..]).unwrap(), launch);
        }
    }
}
