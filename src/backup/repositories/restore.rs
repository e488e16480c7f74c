//! Brings a project or a VM back from a repository. Nothing changes before the cluster has all volumes and images.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use lockstep_cluster::files::images;
use lockstep_cluster::local_system::interruptible::{on_a_thread, until_signal};
use lockstep_cluster::records::table::{docker_hosts, in_docker};
use lockstep_cluster::state::View;
use lockstep_ext4 as ext4;
use lockstep_hypervisor::output::print;
use lockstep_image::roots::RootId;
use lockstep_operations::orders::Managed;
use lockstep_operations::volumes::{least_used, staged_name, unreachable, wait_for_chain};
use lockstep_operations::{lone, protect, volumes};
use lockstep_spec::VmSpec;
use lockstep_store::catalogue::Known;
use lockstep_store::transfer::{Check, Image, Transfer};
use lockstep_tree::listing;

use super::layout::{self, Backup, Form, Item, Label, Manifest, Volume};
use super::library::{Library, Listed, Stored};
use super::{lineage, pins, restic};
use crate::rollback;
use crate::schedules::calendar::shown;
use crate::schedules::record::{Row, key, table};
use crate::schedules::{Change, Repository};

/// A file system of `mke2fs` may have 16 times our inodes, and a full one may need a few blocks more.
const MAX_GROWTH: u64 = 32;

/// The options of a restore.
#[derive(Clone, Debug, Default)]
pub struct Restore {
    /// `None`: the newest.
    pub snapshot: Option<String>,
    /// Whether existing VMs and volumes give way.
    pub replaces: bool,
    /// Whether the VMs stay stopped.
    pub skips_start: bool,
    /// Whether the backup's schedule is left out.
    pub skips_schedule: bool,
}

/// Gets the parts of a backup as temporary files. All of it blocks.
#[derive(Clone)]
pub(super) struct Download {
    pub repository: Repository,
    pub backup: Backup,
    pub scratch: PathBuf,
}

impl Download {
    fn empty(&self, size: u64) -> io::Result<File> {
        let file = tempfile::tempfile_in(&self.scratch)?;
        file.set_len(size).map(|()| file)
    }

    fn file(&self, item: Item<'_>) -> anyhow::Result<File> {
        let file = self.empty(0)?;
        let write =
            |at: u64, data: &[u8]| file.write_all_at(data, at).with_context(|| self.scratch.display().to_string());
        file.set_len(restic::dump(&self.repository, self.backup.id(), &item.path(), |from| {
            lockstep_tree::sparse::copy(from, &drop, write)
        })?)?;
        Ok(file)
    }

    fn image(&self, id: RootId) -> anyhow::Result<File> {
        let file = self.file(Item::Image(id))?;
        ensure!(RootId::of(&path_of(&file))? == id, "the root image {id} is damaged");
        Ok(file)
    }

    pub fn volume(&self, name: &str, volume: Volume) -> anyhow::Result<File> {
        let (list, root, mut size) = match volume.form {
            Form::Blank => return Ok(self.empty(volume.size)?),
            Form::Disk => {
                let image = self.file(Item::Disk(name))?;
                ensure!(image.metadata()?.len() == volume.size, "its image is cut off");
                return Ok(image);
            }
            Form::Files => (self.file(Item::Inodes(name))?, Item::Files(name).path(), volume.size),
        };
        let is_full = |error: &anyhow::Error| error.downcast_ref::<ext4::Error>() == Some(&ext4::Error::NoSpace);
        loop {
            let image = self.empty(size)?;
            match restic::dump(&self.repository, self.backup.id(), &root, |from| {
                listing::build(&list, from, &root, &image)
            }) {
                Err(error) if is_full(&error) && size / MAX_GROWTH < volume.size => {
                    note!("the files do not fit into `{name}`, so its size is doubled");
                    size = size.saturating_mul(2);
                }
                built => return built.map(|()| image),
            }
        }
    }
}

fn path_of(file: &File) -> PathBuf {
    Path::new("/proc/self/fd").join(file.as_raw_fd().to_string())
}

/// Drops what would keep a VM from booting in this cluster, which may be smaller than the lost one.
fn fit(vm: &str, spec: &mut VmSpec, view: &View, nodes: usize) {
    if let Some(log) = spec.log.take_if(|log| log.quorum.nodes() > nodes) {
        note!("`{vm}` gets no log. With more hosts: lockstep update {vm} --log-quorum {}", log.quorum);
    }
    if spec.standbys > 0 && view.hosts.values().filter(|host| host.record.is_some()).count() < 2 {
        note!("`{vm}` is unprotected. With a second host: lockstep protect {vm} --backups 1");
        spec.standbys = 0;
    }
}

/// Deletes the staged volumes, also those of a restore that was killed.
async fn discard(managed: &Managed, known: &Known, manifest: &Manifest) -> anyhow::Result<()> {
    known.renew().await?;
    for name in manifest.volumes.keys().map(|name| staged_name(name)) {
        if known.newest().catalogue.volumes.contains_key(&name) {
            volumes::delete(&managed.arbiter, known, &name, false).await?;
        }
    }
    Ok(())
}

async fn stage(
    managed: &Managed,
    known: &Known,
    transfer: &Transfer,
    manifest: &Manifest,
    download: &Download,
) -> anyhow::Result<()> {
    for (name, &volume) in &manifest.volumes {
        let (download, own) = (download.clone(), name.clone());
        let file =
            on_a_thread(move || download.volume(&own, volume)).await.with_context(|| format!("volume `{name}`"))?;
        let catalogue = known.newest().catalogue.clone();
        let nodes = least_used(&catalogue, &unreachable(&catalogue).await);
        transfer.write(Image::open(&path_of(&file)).await?, &staged_name(name), &nodes, Check::Nothing).await?;
        wait_for_chain(known, &staged_name(name)).await?;
        print(&format!("volume {name}: copied\n"))?;
    }
    // These come last, because hosts may delete an image that no VM has.
    for &id in &manifest.images {
        let download = download.clone();
        let file = on_a_thread(move || download.image(id)).await?;
        let has_it = |spec: &VmSpec| spec.guest.iter().flat_map(|guest| &guest.image).any(|image| image.id == id);
        let (view, image) = (managed.view()?, lockstep_spec::Image { id, origin: None, is_file: false });
        match manifest.settings.vms.iter().find(|(_, vm)| has_it(&vm.spec)) {
            Some((vm, _)) => protect::send(&view, vm, &image, &path_of(&file)).await?,
            None => images::send(&view, None, (&path_of(&file), id), false, |_, _, _| ()).await?,
        }
    }
    Ok(())
}

/// Replaces the volumes and the settings, and returns what they are now.
async fn install(managed: &mut Managed, download: &Download, options: &Restore) -> anyhow::Result<Manifest> {
    let (own, Label { name, owner, time, .. }) = (download.clone(), &download.backup.label);
    let mut manifest = on_a_thread(move || own.backup.manifest(&own.repository)).await?;
    let view = managed.view()?;
    let known = Known::read(lockstep_arbiter::catalogue::over(managed.writer.sessions.clone())).await?;
    let catalogue = known.newest().catalogue.clone();
    ensure!(
        manifest.volumes.is_empty() || !catalogue.nodes.is_empty(),
        "there are no storage nodes: start the agents with --store DIR"
    );
    let exists = !owner.vms(&view)?.is_empty() || manifest.volumes.keys().any(|it| catalogue.volumes.contains_key(it));
    ensure!(
        options.replaces || !exists,
        "{owner} or one of its volumes exists already. --replace stops it, and keeps the volumes under other names"
    );
    for (vm, saved) in &mut manifest.settings.vms {
        fit(vm, &mut saved.spec, &view, catalogue.nodes.len());
    }
    rollback::check(&view, owner, &manifest.settings, !options.skips_start)?;
    print(&format!("restoring {owner} as of {} ({name})\n", shown(*time)))?;

    discard(managed, &known, &manifest).await?;
    let transfer = Transfer::begin(known.clone()).await;
    let copied = until_signal(stage(managed, &known, &transfer, &manifest, download)).await;
    transfer.end().await.unwrap_or_else(|left| note!("warning: {left}"));
    let names = manifest.volumes.keys().map(|name| (staged_name(name), name.clone())).collect();
    let installed = match copied {
        Ok(()) => rollback::install(managed, owner, &manifest.settings, names).await,
        Err(error) => Err(error.context("nothing was restored")),
    };
    discard(managed, &known, &manifest).await.unwrap_or_else(|left| note!("warning: {left:#}"));
    installed?;
    note_missing(managed, owner.name(), &manifest.settings.in_docker).await.map(|()| manifest)
}

/// Names the services that Docker ran at the time of the backup. Those that this cluster knows nothing of are recorded
/// as missing, so that its status does not forget them.
async fn note_missing(managed: &Managed, project: &str, saved: &BTreeMap<String, String>) -> anyhow::Result<()> {
    if saved.is_empty() {
        return Ok(());
    }
    let names = Vec::from_iter(saved.iter().map(|(service, engine)| format!("`{service}` (on {engine})"))).join(", ");
    note!(
        "warning: the backup lacks what Docker ran, with its data: {names}. To create that anew, write the project's \
         files (lockstep compose -p {project} checkout NEW-FOLDER), and run `up` there"
    );
    let (sessions, mut missing) = (&managed.writer.sessions, saved.clone());
    let known = in_docker(sessions).read().await?.remove(project).unwrap_or_default();
    missing.retain(|service, _| !known.contains_key(service));
    if missing.is_empty() {
        return Ok(());
    }
    let nowhere = || missing.keys().map(|service| (service.clone(), None));
    docker_hosts(sessions).change(|all| all.entry(project.into()).or_default().extend(nowhere())).await?;
    in_docker(sessions).change(|all| all.entry(project.into()).or_default().extend(missing.clone())).await
}

impl Library {
    /// Restores a project or a VM.
    pub async fn restore(mut self, name: &str, options: &Restore) -> anyhow::Result<()> {
        let found = self.find(name, options.snapshot.as_deref(), |it| it.repository.is_some()).await?;
        let Listed { name: snapshot, owner, stored, .. } = found;
        let Stored::InRepository(repository, backup) = stored else {
            bail!("that snapshot is in the cluster: {}", owner.rollback_command(Some(&snapshot)));
        };
        let download = Download { repository, backup, scratch: layout::scratch()? };
        let (sessions, own) = (self.sessions()?.clone(), download.repository.clone());
        let mut managed = self.managed.take().context("this needs a cluster")?;
        let read = Box::pin(async {
            let all = on_a_thread(move || layout::list(&own)).await?.backups;
            Ok((install(&mut managed, &download, options).await?, lineage::after_restore(&all, &download.backup.label)))
        });
        let locked = pins::while_locked(&download.repository, &download.backup, read);
        let (manifest, predecessors) = pins::while_pinned(Some(&sessions), &snapshot, locked).await?;

        if self.lone.is_some() {
            note!("this machine is in no cluster, so the services are unprotected (lockstep cluster init)");
            lone::remember(owner.name())?;
        }
        let started = if options.skips_start { Ok(()) } else { rollback::start(&managed, &manifest.settings).await };
        if options.skips_schedule {
            return started;
        }
        if self.has_schedule(&owner) {
            let continue_them = |row: &mut Row| row.progress.predecessors.extend(predecessors.clone());
            table(&sessions).change(|rows| rows.get_mut(&key(&owner)).into_iter().for_each(continue_them)).await?;
        } else {
            let repository = Some(download.repository);
            Change { owner, schedule: manifest.schedule, repository, predecessors }.store(&sessions).await?;
        }
        started
    }
}
