//! Finds the files of a service in the root images that the cluster keeps: those of its VM, and those of snapshots.

use lockstep_image::tree::Tree;
use lockstep_operations::orders::Managed;
use lockstep_operations::roots::files_of;
use lockstep_spec::VmSpec;
use lockstep_spec::root_files::ProgramRoot;

use crate::snapshots::{Owner, Settings, table};

/// The specifications of a project's VMs, the newest first.
async fn specs(managed: &Managed, project: &str) -> anyhow::Result<Vec<VmSpec>> {
    let (view, owner, sessions) = (managed.view()?, Owner::Project(project.into()), &managed.writer.sessions);
    let present = owner.vms(&view)?.into_iter().filter_map(|(_, vm)| Some(&vm.spec.as_ref()?.is));
    let versions = |spec: &VmSpec| [Some(spec.at_next_boot()), Some(spec.clone()), spec.rolled_back()];
    let mut specs = Vec::from_iter(present.flat_map(versions).flatten());
    let mut snapshots = Vec::from_iter(table(sessions).read().await?.into_values().filter(|it| it.owner == owner));
    snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.time_ms));
    for snapshot in snapshots {
        // It may be half made, or half deleted.
        let settings = Settings::read(sessions, &snapshot.name).await.unwrap_or_default();
        specs.extend(settings.vms.into_values().map(|vm| vm.spec));
    }
    Ok(specs)
}

/// The first result of `take` for the files that a service has or has had, among the VMs that are `wanted`.
pub(super) async fn find<T>(
    managed: &Managed,
    (project, service): (&str, &str),
    wanted: impl Fn(&VmSpec, &ProgramRoot) -> bool,
    take: impl Fn(&ProgramRoot, Tree) -> anyhow::Result<Option<T>>,
) -> anyhow::Result<Option<T>> {
    let (mut tried, mut failure) = (Vec::new(), None);
    for spec in specs(managed, project).await? {
        let image = spec.guest.as_ref().and_then(|guest| Some(guest.image.as_ref()?.id));
        let mut roots = ProgramRoot::all(&spec).unwrap_or_default().into_iter();
        let root = roots.find(|root| root.service.as_deref() == Some(service) && wanted(&spec, root));
        let Some(root) = root.filter(|_| !tried.contains(&image)) else { continue };
        tried.push(image);
        match files_of(&*managed.view()?, &spec).await {
            Ok(whole) => match take(&root, root.files(&whole)?)? {
                Some(found) => return Ok(Some(found)),
                None => continue,
            },
            Err(error) => failure = Some(error),
        }
    }
    failure.map_or(Ok(None), Err)
}
