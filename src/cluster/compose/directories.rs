//! The volumes that stand for writable directories of the host. Each appears as a whole copy, once.

use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use indicatif::HumanBytes;
use lockstep_compose::{Project, Service};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::extended::has_acl;
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_store::catalogue::Known;
use lockstep_store::transfer::{Check, Image, Transfer};

use super::Stack;
use super::data_choice::{DataChoice, Decisions};
use super::file_system::Contents;
use super::inventory::Inventory;
use super::origin::{Directory, Origin, copied_directories, on_a_thread};
use crate::operations::volumes::{self, DEFAULT_BYTES, least_used, unreachable, wait_for_chain};

impl Directory<'_> {
    fn warn_of_acl(&self, contents: &Contents) {
        if let Some(path) = contents.paths().map(|path| self.path.join(path)).find(|path| has_acl(path)) {
            note!("warning: the copy of {} drops access control lists, such as that of {}", self.shown, path.display());
        }
    }

    /// Creates the volume.
    async fn copy(&self, project: &Project, known: &Known) -> anyhow::Result<()> {
        let catalogue = known.newest().catalogue.clone();
        ensure!(!catalogue.nodes.is_empty(), "there are no storage nodes: start the agents with --store DIR");
        let (contents, scratch) = (self.contents().await?, volumes::data_directory("compose")?);
        let (fingerprint, bytes) = (contents.fingerprint, contents.bytes);
        self.warn_of_acl(&contents);
        create_private_directory(&scratch)?;
        let file = on_a_thread(move || {
            let (file, bar) = (tempfile::tempfile_in(scratch)?, progress_bar(bytes));
            file.set_len(contents.room().max(DEFAULT_BYTES))?;
            let written = contents.write(&file, |bytes| bar.inc(bytes));
            bar.finish_and_clear();
            written.map(|()| file)
        });
        let file = file.await?;
        file.write_all_at(&Origin { path: self.path.into(), inner: self.inner.clone() }.to_bytes(project), 0)?;
        ensure!(self.contents().await?.fingerprint == fingerprint, "it has changed meanwhile: stop what writes to it");

        let image = Image::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd()))).await?;
        let (nodes, transfer) =
            (least_used(&catalogue, &unreachable(&catalogue).await), Transfer::begin(known.clone()).await);
        let written = transfer.write(image, self.volume, &nodes, Check::Content).await;
        written.and(transfer.end().await)?;
        let Directory { shown, volume, .. } = self;
        match self.path.exists() {
            true => note!("created the volume `{volume}` as a copy of {shown} ({})", HumanBytes(bytes)),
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
    /// Creates the missing volumes for the directories of these services, and tells the user where their data are.
    pub(super) async fn provide_directories(
        &self,
        services: impl Iterator<Item = &Service>,
        choices: &[DataChoice],
    ) -> anyhow::Result<()> {
        let services = Vec::from_iter(services);
        let directories = Directory::of_services(self.project, services.iter().copied());
        let copies = services.iter().any(|service| copied_directories(service).next().is_some());
        if directories.is_empty() && !copies && choices.is_empty() {
            return Ok(());
        }
        let before = Inventory::take(self).await?;
        self.check_unmounted_directories(&before.known, &services).await?;
        for directory in directories.iter().filter(|it| !it.is_seed && !before.has(it.volume)) {
            self.check_new_directory(&before.known, directory.path).await?;
        }
        Decisions::make(self, &before, (&directories, &services), choices).await?.carry_out(self, &before).await?;
        let inventory = Inventory::take(self).await?;
        for directory @ Directory { shown, volume, .. } in &directories {
            if directory.is_seed {
                if !inventory.has(volume)
                    && let Ok(contents) = directory.contents().await
                {
                    directory.warn_of_acl(&contents);
                    note!("`{volume}` begins as a copy of {shown}, whose backups will not have the volume's data");
                }
                continue;
            }
            if inventory.has(volume) {
                inventory.claim(volume, directory.path).await?;
                self.warn_of_edits_in(&inventory, directory).await;
            } else {
                let copied_ns = wall_clock_ns();
                let copied = directory.copy(self.project, &inventory.known).await;
                copied.with_context(|| format!("cannot copy {shown} into a volume"))?;
                inventory.claim(volume, directory.path).await?;
                inventory.change(volume, |identity| _ = identity.copied.insert(PathBuf::new(), copied_ns)).await?;
                for other in inventory.unmounted() {
                    note!(
                        "warning: a volume may have newer data than {shown}: `{other}` keeps a directory that no service mounts now"
                    );
                }
            }
            note!("{shown} itself is no longer written: its data are in the volume `{volume}` (lockstep compose cp)");
        }
        Ok(())
    }
}
