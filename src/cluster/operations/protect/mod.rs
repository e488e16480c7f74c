//! Lets the agents manage a VM, or changes its specification: checks a request against the cluster, gets the image and
//! the volumes ready, and writes the record.

mod bootable;
mod by_hand;
mod conflicts;
mod defaults;
mod image;

use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_hypervisor::status::Role;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_replication::Method;

use self::by_hand::StartedByHand;
use super::networks::Reading;
use super::orders::Managed;
use super::volumes;
use crate::records::placement::Placement;
use crate::records::{Document, Host, MAX_BYTES};
use crate::spec::mounts::Mounts;
use crate::spec::root_files::warn_of_data_in_memory_for;
use crate::spec::{Card, Image, RestartPolicy, Spec};
use crate::state::writer::Written;
use crate::state::{View, Vm};

/// Turns a VM's specification into the one that its owner wants.
pub trait Change {
    /// Changes the specification. It is called again if another writer was faster.
    fn apply(&self, spec: &mut Spec) -> anyhow::Result<()>;

    /// Gets a container image to this computer, and returns it with the path of its root image.
    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)>;
}

/// When a change takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Mode {
    /// At once, or at the next boot if it needs one. A new VM boots.
    Change,
    /// The VM has ended or was lost, and boots again.
    BootAnew,
    /// [`update`](crate::operations::update) boots the VM right afterwards.
    Update,
    /// The same, and the change applies to the [previous](Spec::previous) settings.
    Rollback,
    /// The VM is new, and does not boot yet.
    Create,
    /// As [`Change`](Self::Change), but the VM may also get or lose its log at its next boot.
    NextBoot,
}

/// A root image that a change names.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum NamedRoot {
    /// A container image.
    Container(Reference),
    /// The file [`Guest::root`](crate::spec::Guest::root).
    File,
    /// An image of this computer's stock kernel and initrd.
    Kernel,
}

/// A change of a VM. The public fields repeat what the change names, where that matters even if it stays the same.
pub struct Request<'a> {
    pub(crate) vm: &'a str,
    mode: Mode,
    change: &'a dyn Change,
    /// The root image. It is read and sent to the hosts anew.
    pub root: Option<NamedRoot>,
    /// The volumes, which are created if need be, and the host's files, which are read anew.
    pub mounts: Mounts,
    /// The method of protection. It decides whether a new VM can have a log.
    pub method: Option<Method>,
    /// The disk. So does this.
    pub disk: Option<&'a str>,
    /// The restart policy, which all agents must know.
    pub restart_policy: Option<RestartPolicy>,
    /// The host of the primary.
    pub primary: Option<&'a str>,
    /// The host of the backup.
    pub backup: Option<&'a str>,
    /// The image that the hosts have got in an earlier attempt.
    sent: OnceLock<Image>,
}

impl<'a> Request<'a> {
    /// A change of the VM with this name.
    pub fn new(vm: &'a str, mode: Mode, change: &'a dyn Change) -> Self {
        let (root, mounts, method, disk, restart_policy, primary, backup, sent) = Default::default();
        Request { vm, mode, change, root, mounts, method, disk, restart_policy, primary, backup, sent }
    }

    fn is_update(&self) -> bool {
        matches!(self.mode, Mode::Update | Mode::Rollback)
    }

    /// Whether a VM that runs with this specification would have to boot for the change. No record is written.
    #[cfg(all(feature = "arbiter", feature = "store", feature = "tls"))]
    pub(crate) async fn needs_boot(&self, managed: &Managed, running: &Spec) -> anyhow::Result<bool> {
        let mut wanted = running.at_next_boot();
        self.change.apply(&mut wanted)?;
        if wanted.net.as_ref().and_then(Card::membership).is_some() {
            Reading::of(managed).await?.admit(self.vm, &mut wanted)?;
        }
        while self.choose_image(&*managed.view()?, running.at_next_boot(), &mut wanted).await? == image::Took::Long {}
        Ok(running.until_boot_of(&wanted).next_boot.is_some())
    }

    /// Writes the changed specification, unless the VM could not run with it.
    pub async fn write(&self, managed: &Managed) -> anyhow::Result<Written> {
        let (view, name) = (managed.view()?, self.vm);
        let (boots_anew, is_update) = (self.mode == Mode::BootAnew, self.is_update());
        ensure!(
            view.hosts.values().any(|host| host.record.is_some()),
            "no agent runs in this cluster: start one on each host (lockstep agent)"
        );
        let nothing = Vm::default();
        let vm = view.vms.get(name).unwrap_or(&nothing);
        let held = vm.register.as_ref().map_or(0, |claim| claim.generation);
        let runs = vm.runner().is_some() || vm.sides.iter().any(|replica| replica.role == Role::Waiting);
        let before = vm.spec.as_ref();
        let by_hand = if before.is_none() && runs { Some(StartedByHand::ask(vm).await?) } else { None };
        let mut running = before.map(|before| before.is.clone()).or(by_hand.as_ref().map(StartedByHand::spec));
        let mut wanted = running.as_ref().map_or_else(|| self.defaults(&view, &managed.arbiter), Spec::at_next_boot);
        if running.is_none() {
            wanted.id = Some(getrandom::u32()?);
        }
        if self.mode == Mode::Rollback {
            wanted =
                wanted.rolled_back().with_context(|| format!("`{name}` has no previous settings to go back to"))?;
        }
        let earlier = wanted.clone();
        self.change.apply(&mut wanted)?;
        by_hand.iter().try_for_each(|by_hand| by_hand.check(name, &wanted))?;
        if running.is_none() && wanted.log.is_none() && defaults::lacks_hosts_for_a_log(&view, &managed.arbiter) {
            note!("fewer than three hosts run, so `{name}` gets no log: it ends if both its hosts are lost");
        }
        conflicts::check_network(&view, name, &wanted)?;
        conflicts::check_releases(&view, &wanted)?;
        let networks = match wanted.net.as_ref().and_then(Card::membership) {
            Some(_) => Some(Reading::of(managed).await?.admit(name, &mut wanted)?),
            None => None,
        };
        let changes_at_boot = running.as_ref().is_some_and(|now| now.until_boot_of(&wanted).next_boot.is_some());
        let has_new_disk = running.as_ref().is_none_or(|running| running.at_next_boot().disk != wanted.disk);
        if has_new_disk || boots_anew || (is_update && changes_at_boot) {
            self.check_volumes(&view, &wanted, &managed.arbiter).await?;
        }
        if self.choose_image(&view, earlier, &mut wanted).await? == image::Took::Long {
            return Ok(Written::Overtaken);
        }
        warn_of_data_in_memory_for(&wanted)?;
        // Agents without a port are of releases that know no such policy, and would ignore it.
        let mut agents = view.hosts.values().filter_map(|host| host.record.as_ref());
        if self.restart_policy.is_some()
            && let Some(old) = agents.find(|agent| agent.control.is_none())
        {
            bail!("the agent of {} is too old for --restart {}: upgrade it first", old.name, wanted.restart_name());
        }
        let placement = vm.placement.as_ref();
        let is_to_boot = vm.runner().is_none()
            && placement.map_or(!runs && held == 0, |placement| {
                placement.is.boot == Some(held) && placement.is.ended.is_none()
            });
        let mut booted = None;
        if boots_anew && !(is_to_boot && (runs || is_starting(&view, name, vm))) {
            ensure!(!runs, "`{name}` runs: there is nothing to boot (lockstep vms)");
            ensure!(wanted.guest.is_some(), "`{name}` has no guest: use --root or --guest");
            let number = placement.map_or(0, |placement| placement.is.number) + 1;
            (running, booted) = (None, Some(Placement { number, boot: Some(held), ..Placement::default() }));
        } else if running.is_none() {
            if let Some(claim) = &vm.register {
                bail!(
                    "{} ran `{name}` before (generation {held}), and no host seems to run it now: if this is true, boot \
                     it with --boot-anew and --root or --guest",
                    claim.host_name
                );
            }
            ensure!(
                wanted.guest.is_some(),
                "there is no VM `{name}` yet: name its image, or use --root, --kernel or --guest"
            );
            booted = (self.mode == Mode::Create)
                .then(|| Placement { ended: Some("created".into()), ..Placement::default() });
        }
        if running.is_none() || (is_to_boot && !runs) {
            bootable::check_hosts(&view, name, &wanted, true)?;
        } else if is_update {
            // The program must not be stopped for a boot that cannot be. The hosts that its first boot preferred may be gone.
            let stops = running.as_ref().filter(|now| runs && now.until_boot_of(&wanted).next_boot.is_some());
            let anywhere = Spec {
                primary: self.primary.map(String::from),
                backup: self.backup.map(String::from),
                ..wanted.clone()
            };
            bootable::check_hosts(&view, name, &anywhere, stops.is_none())?;
            if let Some(running) = stops {
                let checked = bootable::check_guest(&view, running, &wanted).await;
                // As text, so that the exit status is that of a failed update and not `run`'s for a missing program.
                checked.map_err(|why| {
                    anyhow!("`{name}` runs on unchanged, because the new version cannot boot: {why:#}")
                })?;
            }
        }
        if self.mode == Mode::Rollback {
            bootable::check_unreplaced(&view, &wanted).await?;
        }
        let spec = match running {
            None => before.map_or_else(|| wanted.clone(), |before| before.is.until_boot_of(&wanted).booted()),
            Some(mut running) => {
                // Its owner would believe that the VM survives the loss of all its hosts.
                ensure!(
                    is_to_boot || is_update || self.mode == Mode::NextBoot || wanted.log == running.at_next_boot().log,
                    "`{name}` gets or loses a log only when it boots: use --log-quorum together with --boot-anew, when it \
                     does not run"
                );
                if wanted.guest.is_none() {
                    // It was booted by hand, and these options tell its backups where its devices are.
                    (running.disk, running.net) = (wanted.disk.clone(), wanted.net.clone());
                }
                if runs && wanted.keep != running.keep {
                    note!("what `{name}` keeps of its run changes only for replicas that start from now on");
                }
                running.until_boot_of(&wanted)
            }
        };
        ensure!(spec.to_bytes().len() <= MAX_BYTES, "the specification of `{name}` is longer than {MAX_BYTES} bytes");
        // Only a volume that is named now is created: an empty one must not take the place of one that was deleted.
        volumes::provide_replicated(&managed.arbiter, &self.mounts.named).await?;
        let booted = booted.as_ref().map(|booted| (booted, placement.map(|placement| placement.version)));
        Ok(managed.writer.specify_with(name, (&spec, before.map(|before| before.version)), booted, networks).await?)
    }
}

/// Whether an agent may be starting the VM's first primary, which is not listed yet. It would boot the old guest, so
/// only the agents can put a new specification into effect.
fn is_starting(view: &View, name: &str, vm: &Vm) -> bool {
    let Some(placement) = vm.placement.as_ref().map(|placement| &placement.is) else { return false };
    let agent = placement.primary.as_ref().and_then(|primary| view.hosts.get(primary)?.record.as_ref());
    let has_failed = |agent: &Host| agent.failed.get(name).is_some_and(|failure| failure.number == placement.number);
    !placement.asked && agent.is_some_and(|agent| !has_failed(agent))
}
