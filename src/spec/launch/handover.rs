//! What an agent tells a replica about its VM.
//!
//! The agent's own program gets a whole [`Launch`]. The installed program may be of another release, before or after an
//! upgrade. That one gets the words of a command line, which all releases take.

use anyhow::{Context, ensure};
use lockstep_machine::machine::cpu::Cpu;

use super::{GuestKind, Launch, Processor, Protection, Root};
use crate::VmSpec;
use crate::address::Address;
use crate::card::Link;
use crate::disk::Disk;
use crate::options::Options;
use crate::stored::BootRecord;
use crate::stored::words::without_address;

/// How a replica starts.
#[derive(Clone, Copy, Debug)]
pub enum Start {
    /// The replica boots the guest.
    Boot {
        /// The instruction sets that the VM's possible hosts share. `None`: one of them does not say.
        shared: Option<Cpu>,
    },
    /// The replica restores the guest from its log.
    Restore,
    /// The replica gets the guest from its primary.
    Standby,
}

/// A VM's record, and what its agent adds on this host.
#[derive(Clone, Copy, Debug)]
pub struct Handover<'a> {
    /// The VM's name.
    pub vm: &'a str,
    /// The VM's record, with this host's path of the root image.
    pub spec: &'a VmSpec,
    /// The TAP device that the agent has created for it.
    pub tap: Option<&'a str>,
    /// How the replica starts.
    pub start: Start,
}

impl Handover<'_> {
    /// The launch for the agent's own program.
    pub fn launch(&self) -> anyhow::Result<Launch> {
        let mut launch = match self.start {
            Start::Boot { shared } => self.boot(shared)?,
            Start::Restore => {
                self.spec.undecoded.iter().try_for_each(|undecoded| undecoded.check_log())?;
                Launch { protection: Some(Protection::of(self.spec)), ..Launch::of_devices(self.spec)? }
            }
            Start::Standby => Launch::of_devices(self.spec)?,
        };
        launch.options.vm.address = self.address();
        launch.disk = self.disk();
        if let (Some(card), Some(device), None) = (&mut launch.card, self.tap, &launch.options.vm.address) {
            card.link = Link::Tap(device.into());
        }
        Ok(launch)
    }

    /// The VM's disk. No record names the hidden volume.
    fn disk(&self) -> Option<Disk> {
        let named = self.spec.disk.as_ref();
        if self.spec.has_layers() { Disk::with_layers(named, self.vm) } else { named.cloned() }
    }

    /// The VM's own address. If it is routed, its parent is the TAP device.
    fn address(&self) -> Option<Address> {
        let mut address = self.spec.address()?;
        if address.ip.is_none() && lockstep_transport::roster::current().is_none() {
            // The default would depend on the host that boots it.
            address.mac = address.mac.or(self.spec.id.map(|id| super::address::hashed_mac(&id.to_string(), self.vm)));
        }
        Some(Address { parent: self.tap.map(String::from).or(address.parent), ..address })
    }

    fn boot(&self, shared: Option<Cpu>) -> anyhow::Result<Launch> {
        ensure!(self.spec.guest.is_some(), "its guest is not known");
        // Each host's ingress opens the ports.
        let mut launch = Launch { ports: Vec::new(), ..Launch::of(self.spec)? };
        // A root image without a digest is a file of each host, whatever its name looks like.
        if let GuestKind::Linux { root, .. } = &mut launch.guest
            && let Root::Container(path) = root
        {
            *root = Root::File(path.as_str().into());
        }
        if launch.processor == Processor::Offered {
            launch.processor = shared.map_or(Processor::Previous, Processor::Given);
        }
        launch.name_after(self.vm);
        Ok(launch)
    }

    /// The options of the VM's pair, which a restore takes as words.
    pub fn pair_words(spec: &VmSpec) -> Vec<String> {
        let pair = spec.guest.as_ref().map(|guest| guest.options.pair.clone()).unwrap_or_default();
        Options { pair, ..Options::default() }.words()
    }

    /// The launch as words for the program of another release, which may know more settings than this one.
    /// They end with the guest's arguments.
    pub fn words(&self) -> anyhow::Result<Vec<String>> {
        let (spec, boots) = (BootRecord::of(self.spec), matches!(self.start, Start::Boot { .. }));
        let mut words = Vec::new();
        let mut add = |more: &[&str]| words.extend(more.iter().map(|word| (*word).to_owned()));
        if let Some(disk) = self.disk().map(|disk| disk.spelling().into()).or(spec.disk.clone()) {
            add(&["--disk", &disk]);
        }
        if let Some((card, typed)) = spec.net.as_ref().zip(self.spec.net.as_ref()) {
            let link = match typed.link() {
                Link::User | Link::Member(_) => "user".into(),
                Link::Socket(path) => format!("socket={}", path.display()),
                Link::Tap(device) => format!("tap={device}"),
                Link::Bridge | Link::Routed(_) => format!("tap={}", self.tap.context("it has no TAP device")?),
            };
            let has_settings = boots && !card.settings.is_empty();
            add(&["--net", &if has_settings { format!("{link},{}", card.settings) } else { link }]);
        }
        self.address().iter().for_each(|address| add(&["--address", &address.to_string()]));
        if let Some(root) = spec.guest.as_ref().and_then(|guest| guest.root.as_ref()) {
            add(&["--root", root]);
        }
        if !matches!(self.start, Start::Standby) {
            add(&["--heartbeat", &spec.heartbeat_ms.to_string(), "--timeout", &spec.timeout_ms.to_string()]);
            spec.log.iter().for_each(|log| add(&["--release-on", &log.release_on.to_string()]));
        }
        let Start::Boot { shared } = self.start else { return Ok(words) };
        let guest = spec.guest.as_ref().context("its guest is not known")?;
        if guest.root.is_none() {
            add(&["--guest", &guest.name]);
        }
        add(&["--memory", &spec.memory_mib.to_string(), "--protect", &spec.method.to_string()]);
        match guest.cpu.clone().or(shared.map(|cpu| cpu.to_string())) {
            Some(cpu) => add(&["--cpu", &cpu]),
            None => add(&["--previous-machine"]),
        }
        spec.log.iter().for_each(|log| add(&["--log-quorum", &log.quorum]));
        Ok([words, without_address(&guest.options), vec!["--".into()], guest.arguments.clone()].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::document::Document;

    #[test]
    fn settings_of_a_later_release_stop_only_a_boot_by_this_one() {
        let record = br#"{"guest":{"root":"/r","options":["--later=1"]},"net":{"settings":"later=1"}}"#;
        let spec = VmSpec::from_bytes(record).unwrap();
        let handover = |start| Handover { vm: "vm", spec: &spec, tap: Some("t"), start };
        for start in [Start::Standby, Start::Restore] {
            assert_eq!(handover(start).launch().unwrap().card, Some("tap=t".parse().unwrap()));
        }
        let boot = handover(Start::Boot { shared: None });
        assert!(format!("{:#}", boot.launch().unwrap_err()).contains("later"));
        let words = boot.words().unwrap().join(" ");
        assert!(words.starts_with("--net tap=t,later=1 ") && words.ends_with(" --later=1 --"), "{words}");
    }

    #[test]
    fn every_replica_of_a_container_with_an_instance_has_the_hidden_volume() {
        let named = "chain://a,format=volumes";
        for (options, disk, expected) in [
            (r#""--instance=1""#, None, Some("chain://.layers.vm,format=volumes")),
            (r#""--pod=a:instance=1""#, Some(named), Some("chain://a,format=volumes,also=chain://.layers.vm")),
            (r#""--instance=1","--later""#, None, Some("chain://.layers.vm,format=volumes")),
            (r#""--container""#, Some(named), Some(named)),
            (r#""--container""#, None, None),
        ] {
            let record =
                format!(r#"{{"guest":{{"root":"/r","options":[{options}]}},"disk":{}}}"#, serde_json::json!(disk));
            let spec = VmSpec::from_bytes(record.as_bytes()).unwrap();
            let standby = Handover { vm: "vm", spec: &spec, tap: None, start: Start::Standby };
            assert_eq!(standby.launch().unwrap().disk, expected.map(|disk| disk.parse().unwrap()), "{record}");
            assert_eq!(standby.words().unwrap().join(" ").contains(".layers."), expected != disk);
            assert!(spec.volumes().iter().all(|volume| volume == "a"));
        }
    }

    #[test]
    fn a_log_of_a_later_release_stops_no_standby_and_can_be_dropped() {
        let record = br#"{"guest":{"root":"/r"},"log":{"quorum":"2/3","release_on":"both","later":5}}"#;
        let spec = VmSpec::from_bytes(record).unwrap();
        let launch = |start| Handover { vm: "vm", spec: &spec, tap: None, start }.launch();
        assert!(launch(Start::Standby).is_ok());
        assert!(launch(Start::Restore).unwrap_err().to_string().contains("later"));
        let recovered = VmSpec::from_bytes(&spec.without_log().to_bytes()).unwrap();
        assert!(recovered.log.is_none() && recovered.check_decoded().is_ok());
    }

    #[test]
    fn a_restore_gets_the_options_of_its_pair_despite_those_of_a_later_release() {
        let record = br#"{"guest":{"options":["--workdir","--verify-outputs","--later=1","--verify-outputs"]}}"#;
        assert_eq!(Handover::pair_words(&VmSpec::from_bytes(record).unwrap()), ["--verify-outputs"]);
    }

    #[test]
    fn a_replica_gets_the_settings_of_its_vm_and_pair_as_in_release_0_6() {
        let record = br#"{"guest":{"root":"/r","options":["--internal","--address=10.0.0.5","--verify-outputs"]}}"#;
        let spec = VmSpec::from_bytes(record).unwrap();
        let boot = Handover { vm: "vm", spec: &spec, tap: None, start: Start::Boot { shared: None } };
        let words = boot.words().unwrap().join(" ");
        assert!(words.starts_with("--address 10.0.0.5 ") && words.ends_with(" --internal --verify-outputs --"));
        let sent: serde_json::Value = serde_json::from_slice(&boot.launch().unwrap().to_bytes().unwrap()).unwrap();
        let values = ["internal", "address", "verify-outputs"].map(|name| sent["program"][name].to_string());
        assert_eq!(values, ["[null]", r#"["10.0.0.5"]"#, "[null]"]);
    }
}
