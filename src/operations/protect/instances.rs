//! Decides which containers of a specification are new, and gives those new [instances](Program::instance).

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use lockstep_cluster::scheduling::features;
use lockstep_cluster::state::View;
use lockstep_image::reference::Reference;
use lockstep_image::store::Pulled;
use lockstep_image::tree::{Kind, Tree};
use lockstep_spec::program::Program;
use lockstep_spec::root_files::ProgramRoot;
use lockstep_spec::{RestartPolicy, VmSpec};
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{Change, Mode, Request};
use crate::orders::Managed;
use crate::roots::files_of;

/// What Compose knows of the services of a VM.
#[derive(Clone, Debug, Default)]
pub struct Services {
    /// The digest of each one's container image.
    pub images: BTreeMap<String, String>,
    /// Those that get a new container even if nothing changes.
    pub recreated: BTreeSet<String>,
    /// The volumes that other VMs need.
    pub foreign_volumes: BTreeSet<String>,
}

fn programs(spec: &mut VmSpec) -> Vec<(String, &mut Program)> {
    spec.guest.as_mut().map(|guest| Arc::make_mut(&mut guest.options).program.services_mut()).unwrap_or_default()
}

/// Lets the services keep what they have in the `earlier` specification, so that the two can be compared.
pub(super) fn carry_over(earlier: &VmSpec, wanted: &mut VmSpec) {
    let is_sole = wanted.program().containers.is_empty();
    for (name, program) in programs(wanted).into_iter().filter(|(_, program)| program.instance.is_none()) {
        let Some(old) = earlier.container(&name).filter(|old| old.program.instance.is_some()) else { continue };
        let Program { instance, image_digest, files_digest, .. } = old.program;
        (program.instance, program.image_digest, program.files_digest) = (instance, image_digest, files_digest);
        program.sole_restart = old.restart.filter(|_| is_sole);
    }
}

/// The policy of a VM in the form that the kernel takes.
fn restart_policy(spec: &VmSpec) -> Option<String> {
    spec.restart.then(|| match spec.restart_policy {
        Some(RestartPolicy::Always) => "always".into(),
        Some(RestartPolicy::AtMost(most)) => most.to_string(),
        None => u32::MAX.to_string(),
    })
}

/// A digest of the host's files in a program's part of an image. A fresh checkout has other times, so it leaves those out.
fn digest_of_mounts(image: &Tree, root: &ProgramRoot) -> io::Result<String> {
    let mut hasher = Xxh3::new();
    let own = image.find(&root.directory);
    for files in &root.mounts.host {
        let (mut part, mut whole) = (Tree::default(), Tree::default());
        own.into_iter().for_each(|own| whole.graft(Path::new("/"), image, own));
        whole.resolve(&root.place_of(files)).into_iter().for_each(|id| part.graft(Path::new("/mount"), &whole, id));
        for (path, id) in part.walk() {
            let node = part.node(id);
            hasher.update(path.as_os_str().as_bytes());
            write!(hasher, "\0{:?}", (node.permissions, node.user, node.group, part.extended(id)))?;
            match &node.kind {
                Kind::File(data) => {
                    let (length, mut contents) = data.open()?;
                    write!(hasher, "file {length}").and_then(|()| io::copy(&mut contents, &mut hasher).map(drop))?;
                }
                Kind::Link(target) => write!(hasher, "link {target:?}")?,
                Kind::Special(kind, device) => write!(hasher, "special {kind} {device}")?,
                Kind::Directory(_) => {}
            }
        }
    }
    Ok(format!("{:016x}", hasher.digest()))
}

struct NoChange;

impl Change for NoChange {
    fn apply(&self, _: &mut VmSpec) -> anyhow::Result<()> {
        Ok(())
    }

    fn pull(&self, name: &Reference) -> anyhow::Result<(Pulled, PathBuf)> {
        anyhow::bail!("{name} would have to be pulled")
    }
}

/// Gives a VM of one service an instance, if it has none. Call it right before a boot. The record of a shared VM does not
/// say which images its containers have, so only `up` can do that.
pub async fn grant_at_next_boot(managed: &Managed, vm: &str) -> anyhow::Result<()> {
    let next = managed.specified(vm)?.0.is.at_next_boot();
    let is_possible = next.origin().is_some() && features::check_setting(&*managed.view()?, "instance").is_ok();
    if !is_possible || next.program().is_supervised() {
        return Ok(());
    }
    let mut request = Request::new(vm, Mode::NextBoot, &NoChange);
    request.services = Some(Services::default());
    managed.write(async |managed| request.write(managed).await).await?;
    managed.renewed().await
}

impl Request<'_> {
    /// The specification of the guest that runs, or comes back by itself.
    fn running<'v>(&self, view: &'v View) -> Option<&'v VmSpec> {
        Some(&view.vms.get(self.vm).filter(|vm| !vm.stays_down())?.spec.as_ref()?.is)
    }

    /// Lets a pod keep its memory and its volumes, if that saves it a boot.
    pub(super) fn avoid_boot(&self, view: &View, wanted: &mut VmSpec) {
        let Some((running, services)) = self.running(view).zip(self.services.as_ref()) else { return };
        let fitted = running.accommodating(wanted).filter(|fitted| {
            running.boot_reason(fitted).is_none() && fitted.volumes().is_disjoint(&services.foreign_volumes)
        });
        fitted.into_iter().for_each(|fitted| *wanted = fitted);
    }

    /// A VM gets its first instances only when it boots anyway, and when every agent could boot it with them.
    fn grants_instances(&self, view: &View, wanted: &VmSpec) -> bool {
        let Some(Services { images, recreated, .. }) = &self.services else { return false };
        let boots = |running: &VmSpec| {
            running.until_boot_of(wanted).next_boot.is_some() || images.keys().all(|name| recreated.contains(name))
        };
        wanted.program().own_service().is_some()
            && self.running(view).is_none_or(boots)
            && features::check_setting(view, "instance").is_ok()
    }

    /// Completes a specification whose image is chosen. `file` is that image, if it is known to be on this computer.
    pub(super) async fn renew_instances(
        &self,
        view: &View,
        (earlier, wanted): (&VmSpec, &mut VmSpec),
        file: Option<&Path>,
    ) -> anyhow::Result<()> {
        let is_supervised = earlier.program().is_supervised() && wanted.program().is_supervised();
        if !is_supervised && !self.grants_instances(view, wanted) {
            return Ok(());
        }
        if wanted.disk_images() != wanted.program().mounts()?.named.len() {
            // Containers cannot share the file systems of `--disk`.
            programs(wanted).into_iter().for_each(|(_, program)| program.instance = None);
            return Ok(());
        }
        if !is_supervised || !earlier.has_same_image(wanted) {
            self.record_digests(view, wanted, file).await?;
        }
        let policy = restart_policy(wanted).filter(|_| wanted.program().containers.is_empty());
        programs(wanted).into_iter().for_each(|(_, program)| program.sole_restart.clone_from(&policy));
        let before = wanted.clone();
        for (name, program) in programs(wanted) {
            let (identity, instance) =
                (before.identity(&name), |spec: &VmSpec| spec.container(&name)?.program.instance);
            let is_recreated = self.services.as_ref().is_some_and(|services| services.recreated.contains(&name));
            // A change that waits for the next boot may be taken back.
            let mut same = [Some(earlier), self.running(view)].into_iter().flatten().filter(|_| !is_recreated);
            let kept = same.find_map(|spec| instance(spec).filter(|_| spec.identity(&name) == identity));
            let new = || format!("{:016x}", xxh3_64(format!("{:?}", (instance(earlier), &identity)).as_bytes()));
            program.instance = Some(kept.unwrap_or_else(new));
        }
        Ok(())
    }

    async fn record_digests(&self, view: &View, wanted: &mut VmSpec, file: Option<&Path>) -> anyhow::Result<()> {
        let mut roots = ProgramRoot::all(wanted)?;
        roots.retain(|root| !root.mounts.host.is_empty());
        let image = match file {
            _ if roots.is_empty() => Tree::default(),
            Some(file) => lockstep_machine::image::open(file)?.1,
            None => files_of(view, wanted).await?,
        };
        let has_origin = wanted.origin().is_some();
        for (name, program) in programs(wanted) {
            let root = roots.iter().find(|root| root.service.as_ref() == Some(&name));
            program.files_digest = root.map(|root| digest_of_mounts(&image, root)).transpose()?;
            if let Some(digest) =
                self.services.as_ref().and_then(|services| services.images.get(&name)).filter(|_| !has_origin)
            {
                program.image_digest = Some(format!("{:016x}", xxh3_64(digest.as_bytes())));
            }
        }
        Ok(())
    }
}
