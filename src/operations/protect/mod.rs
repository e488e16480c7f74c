//! Lets the agents manage a VM, or changes its specification: checks a request against the cluster, gets the image and
//! the volumes ready, and writes the record.

mod bootable;
mod by_hand;
mod conflicts;
mod defaults;
mod found;
mod image;
mod instances;
mod modes;
pub mod saved;
mod unchanged;

use std::path::PathBuf;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use futures_util::future::LocalBoxFuture;
use lockstep_cluster::state::View;
use lockstep_cluster::state::writer::Written;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_replication::Method;
use lockstep_spec::disk::Disk;
use lockstep_spec::document::{Document, MAX_BYTES};
use lockstep_spec::launch::{Amendment, GuestKind, Root};
use lockstep_spec::mounts::Mounts;
use lockstep_spec::root_files::warn_of_data_in_memory_for;
use lockstep_spec::{Image, RestartPolicy, VmSpec};

pub use self::bootable::{ChosenHosts, choose_hosts};
pub use self::conflicts::{check_conflicts, check_holder};
pub use self::defaults::is_too_small_for_logs;
use self::found::Found;
pub use self::image::send;
pub use self::instances::{Services, grant_at_next_boot};
use self::modes::Records;
use super::networks::{Reading, readmit};
use super::orders::Managed;
use super::pod::Pod;
use super::stop::end_restores;
use super::volumes;

/// For so long after hosts have confirmed an image, a write does not make them read it again.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);

/// The bytes of the record of the networks, and the version that they replace.
type NetworksRecord = Option<(Vec<u8>, Option<i32>)>;

/// Turns a VM's specification into the one that its owner wants.
pub trait Change {
    /// Changes the specification. It is called again if another writer was faster.
    fn apply(&self, spec: &mut VmSpec) -> anyhow::Result<()>;

    /// Gets a container image to this computer, and returns it with the path of its root image.
    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)>;
}

/// Saves a VM's data before a change can harm them.
pub trait BeforeWrite {
    /// The record of `vm` is about to get the `wanted` settings. `boots`: the VM exists, and they take a boot.
    fn before_write<'a>(
        &'a self,
        view: &'a View,
        vm: &'a str,
        wanted: &'a VmSpec,
        boots: bool,
    ) -> LocalBoxFuture<'a, ()>;
}

/// When a change takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// At once, or at the next boot if it needs one. A new VM boots.
    Change,
    /// The VM has ended or was lost, and boots again.
    BootAnew,
    /// [`update`](crate::update) boots the VM right afterwards.
    Update,
    /// Like `Update`, and the change applies to the [previous](VmSpec::previous) settings.
    Rollback,
    /// The VM is new, and does not boot yet. So its new volumes are not awaited: see [`Request::new_volumes`].
    Create,
    /// As [`Change`](Self::Change), but the VM may also get or lose its log at its next boot.
    NextBoot,
}

/// A root image that a change names.
#[derive(Clone, Debug)]
pub enum NamedRoot {
    /// A container image.
    Container(Reference),
    /// The file [`GuestKind::root`](lockstep_spec::Guest::root).
    File,
    /// An image of this computer's stock kernel and initrd.
    Kernel,
    /// This file of this computer, which has all that the guest needs.
    Assembled(PathBuf),
}

/// A change of a VM. The public fields repeat what the change names, where that matters even if it stays the same.
pub struct Request<'a> {
    /// The VM's name.
    pub vm: &'a str,
    /// When the change takes effect.
    pub mode: Mode,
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
    /// The host of the standby.
    pub standby: Option<&'a str>,
    /// The services, if the change gives a VM those of Compose's files.
    pub services: Option<Services>,
    /// The root image with its file, from an earlier attempt or a preview.
    chosen: OnceLock<(Image, PathBuf)>,
    /// Set once the hosts have that.
    sent: OnceLock<()>,
    /// Whether a preview has printed the warnings.
    is_previewed: bool,
    new_volumes: OnceLock<Vec<String>>,
    safeguard: Option<&'a dyn BeforeWrite>,
}

/// What a request would give its VM.
#[derive(Clone, Debug)]
pub struct Preview {
    /// The specification from the next boot on. A VM that joins its first network has no address in it yet.
    pub wanted: VmSpec,
    /// The root image with its file, if the hosts may lack it.
    image: Option<(Image, PathBuf)>,
    /// When the hosts have first confirmed that they have the image.
    sent: OnceLock<Instant>,
}

impl Preview {
    /// Gets the image to the hosts that lack it.
    pub async fn send_image(&self, view: &View, vm: &str) -> anyhow::Result<()> {
        let Some((image, file)) = &self.image else { return Ok(()) };
        image::send_for(view, vm, Some(&self.wanted), image, file).await?;
        self.sent.get_or_init(Instant::now);
        view.vms.get(vm).into_iter().for_each(|vm| crate::attach::announce(view, vm, image.id));
        Ok(())
    }
}

impl<'a> Request<'a> {
    /// A change of the VM with this name.
    pub fn new(vm: &'a str, mode: Mode, change: &'a dyn Change) -> Self {
        let (root, mounts, method, disk, restart_policy, primary, standby, sent, new_volumes, safeguard) =
            Default::default();
        Request {
            vm,
            mode,
            change,
            root,
            mounts,
            method,
            disk,
            restart_policy,
            primary,
            standby,
            services: None,
            chosen: OnceLock::new(),
            sent,
            is_previewed: false,
            new_volumes,
            safeguard,
        }
    }

    /// After a write with [`Mode::Create`], the volumes whose copies the caller must wait for before the VM boots.
    pub fn new_volumes(self) -> Vec<String> {
        self.new_volumes.into_inner().unwrap_or_default()
    }

    /// This request, with a snapshot before it lets a new image boot.
    pub fn guarded_by(self, safeguard: Option<&'a impl BeforeWrite>) -> Self {
        Request { safeguard: safeguard.map(|it| it as _), ..self }
    }

    /// This request, with the image of its preview. So the VM gets the files that the user was shown.
    pub fn as_previewed(self, preview: &Preview) -> Self {
        let is_sent = preview.sent.get().is_some_and(|at| at.elapsed() < CONFIRMED_FOR);
        let sent = if is_sent { OnceLock::from(()) } else { OnceLock::new() };
        Request {
            chosen: preview.image.clone().map(OnceLock::from).unwrap_or_default(),
            sent,
            is_previewed: true,
            ..self
        }
    }

    /// A request for a `change` that applies this amendment.
    pub fn amending(vm: &'a str, mode: Mode, change: &'a dyn Change, by: &'a Amendment) -> anyhow::Result<Self> {
        let root = match &by.guest {
            Some(GuestKind::Linux { root: Root::Container(name), .. }) => Some(NamedRoot::Container(name.parse()?)),
            Some(GuestKind::Linux { .. }) => Some(NamedRoot::File),
            Some(GuestKind::Stock { .. }) => Some(NamedRoot::Kernel),
            Some(GuestKind::Application(_) | GuestKind::Elf(_) | GuestKind::Booted { .. }) | None => None,
        };
        Ok(Request {
            root,
            mounts: by.options.program.mounts()?,
            method: by.implied_method(),
            disk: by.disk.as_ref().map(Disk::spelling),
            restart_policy: by.restart.and_then(|(_, policy)| policy),
            primary: by.primary.as_deref(),
            standby: by.standby.as_deref(),
            ..Request::new(vm, mode, change)
        })
    }

    fn is_update(&self) -> bool {
        matches!(self.mode, Mode::Update | Mode::Rollback)
    }

    /// Whether a VM that runs with this specification would have to boot for the change. The cluster stays as it is.
    pub async fn needs_boot(&self, managed: &Managed, running: &VmSpec) -> anyhow::Result<bool> {
        let mut wanted = running.at_next_boot();
        self.change.apply(&mut wanted)?;
        readmit(running, &mut wanted);
        self.choose_image(&*managed.view()?, running.at_next_boot(), &mut wanted).await?;
        Ok(running.until_boot_of(&wanted).next_boot.is_some())
    }

    /// Makes the image on this computer, and prints the request's warnings. The cluster stays as it is. Fails if a guest
    /// that runs would stop for one that cannot boot.
    pub async fn preview(&self, managed: &Managed) -> anyhow::Result<Preview> {
        let view = managed.view()?;
        let found = Found::of(&view, self.vm).await?;
        let earlier = self.earlier(managed, &found)?;
        let mut wanted = earlier.clone();
        self.change.apply(&mut wanted)?;
        found.running.iter().for_each(|running| _ = readmit(running, &mut wanted));
        self.choose_image(&view, earlier, &mut wanted).await?;
        check_length(self.vm, &wanted)?;
        if self.is_update() {
            modes::check_successor(&found, &wanted).await?;
        }
        self.warn(managed, &found, &wanted)?;
        Ok(Preview { wanted, image: self.chosen.get().cloned(), sent: OnceLock::new() })
    }

    /// Fails if an agent is too old for a new VM with this change.
    pub fn check_releases(&self, managed: &Managed) -> anyhow::Result<()> {
        let mut wanted = VmSpec::default();
        self.change.apply(&mut wanted)?;
        conflicts::check_releases(&*managed.view()?, &wanted)
    }

    /// Writes the changed specification, unless the VM could not run with it.
    pub async fn write(&self, managed: &Managed) -> anyhow::Result<Written> {
        let (view, name) = (managed.view()?, self.vm);
        let found = Found::of(&view, name).await?;
        let Some((wanted, networks)) = self.prepare(managed, &found).await? else { return Ok(Written::Overtaken) };
        let Records { spec, placement } = match self.mode {
            Mode::Change => modes::change(&found, wanted)?,
            Mode::NextBoot => modes::next_boot(&found, wanted)?,
            Mode::Create => modes::create(&found, wanted)?,
            // The retry would take the generation that the boot needs.
            Mode::BootAnew if found.retries_restore() => {
                return end_restores(name, managed, &found.vm).await.map(|()| Written::Overtaken);
            }
            Mode::BootAnew => modes::boot_anew(&found, wanted)?,
            Mode::Update => modes::update(&found, wanted, [self.primary, self.standby]).await?,
            Mode::Rollback => modes::rollback(&found, wanted, [self.primary, self.standby]).await?,
        };
        let spec = spec.with_gateway_label();
        check_length(name, &spec)?;
        if let Some(safeguard) = self.safeguard {
            let wanted = spec.at_next_boot();
            // Such an image got its snapshot when it was named, and gets another from the command that boots it.
            let waits_already = found.running.as_ref().is_some_and(|it| it.at_next_boot().has_same_image(&wanted));
            if !(self.mode == Mode::Change && waits_already) {
                safeguard.before_write(&view, name, &wanted, found.needs_boot_for(&wanted)).await;
            }
        }
        // Only a volume that is named now is created: an empty one must not take the place of one that was deleted.
        let new_volumes = volumes::order_replicated(&managed.arbiter, &self.mounts.named).await?;
        match self.mode {
            // A later attempt finds the volumes of the first.
            Mode::Create => _ = self.new_volumes.set(new_volumes),
            _ => volumes::wait_for_copies(&managed.arbiter, new_volumes).await?,
        }
        // The guest comes first, so that the same command repeats an order that was not carried out.
        let policy = &spec.program().sole_restart;
        if found.runs && found.running.as_ref().is_some_and(|running| running.program().sole_restart != *policy) {
            Pod { managed, vm: name }.set_policy(policy.as_deref()).await?;
        }
        let spec = (&spec, found.vm.spec.as_ref().map(|before| before.version));
        let placement = placement.as_ref().map(|new| (new, found.vm.placement.as_ref().map(|before| before.version)));
        Ok(managed.writer.specify_with(&view, name, spec, placement, networks).await?)
    }

    /// The settings to which the change applies.
    fn earlier(&self, managed: &Managed, found: &Found) -> anyhow::Result<VmSpec> {
        let spec = match &found.running {
            Some(running) => running.at_next_boot(),
            None => VmSpec { id: Some(getrandom::u32()?), ..self.defaults(found.view, &managed.arbiter) },
        };
        if self.mode != Mode::Rollback {
            return Ok(spec);
        }
        spec.rolled_back().with_context(|| format!("`{}` has no previous settings to go back to", self.vm))
    }

    /// Applies the change, refuses what other VMs have, and gets the image to the hosts. Returns the wanted
    /// specification, and the record of the networks if that must be written too. `None`: the state is too old by now.
    async fn prepare(&self, managed: &Managed, found: &Found<'_>) -> anyhow::Result<Option<(VmSpec, NetworksRecord)>> {
        let (view, name, running) = (found.view, self.vm, found.running.as_ref());
        let earlier = self.earlier(managed, found)?;
        let mut wanted = earlier.clone();
        self.change.apply(&mut wanted)?;
        found.by_hand.iter().try_for_each(|by_hand| by_hand.check(name, &wanted))?;
        check_conflicts(view, name, &wanted)?;
        let networks = match wanted.membership().is_some() {
            true if found.vm.spec.as_ref().is_some_and(|known| readmit(&known.is, &mut wanted)) => None,
            true => Some(Reading::of(managed).await?.admit(name, &mut wanted)?),
            false => None,
        };
        let boots = self.mode == Mode::BootAnew || (self.is_update() && found.needs_boot_for(&wanted));
        if boots || running.is_none_or(|running| running.at_next_boot().disk != wanted.disk) {
            self.check_volumes(view, &wanted, &managed.arbiter).await?;
        }
        self.choose_image(view, earlier, &mut wanted).await?;
        if let Some((image, file)) = self.chosen.get().filter(|_| self.sent.get().is_none()) {
            image::send_for(view, name, Some(&wanted), image, file).await?;
            _ = self.sent.set(());
            // After a preview, the hosts have the image already, and only confirm that.
            if !self.is_previewed {
                return Ok(None);
            }
        }
        if !self.is_previewed {
            self.warn(managed, found, &wanted)?;
        }
        Ok(Some((wanted, networks)))
    }

    fn warn(&self, managed: &Managed, found: &Found<'_>, wanted: &VmSpec) -> anyhow::Result<()> {
        let (view, name, running) = (found.view, self.vm, found.running.as_ref());
        if running.is_none() && wanted.log.is_none() && defaults::lacks_hosts_for_a_log(view, &managed.arbiter) {
            note!("fewer than three hosts run, so `{name}` gets no log: it ends if both its hosts are lost");
        }
        warn_of_data_in_memory_for(wanted)?;
        // Compose names its own key.
        let is_new = running.is_none() && self.mode != Mode::Create;
        if is_new && wanted.log.is_none() && !wanted.restart && is_too_small_for_logs(view, &managed.arbiter) {
            note!(
                "with fewer than three hosts, `{name}` gets no log, and stays down after a power failure. To have it \
                 booted again: lockstep protect {name} --restart on-failure"
            );
        }
        Ok(())
    }
}

fn check_length(name: &str, spec: &VmSpec) -> anyhow::Result<()> {
    ensure!(spec.to_bytes().len() <= MAX_BYTES, "the specification of `{name}` is longer than {MAX_BYTES} bytes");
    Ok(())
}
