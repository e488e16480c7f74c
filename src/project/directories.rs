//! The volumes that stand for writable directories of the host, or start `from` one. Each appears as a whole copy, once.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use indicatif::HumanBytes;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_compose::{Project, Service};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::extended::has_acl;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_operations::volumes;
use lockstep_operations::volumes::{least_used, unreachable, wait_for_chain};
use lockstep_plan::{DataChoice, DirectoryCopy, Edits};
use lockstep_service::names::shown;
use lockstep_store::catalogue::Known;
use lockstep_store::chain::storage::BLOCK_BYTES;
use lockstep_store::growth::INITIAL_BYTES;
use lockstep_store::transfer::{Check, Image, Transfer};
use lockstep_tree::contents::Contents;

use super::Stack;
use super::data_choice::Decisions;
use super::inventory::{Inventory, forget_bases};
use super::notices::Notices;
use super::origin::{Directory, Origin, copied_directories, is_blank};

fn describe_image_copy(shown: &str) -> String {
    format!("{shown} becomes a copy in the image: `up`, `restart` and `watch` bring later edits")
}

/// Names each directory of the host that the services get only as a copy.
pub fn describe_copies(project: &Project) -> Vec<String> {
    let in_images = BTreeSet::from_iter(project.services.values().flat_map(copied_directories));
    let in_images = in_images.into_iter().map(|path| describe_image_copy(&shown(project, path)));
    Directory::of_services(project, project.services.values())
        .iter()
        .map(Directory::describe)
        .chain(in_images)
        .collect()
}

impl Directory<'_> {
    fn describe(&self) -> String {
        let Directory { shown, volume, .. } = self;
        if self.is_seed && !self.path.exists() {
            return format!("{shown} does not exist, so the volume `{volume}` must: `from` fills only a new one");
        }
        if self.is_seed {
            return format!(
                "{shown} fills the volume `{volume}` only if that is new: later files will not appear there"
            );
        }
        format!(
            "{shown} is copied once, into the volume `{volume}`: `up`, `restart` and `watch` bring later edits, and \
             {shown} itself is no longer written (lockstep compose cp)"
        )
    }

    /// The notice for a directory whose volume has its data already.
    fn describe_existing(&self) -> String {
        let Directory { shown, volume, .. } = self;
        match self.is_seed {
            true => {
                format!("{shown} is not copied: the volume `{volume}` exists already, and `from` fills only a new one")
            }
            false => format!(
                "{shown} is not copied: the services use the volume `{volume}` instead, and {shown} itself is not \
                 written (lockstep compose cp)"
            ),
        }
    }

    /// Whether the volume is still to be filled, if it gets the data of `source`. A blank one is what `up --no-start` of
    /// release 0.7 has left.
    async fn needs_copy(&self, inventory: &Inventory<'_>, source: Option<&str>) -> bool {
        let Directory { shown, volume, .. } = self;
        let Some(source) = source.filter(|source| inventory.has(source)) else { return true };
        if !self.is_seed {
            return false;
        }
        let is_blank = is_blank(&inventory.known, source).await;
        is_blank
            .inspect_err(|error| note!("warning: cannot tell whether {shown} must fill `{volume}`: {error:#}"))
            .unwrap_or(false)
    }

    /// Warns of what a first copy of these contents lacks.
    fn warn_of_copy(&self, contents: &Contents, inventory: &Inventory<'_>) {
        for other in inventory.unmounted().filter(|_| !self.is_seed) {
            note!(
                "warning: a volume may have newer data than {}: `{other}` keeps a directory that no service mounts now",
                self.shown
            );
        }
        if let Some(path) = contents.paths().map(|path| self.path.join(path)).find(|path| has_acl(path)) {
            note!("warning: the copy of {} drops access control lists, such as that of {}", self.shown, path.display());
        }
    }

    /// Creates the volume, if possible not on the `full` nodes.
    async fn copy(&self, stack: &Stack<'_>, known: &Known, full: &[u64]) -> anyhow::Result<()> {
        let (project, catalogue) = (stack.project, known.newest().catalogue.clone());
        ensure!(!catalogue.nodes.is_empty(), "there are no storage nodes: start the agents with --store DIR");
        let (contents, scratch) = (self.contents().await?, volumes::data_directory("compose")?);
        let (fingerprint, bytes) = (contents.fingerprint, contents.bytes);
        if bytes > 0 {
            note!("copying {} ({})", self.shown, HumanBytes(bytes));
        }
        create_private_directory(&scratch)?;
        let blank = catalogue.volumes.get(self.volume).map(|volume| volume.size);
        let sized_by = catalogue.sized.get(self.volume).copied();
        let given = self.size.map(|size| size.next_multiple_of(BLOCK_BYTES)).max(blank.filter(|_| sized_by.is_some()));
        let size = given.unwrap_or(contents.room().max(INITIAL_BYTES));
        let file = on_a_thread(move || {
            let (file, bar) = (tempfile::tempfile_in(scratch)?, progress_bar(bytes));
            file.set_len(size)?;
            let written = contents.write(&file, |bytes| bar.inc(bytes));
            bar.finish_and_clear();
            written.map(|()| file)
        });
        let file = file.await.map_err(|error| match (error.downcast_ref(), given) {
            (Some(lockstep_ext4::Error::NoSpace), Some(size)) => {
                anyhow!("it does not fit into {}: raise the volume's `size`, or remove that", HumanBytes(size))
            }
            _ => error,
        })?;
        if !self.is_seed {
            file.write_all_at(&Origin { path: self.path.into(), inner: self.inner.clone() }.to_bytes(project), 0)?;
        }
        ensure!(self.contents().await?.fingerprint == fingerprint, "it has changed meanwhile: stop what writes to it");

        if blank.is_some() {
            ensure!(is_blank(known, self.volume).await?, "a VM has begun to use the volume `{}`", self.volume);
            volumes::delete(stack.arbiter(), known, self.volume, false).await?;
        }
        let image = Image::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd()))).await?;
        let avoided = [&unreachable(&catalogue).await[..], full].concat();
        let (nodes, transfer) = (least_used(&catalogue, &avoided), Transfer::begin(known.clone()).await);
        let written = transfer.write(image, self.volume, &nodes, Check::Content).await;
        written.and(transfer.end().await)?;
        let Directory { shown, volume, .. } = self;
        if let (Some(by), name) = (sized_by, (*volume).to_owned()) {
            known.change(move |new| Ok(new.catalogue.sized.insert(name.clone(), by))).await?;
        }
        match self.path.exists() {
            true => note!("created the volume `{volume}` as a copy of {shown}"),
            false => note!("created the volume `{volume}`. It is empty, because {shown} does not exist"),
        }
        let remedy = match project.snapshots.as_ref().and_then(|snapshots| snapshots.to.as_ref()) {
            Some(repository) => format!("Those in {repository} will"),
            None => "Back up the volume instead: `x-lockstep.snapshots` with `to`, or lockstep compose backup".into(),
        };
        note!("from now on, backups of {shown} no longer have the data. {remedy}");
        if nodes.len() == 1 {
            note!("there is one storage node: the volume is lost with its disk");
        }
        wait_for_chain(known, self.volume).await
    }
}

impl Stack<'_> {
    /// Before the images of these services are made: gives the sizes of the directories in them, and checks the room.
    pub(super) async fn announce_image_copies(
        &self,
        services: &[&Service],
        notices: &mut Notices,
    ) -> anyhow::Result<()> {
        let mounted = BTreeSet::from_iter(services.iter().copied().flat_map(copied_directories));
        let (mut names, mut sum) = (Vec::new(), 0);
        for path in mounted {
            let (shown, own) = (shown(self.project, path), path.clone());
            let contents = on_a_thread(move || Ok(Contents::of(&own, &[])?)).await;
            let contents = contents.with_context(|| format!("cannot read {shown}"))?;
            let sized = format!("{shown} ({})", HumanBytes(contents.bytes));
            if notices.is_new(&sized) {
                note!("{}", describe_image_copy(&sized));
                sum += contents.stored_bytes;
                names.push(sized);
            }
        }
        // The size of an image is known only when it is made.
        if let Err(error) = self.check_room_for_images(sum).await {
            note!("warning: the copy of {} may not fit: {error:#}", names.join(", "));
        }
        Ok(())
    }
}

/// What the directories of some services need before those start. Finding that out changes nothing.
#[derive(Default)]
pub(crate) struct Provision<'a> {
    directories: Vec<Directory<'a>>,
    pub decisions: Decisions,
    pub copies: Vec<DirectoryCopy>,
    /// The storage nodes that lack room for the copies.
    full: Vec<u64>,
}

impl<'a> Provision<'a> {
    /// Tells the user where the data of these services are, and fails if that is in doubt or they do not fit. A move
    /// brings the volumes that are `arriving`.
    pub async fn survey(
        stack: &Stack<'a>,
        (services, arriving): (&[&Service], &BTreeSet<String>),
        choices: &[DataChoice],
        notices: &mut Notices,
    ) -> anyhow::Result<Self> {
        let mut directories = Directory::of_services(stack.project, services.iter().copied());
        let has_copies = services.iter().any(|service| copied_directories(service).next().is_some());
        if directories.is_empty() && !has_copies && choices.is_empty() {
            return Ok(Provision::default());
        }
        directories.retain(|directory| !arriving.contains(directory.volume));
        let inventory = Inventory::take(stack).await?;
        stack.check_unmounted_directories(&inventory.known, services).await?;
        for directory in directories.iter().filter(|it| !it.is_seed && !inventory.has(it.volume)) {
            stack.check_new_directory(&inventory.known, directory.path).await?;
        }
        let decisions = Decisions::make(stack, &inventory, (&directories, services), choices).await?;
        let (mut copies, mut contents) = (Vec::<DirectoryCopy>::new(), Vec::new());
        for directory @ Directory { shown, volume, is_seed, .. } in &directories {
            // After this command has made the copy, the next one need not say that it makes none.
            let is_news = notices.is_new(&if *is_seed { directory.describe_existing() } else { directory.describe() });
            let source = decisions.source_of(volume);
            // Two keys may name one volume.
            if copies.iter().all(|other| other.volume != *volume) && directory.needs_copy(&inventory, source).await {
                ensure!(
                    !stack.project.is_stored(),
                    "the volume `{volume}` does not exist, and only the project's folder has {shown} to fill it"
                );
                let is_missing = *is_seed && matches!(directory.path.try_exists(), Ok(false));
                ensure!(!is_missing, "{shown} does not exist, and `from` needs it to fill the new volume `{volume}`");
                let own = directory.contents().await.with_context(|| format!("cannot copy {shown} into a volume"))?;
                directory.warn_of_copy(&own, &inventory);
                copies.push(DirectoryCopy { volume: (*volume).into(), shown: shown.clone(), bytes: own.bytes });
                contents.push(own);
                continue;
            }
            if is_news {
                note!("{}", directory.describe_existing());
            }
        }
        let names = Vec::from_iter(copies.iter().map(|copy| format!("{} ({})", copy.shown, HumanBytes(copy.bytes))));
        let full = stack.check_room_for_volumes(&inventory.catalogue, contents).await;
        let full = full.with_context(|| format!("cannot copy {}", names.join(", ")))?;
        Ok(Provision { directories, decisions, copies, full })
    }

    /// The edits for these services. A directory that gets a new volume, or another one, has none.
    pub async fn edits(&self, stack: &Stack<'_>, services: &[&Service]) -> anyhow::Result<Edits> {
        let keeps_volume = |it: &&Directory| self.decisions.source_of(it.volume) == Some(it.volume);
        stack.edits_of(services, self.directories.iter().filter(keeps_volume)).await
    }

    /// Carries the user's choices out, and records whose the existing volumes are.
    pub async fn claim(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        if self.directories.is_empty() && self.decisions.is_empty() {
            return Ok(());
        }
        self.decisions.carry_out(stack, &Inventory::take(stack).await?).await?;
        let inventory = Inventory::take(stack).await?;
        let is_here = |it: &&Directory| !it.is_seed && inventory.has(it.volume) && !inventory.is_elsewhere(it);
        for directory in self.directories.iter().filter(is_here) {
            inventory.claim(directory.volume, directory.path).await?;
        }
        Ok(())
    }

    /// Makes one of the [`copies`](Self::copies).
    pub async fn copy(&self, stack: &Stack<'_>, volume: &str) -> anyhow::Result<()> {
        let directory = self.directories.iter().find(|it| it.volume == volume).context("no directory has it")?;
        let (inventory, shown, copied_ns) = (Inventory::take(stack).await?, &directory.shown, wall_clock_ns());
        let copied = directory.copy(stack, &inventory.known, &self.full).await;
        if directory.is_seed {
            copied.with_context(|| format!("cannot copy {shown} into the volume `{volume}`"))?;
            note!("later files of {shown} will not appear in `{volume}`, and no command needs {shown} any more");
            return Ok(());
        }
        copied.with_context(|| format!("cannot copy {shown} into a volume"))?;
        note!("{}", directory.describe());
        inventory.claim(volume, directory.path).await?;
        inventory.change(volume, |identity| _ = identity.copied.insert(PathBuf::new(), copied_ns)).await?;
        forget_bases(volume);
        stack.settle_edits(directory, Vec::new()).await;
        Ok(())
    }
}
