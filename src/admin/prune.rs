//! Removes the pulled images that have no tag, and that nothing needs.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Context, bail};
use lockstep_arbiter::catalogue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_backup::snapshots::Snapshots;
use lockstep_cluster::files::images;
use lockstep_cluster::files::space::ImagesOfLogs;
use lockstep_cluster::records::attached_images;
use lockstep_cluster::state::reader;
use lockstep_hypervisor::keeper::directory as recordings;
use lockstep_image::delta::links;
use lockstep_image::roots::RootId;
use lockstep_image::store::{Pulled, Store};
use lockstep_machine::log::file::LogReader;
use lockstep_spec::Guest;
use lockstep_store::catalogue::Known;
use lockstep_store::machine_log::client::LogAccess;
use lockstep_store::machine_log::writer::Settings;

/// What [`prune`] has done.
#[derive(Debug, Default)]
pub struct Pruned {
    /// The images without a tag that stay, each with who needs it.
    pub kept: Vec<(Pulled, String)>,
    /// The others.
    pub removed: Vec<Pulled>,
    /// The space that is freed.
    pub bytes: u64,
}

/// Who needs a root image, or a container image by its name.
#[derive(Default)]
struct Needs {
    roots: BTreeMap<RootId, String>,
    names: BTreeMap<String, String>,
}

impl Needs {
    fn of(&self, image: &Pulled) -> Option<&String> {
        self.names.get(&image.name).or_else(|| self.roots.get(&image.root))
    }

    fn add_roots(&mut self, roots: impl IntoIterator<Item = RootId>, user: &str) {
        self.roots.extend(roots.into_iter().map(|root| (root, user.into())));
    }

    /// Adds what the recordings of `--keep-last` need, if they are in their default place.
    fn add_recordings(&mut self) {
        let vms = recordings::default_parent().and_then(|parent| fs::read_dir(parent).ok());
        for directory in vms.into_iter().flatten().flatten().map(|entry| entry.path()) {
            let files = recordings::list(&directory).into_iter().map(|name| directory.join(name.to_string()));
            self.add_roots(ImagesOfLogs::default().of(files), &format!("a recording in {}", directory.display()));
        }
    }

    /// An update makes its new root image from the container image, so that is needed too.
    fn add_guest(&mut self, guest: &Guest, user: &str) {
        self.add_roots(guest.image.as_ref().map(|image| image.id), user);
        let of_pod = guest.program().containers.iter().map(|it| it.image.clone());
        let names = of_pod.chain([guest.image.as_ref().and_then(|image| image.origin.clone()), guest.root.clone()]);
        self.names.extend(names.flatten().map(|name| (name, user.into())));
    }

    async fn add_cluster(&mut self, arbiter: &ArbiterUri) -> anyhow::Result<()> {
        let view = images::cluster(arbiter).await?.unwrap_or_default();
        if let Some((path, _)) = view.unreadable.first() {
            bail!("its record {path} cannot be read");
        }
        view.check_specs(|_, _| true)?;
        let known = Known::read(catalogue::open(arbiter)?).await?;
        // The log of a VM that runs has the image of its replica.
        let runs = |vm: &str| view.vms.get(vm).and_then(|vm| vm.runner()?.image).is_some();
        for vm in known.newest().catalogue.logs.keys().filter(|vm| !runs(vm)) {
            let user = format!("the log of `{vm}`");
            self.add_roots(root_of_log(&known, vm).await.with_context(|| user.clone())?, &user);
        }
        if let ArbiterUri::ZooKeeper(_) = arbiter {
            let sessions = reader::open(arbiter)?;
            for (vm, row) in attached_images::table(&sessions).read().await? {
                self.add_roots(row.all(), &format!("the VM `{vm}`"));
            }
            let snapshots = Snapshots::open(&sessions).await?;
            for snapshot in snapshots.list().await?.iter().filter(|it| !it.images.is_empty()) {
                let (user, settings) = (format!("the snapshot {}", snapshot.name), snapshots.settings(snapshot).await?);
                settings.vms.values().flat_map(|vm| &vm.spec.guest).for_each(|it| self.add_guest(it, &user));
            }
        }
        for (name, vm) in &view.vms {
            let user = format!("the VM `{name}`");
            if let Some(spec) = vm.spec.as_ref().map(|spec| &spec.is) {
                if let Some(guest) = spec.rolled_back().and_then(|previous| previous.guest) {
                    self.add_guest(&guest, &format!("a rollback of `{name}`"));
                }
                spec.guest.iter().chain(&spec.at_next_boot().guest).for_each(|it| self.add_guest(it, &user));
            }
            self.add_roots(vm.replicas.iter().filter_map(|replica| replica.image), &user);
        }
        Ok(())
    }

    async fn find(arbiters: &[ArbiterUri]) -> anyhow::Result<Self> {
        let mut needs = Needs::default();
        needs.add_recordings();
        for arbiter in arbiters {
            needs.add_cluster(arbiter).await.context("cannot tell which images the cluster needs")?;
        }
        #[cfg(feature = "full")]
        if let Some((managed, _in_use)) = lockstep_operations::lone::open_if_used().await? {
            needs.add_cluster(&managed.arbiter).await.context("cannot tell which images Compose's services need")?;
        }
        Ok(needs)
    }
}

/// Only the snapshots of a log name the image of its boot, and all name the same.
async fn root_of_log(known: &Known, vm: &str) -> anyhow::Result<Option<RootId>> {
    let Some(log) = LogAccess::open(known, vm, Settings::default()) else { return Ok(None) };
    let Some(smallest) = log.snapshots().await?.into_iter().min_by_key(|record| record.bytes) else { return Ok(None) };
    let file = tempfile::NamedTempFile::new()?;
    log.fetch_snapshot(smallest.entry, file.path()).await?;
    Ok(LogReader::open(file.path())?.boot().root.map(images::id_of))
}

/// Removes the images without a tag, except those that a process, a VM of these clusters or of this user's Compose, its
/// log, its rollback, its snapshots or its recordings need. Removes nothing if one of them cannot be asked, or with
/// `is_dry_run`.
pub async fn prune(arbiters: &[ArbiterUri], is_dry_run: bool) -> anyhow::Result<Pruned> {
    // The order matters. From here on no command finds an image. One that has found it before either still has it open,
    // or has written its VM's record by the time that is read.
    let store = Store::open()?;
    let (exclusive, roots) = (store.lock()?, store.roots());
    let untagged = Vec::from_iter(store.list()?.into_iter().filter(Pulled::is_untagged));
    // A root image can also be without any name: its record was damaged, or its layers were unpacked anew.
    let mut candidates = exclusive.garbage(&untagged)?;
    candidates.retain(|path| path.starts_with(roots.directory()));
    candidates.extend(untagged.iter().map(|image| roots.path(image.root)));
    let mut needed = exclusive.in_use(&candidates)?;
    let needs = if candidates.is_empty() { Needs::default() } else { Needs::find(arbiters).await? };
    // A replay finds its image without the store, and may have begun meanwhile.
    needed.extend(exclusive.in_use(&candidates)?);

    let mut pruned = Pruned::default();
    for image in untagged {
        match needs.of(&image) {
            Some(user) => pruned.kept.push((image, user.clone())),
            None if needed.contains(&roots.path(image.root)) => pruned.kept.push((image, "a running process".into())),
            None => pruned.removed.push(image),
        }
    }
    needed.extend(needs.roots.keys().map(|root| roots.path(*root)));
    let mut files = exclusive.garbage(&pruned.removed)?;
    files.retain(|path| !needed.contains(path));
    pruned.bytes = links::freed_by(&files);
    if !is_dry_run {
        exclusive.remove(&pruned.removed, &files)?;
    }
    Ok(pruned)
}
