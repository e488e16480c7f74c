//! The root image of a VM that agents boot: pulls it, adds this computer's files, and sends it to the hosts.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use anyhow::Context;
use lockstep_cluster::images;
use lockstep_cluster::spec::root_files::{warn_of_data_in_memory, with_host_files};
use lockstep_cluster::spec::{Guest, Image, Spec};
use lockstep_cluster::view::View;
use lockstep_hypervisor::disk::spec::DiskSpec;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::roots::RootId;

use super::ProtectArgs;
use crate::cli::args::pull::{self, Policy};

/// The image that the hosts have got. A specification may be written in several attempts.
#[derive(Clone, Debug, Default)]
pub(super) struct Prepared(OnceLock<Image>);

/// Whether the cluster's state must be read again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Took {
    NoTime,
    Long,
}

impl ProtectArgs {
    /// Sets the image of `spec`. It stays that of the `earlier` guest, unless the options name an image or files.
    pub(super) async fn choose_image(
        &self,
        view: &View,
        earlier: Option<Guest>,
        spec: &mut Spec,
    ) -> anyhow::Result<Took> {
        let Some(guest @ Guest { root: Some(_), .. }) = &mut spec.guest else { return Ok(Took::NoTime) };
        if let Some(image) = self.prepared.0.get() {
            guest.image = Some(image.clone());
            return Ok(Took::NoTime);
        }
        let program = guest.program()?;
        let mounts = program.mounts()?;
        let files_before = earlier.unwrap_or_default().program()?.mounts()?.host;
        let has_new_files = !self.linux.mounts()?.host.is_empty() || mounts.host != files_before;
        if self.image.image.is_none() && self.linux.root.is_none() && !has_new_files {
            return Ok(Took::NoTime);
        }
        let (mut file, origin) = self.base(guest)?;
        let is_file = origin.is_none() && mounts.host.is_empty();
        if is_file && !(file.is_file() && std::fs::File::open(&file).is_ok()) {
            // Only the hosts have it.
            guest.image = None;
            return Ok(Took::NoTime);
        }
        let disk = spec.disk.as_ref().map(|disk| disk.parse::<DiskSpec>()).transpose().context("--disk")?;
        let images = disk.filter(|_| mounts.named.is_empty()).map_or(0, |disk| 1 + disk.also.len());
        let disks = mounts.mount_points(images);
        if program.is_container || !is_file {
            let (_, files) = lockstep_machine::image::open(&file)?;
            if program.is_container {
                warn_of_data_in_memory(&files, &mounts, &disks)?;
            }
            if !mounts.host.is_empty() {
                file = with_host_files(files, &mounts, &disks)?;
            }
        }
        let image = Image { id: RootId::of(&file)?, origin, is_file };
        send(view, &image, &file).await?;
        let _ = self.prepared.0.set(image);
        Ok(Took::Long)
    }

    /// The guest's root image without files of `-v`, and the container image that it is made of.
    fn base(&self, guest: &Guest) -> anyhow::Result<(PathBuf, Option<String>)> {
        let earlier =
            guest.image.as_ref().and_then(|image| image.origin.as_ref()).filter(|_| self.linux.root.is_none());
        let (pulled, file) = match (self.image.get()?, earlier) {
            (Some(named), _) => named,
            (None, Some(origin)) => pull::get(&origin.parse()?, Policy::Missing)?,
            (None, None) => return Ok((guest.root.clone().unwrap_or_default().into(), None)),
        };
        Ok((file, pulled.pinned().map(|name| name.to_string())))
    }
}

/// Sends an image to the hosts, and shows the progress.
async fn send(view: &View, image: &Image, file: &Path) -> anyhow::Result<()> {
    let (bar, receiver) = (progress_bar(image.id.bytes), RefCell::new(String::new()));
    let progress = |host: &str, at| {
        if receiver.replace(host.into()) != host {
            bar.suspend(|| note!("sending the image to {host} ({})", indicatif::HumanBytes(image.id.bytes)));
            bar.reset();
        }
        bar.set_position(at);
    };
    let sent = images::send(view, file, image.id, image.is_file, progress).await;
    bar.finish_and_clear();
    sent
}
