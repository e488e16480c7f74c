//! Which settings of a launch go together. These checks read no file, and ask no other host.

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::disk::spec::Format;
use lockstep_replication::{Method, ReleaseOn};

use super::{GuestKind, Launch, Processor};
use crate::boot::check_memory;
use crate::card::Link;
use crate::disk::Disk;
use crate::kernel::needs_replay;
use crate::mounts::Mount;
use crate::options::Options;
use crate::protection;

/// Who is to boot a launch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BootedBy {
    /// The process that checks it.
    ThisProcess,
    /// The agents of a cluster.
    Agents,
}

impl Launch {
    /// Refuses settings that contradict each other, or would have no effect.
    pub fn check(&self, by: BootedBy) -> anyhow::Result<()> {
        self.options.check_kind()?;
        if by == BootedBy::Agents {
            self.options.program.check_pod()?;
        }
        // A snapshot decides everything but where its devices are.
        if by == BootedBy::ThisProcess && matches!(self.guest, GuestKind::Booted { .. }) {
            return self.check_disk(by);
        }
        self.check_guest(by)?;
        self.check_disk(by)?;
        self.check_network(by)?;
        self.check_protection()
    }

    /// Refuses an option that needs replay, if it `is_given` for a stock kernel.
    pub fn refuse_for_stock(&self, option: &str, is_given: bool) -> anyhow::Result<()> {
        if is_given && self.guest.is_stock() { Err(needs_replay(option)) } else { Ok(()) }
    }

    fn check_guest(&self, by: BootedBy) -> anyhow::Result<()> {
        match self.guest {
            GuestKind::Linux { .. } => return check_memory(self.memory_mib),
            GuestKind::Stock { .. } => {
                ensure!(self.processor != Processor::Previous, "a stock kernel needs hosts of release 0.4 or later");
                return Ok(());
            }
            GuestKind::Application(_) | GuestKind::Elf(_) | GuestKind::Booted { .. } => {}
        }
        let mut options = self.options.clone();
        // Any guest that boots can have the settings of a pair.
        if !matches!(self.guest, GuestKind::Booted { .. }) {
            options.pair = Default::default();
        }
        if by == BootedBy::ThisProcess && self.disk.is_some() {
            options.program.volumes.retain(|volume| !matches!(volume.mount(), Mount::Disk(_)));
        }
        match (options.first_option(), by) {
            (Some(option), BootedBy::ThisProcess) => {
                bail!("--{option} is for Linux programs: name an image, or a program after `--`")
            }
            (Some(option), BootedBy::Agents) => {
                bail!("--{option} is for a Linux program: give its root image as well (--root)")
            }
            (None, _) => {}
        }
        if let GuestKind::Booted { .. } = self.guest {
            ensure!(
                self.arguments.is_empty(),
                "a program needs its root image (--root), and arguments need a guest (--guest)"
            );
            ensure!(
                self.processor == Processor::Offered,
                "--cpu is for a guest that the agents boot (--root, --guest)"
            );
        }
        Ok(())
    }

    fn check_disk(&self, by: BootedBy) -> anyhow::Result<()> {
        let mounts = self.options.program.mounts()?;
        let Some(disk) = self.disk.as_ref().map(Disk::spec) else {
            // The boot says the same, and more exactly.
            ensure!(
                by == BootedBy::ThisProcess || mounts.disk.is_empty(),
                "--volume needs a disk: give one with --disk, write NAME:DIR for a replicated volume, or remove the \
                 volume with --unset volume"
            );
            return Ok(());
        };
        // The agents do not know the volumes of a guest that was booted by hand.
        if by == BootedBy::Agents && matches!(self.guest, GuestKind::Booted { .. }) {
            return Ok(());
        }
        let hidden = usize::from(disk.layers().is_some());
        let (named, slots) =
            (mounts.named.len(), if disk.format == Some(Format::Volumes) { 1 + disk.also.len() - hidden } else { 0 });
        ensure!(slots > 0 || named == 0, "--disk and --volume NAME:DIR exclude each other: the volumes are the disk");
        ensure!(slots == named, "the disk has {slots} volumes (format=volumes): give --volume NAME:DIR for each");
        Ok(())
    }

    fn check_network(&self, by: BootedBy) -> anyhow::Result<()> {
        for (index, ports) in self.ports.iter().enumerate().filter(|_| by == BootedBy::Agents) {
            ensure!(
                ports.is_fixed(),
                "--publish {ports}: all hosts open the same port, so name it, as in --publish {}",
                ports.with_same_numbers()
            );
            let twice = self.ports[..index].iter().any(|other| other.collides_with(ports));
            ensure!(!twice, "--publish {ports}: this port is given twice");
        }
        if let Some(address) = &self.options.vm.address {
            let card = self.card.as_ref().context("--address needs a network card")?;
            ensure!(matches!(card.link, Link::User | Link::Member(_)), "--address takes the place of --net: omit that");
            ensure!(card.net()?.offloads, "--address needs a card with offloads: omit offload=off");
            let has_parent = by == BootedBy::Agents && address.is_routed && address.parent.is_some();
            ensure!(!has_parent, "a routed address is on no interface: omit parent=");
        }
        let Some(card) = &self.card else {
            ensure!(self.ports.is_empty(), "published ports need a network card: remove them with --unset publish");
            return Ok(());
        };
        match (&card.link, &self.guest) {
            // Its network stack knows no router outside of its own network.
            (Link::Routed(_), GuestKind::Application(_)) => bail!("a routed address is for a Linux program"),
            (Link::Member(_), guest) if !guest.is_linux() => {
                let which = if by == BootedBy::Agents { " that the agents boot" } else { "" };
                bail!("--network is for a Linux program{which}")
            }
            _ if self.ports.is_empty() => Ok(()),
            _ => card.check_route(),
        }
    }

    fn check_protection(&self) -> anyhow::Result<()> {
        let Some(pair) = &self.protection else {
            return match (Options { pair: self.options.pair.clone(), ..Options::default() }).first_option() {
                Some(option) => bail!("--{option} is for a pair (lockstep primary, lockstep protect)"),
                None => Ok(()),
            };
        };
        if self.options.pair.verifies_outputs {
            ensure!(
                pair.method == Method::Replay,
                "--verify-outputs needs --protect replay: checkpoints cannot diverge"
            );
            let waits = pair.log.is_none_or(|log| log.release_on != ReleaseOn::Quorum);
            ensure!(waits, "--verify-outputs excludes --release-on quorum, which ignores the standby");
            ensure!(self.processor != Processor::Previous, "--verify-outputs excludes --previous-machine");
        }
        pair.check_times()?;
        self.refuse_for_stock("--protect replay", pair.method == Method::Replay)?;
        self.refuse_for_stock("a log (--log-quorum)", pair.log.is_some())?;
        protection::check(pair.method, pair.log.map(|log| log.release_on), self.disk.as_ref().map(Disk::spec))
    }
}
