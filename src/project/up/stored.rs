//! Keeps `up` from booting a service only because release 0.4 has created it.

use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_operations::update::print_changes;

use super::{Mode, NamedVolume, Settings, Stack, Vm};

/// Gives a running service its settings without a boot, if only the volumes for its image would need one. Release 0.4
/// kept those directories in memory, so the boot would lose their data. Returns whether that is the case.
pub(super) async fn defer_image_volumes(stack: &Stack<'_>, settings: &Settings<'_>, vm: &Vm) -> anyhow::Result<bool> {
    let Some(old) = vm.spec.as_ref().map(|spec| &spec.is) else { return Ok(false) };
    let mounted = old.program().mounts()?.named;
    if settings.image_volumes.iter().all(|volume| mounted.contains(volume))
        || settings.without_image_volumes().request(Mode::NextBoot)?.needs_boot(&stack.managed, old).await?
    {
        return Ok(false);
    }
    let (request, service) = (settings.request(Mode::NextBoot)?, &settings.service.name);
    stack.managed.write(async |managed| request.write(managed).await).await?;
    stack.managed.renewed().await?;
    print_changes(&settings.vm, old, &stack.managed.specified(&settings.vm)?.0.is)?;
    for NamedVolume { directory, .. } in &settings.image_volumes {
        note!(
            "warning: `{service}` has its image's VOLUME {directory} in memory. Its next boot loses those files, and \
             gets a volume there. To save them: {COMPOSE} exec -T {service} tar -cC {directory} . >FILE"
        );
    }
    Ok(true)
}
