//! The root image of a VM that agents boot: pulls it, adds this computer's files, and sends it to the hosts.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use indicatif::HumanBytes;
use lockstep_cluster::files::images;
use lockstep_cluster::state::View;
use lockstep_hypervisor::output::progress_bar;
use lockstep_image::rewritten;
use lockstep_image::roots::RootId;
use lockstep_spec::program::Program;
use lockstep_spec::root_files::{keep_sources, stashed, warn_of_data_in_memory, with_host_files};
use lockstep_spec::{Guest, Image, VmSpec};

use super::{NamedRoot, Request, instances, unchanged};

impl Request<'_> {
    /// Sets the image of `spec`. It stays that of the `earlier` one, unless the request names an image or files. The
    /// instances of its containers depend on it.
    pub(super) async fn choose_image(&self, view: &View, earlier: VmSpec, spec: &mut VmSpec) -> anyhow::Result<()> {
        instances::carry_over(&earlier, spec);
        self.avoid_boot(view, spec);
        if self.chosen.get().is_none()
            && let Some(made) = self.make_image(view, earlier.clone(), spec).await?
        {
            _ = self.chosen.set(made);
        }
        if let (Some(guest @ Guest { root: Some(_), .. }), Some((image, _))) = (&mut spec.guest, self.chosen.get()) {
            guest.image = Some(image.clone());
            if spec.has_same_image(&earlier) {
                keep_sources(spec, &earlier);
            }
        }
        self.renew_instances(view, (&earlier, spec), self.chosen.get().map(|(_, file)| file.as_path())).await
    }

    /// The image that the hosts need for `spec`, and its file. `None`: they have it, or there is none.
    async fn make_image(
        &self,
        view: &View,
        earlier: VmSpec,
        spec: &mut VmSpec,
    ) -> anyhow::Result<Option<(Image, PathBuf)>> {
        let (images, images_before) = (spec.disk_images(), earlier.disk_images());
        let Some(guest @ Guest { root: Some(_), .. }) = &mut spec.guest else { return Ok(None) };
        if let Some(NamedRoot::Assembled(file)) = &self.root {
            let image = Image { id: RootId::of(file)?, origin: None, is_file: false };
            return Ok(Some(unless_unchanged(view, [&earlier, spec], image, file).await));
        }
        let options = guest.options.clone();
        let program = &options.program;
        if program.kernel.is_some() {
            let Some(NamedRoot::Kernel) = self.root else { return Ok(None) };
            let file = program.pack_kernel(&guest.arguments, spec.memory_mib)?;
            return Ok(Some((Image { id: RootId::of(&file)?, origin: None, is_file: false }, file)));
        }
        let mounts = program.mounts()?;
        let covered = program.covered(images)?;
        // A new volume changes where the image must have the files inside it.
        let places = |program: &Program, images: usize| {
            let (mounts, covered) = (program.mounts()?, program.covered(images)?);
            anyhow::Ok(Vec::from_iter(
                mounts.host.iter().map(|files| (files.clone(), stashed(files, &mounts, &covered))),
            ))
        };
        let before = places(earlier.program(), images_before)?;
        let has_new_files = !self.mounts.host.is_empty() || places(program, images)? != before;
        if self.root.is_none() && !has_new_files {
            return Ok(None);
        }
        let (mut file, origin) = self.base(guest)?;
        let is_file = origin.is_none() && mounts.host.is_empty();
        if is_file && !(file.is_file() && std::fs::File::open(&file).is_ok()) {
            // Only the hosts have it.
            guest.image = None;
            return Ok(None);
        }
        if program.is_container || !is_file {
            let (_, files) = lockstep_machine::image::open(&file)?;
            // Compose has its own warnings.
            if program.is_container && program.service.is_none() {
                warn_of_data_in_memory(&files, &mounts, &covered)?;
            }
            // A VM that has the pulled image itself keeps it, since a new image would boot it again.
            let has_it =
                |file| RootId::of(file).ok() == earlier.guest.as_ref().and_then(|it| Some(it.image.as_ref()?.id));
            if !mounts.host.is_empty() || (!is_file && rewritten::is_worthwhile(&files) && !has_it(&file)) {
                file = with_host_files(files, &mounts, &covered)?;
            }
        }
        let image = Image { id: RootId::of(&file)?, origin, is_file };
        Ok(Some(unless_unchanged(view, [&earlier, spec], image, &file).await))
    }

    /// The guest's root image without files of `-v`, and the container image that it is made of.
    fn base(&self, guest: &Guest) -> anyhow::Result<(PathBuf, Option<String>)> {
        let name = match (&self.root, guest.image.as_ref().and_then(|image| image.origin.as_ref())) {
            (Some(NamedRoot::Container(name)), _) => name.clone(),
            (None, Some(origin)) => origin.parse()?,
            (Some(NamedRoot::File | NamedRoot::Kernel | NamedRoot::Assembled(_)), _) | (None, None) => {
                return Ok((guest.root.clone().unwrap_or_default().into(), None));
            }
        };
        let (pulled, file) = self.change.pull(&name)?;
        Ok((file, pulled.pinned().map(|name| name.to_string())))
    }
}

/// This image, unless that of the first specification does for the second.
async fn unless_unchanged(view: &View, specs: [&VmSpec; 2], image: Image, file: &Path) -> (Image, PathBuf) {
    unchanged::earlier_image(view, specs, &image, file).await.unwrap_or((image, file.into()))
}

/// Sends a new image of a VM to the hosts, and shows the progress.
pub async fn send(view: &View, vm: &str, image: &Image, file: &Path) -> anyhow::Result<()> {
    send_for(view, vm, view.vms.get(vm).and_then(|vm| Some(&vm.spec.as_ref()?.is)), image, file).await
}

/// Like `send`. The progress names the container images of `spec`.
pub(super) async fn send_for(
    view: &View,
    vm: &str,
    spec: Option<&VmSpec>,
    image: &Image,
    file: &Path,
) -> anyhow::Result<()> {
    let guest = spec.and_then(|spec| spec.guest.as_ref()).filter(|guest| guest.program().is_container);
    let names = BTreeSet::from_iter(guest.into_iter().flat_map(Guest::image_names).map(|(_, name)| name));
    let names = if names.is_empty() { String::new() } else { format!(" ({})", Vec::from_iter(names).join(", ")) };
    // For each host, the bytes so far and in all.
    let (bar, hosts) = (progress_bar(0), RefCell::new(BTreeMap::new()));
    let progress = |host: &str, done, all| {
        let mut hosts = hosts.borrow_mut();
        if hosts.insert(host.to_owned(), (done, all)).is_none_or(|(_, before)| before != all) {
            let part = if all < image.id.bytes { format!("{} of ", HumanBytes(all)) } else { String::new() };
            bar.suspend(|| note!("sending the image of `{vm}`{names} to {host}: {part}{}", HumanBytes(image.id.bytes)));
            bar.set_length(hosts.values().map(|(_, all)| all).sum());
        }
        bar.set_position(hosts.values().map(|(done, _)| done).sum());
    };
    let sent = images::send(view, Some(vm), (file, image.id), image.is_file, progress).await;
    bar.finish_and_clear();
    sent
}
