//! Keeps `up` from booting a service only because release 0.4 has created it.

use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_operations::orders::Managed;
use lockstep_operations::protect::Mode;
use lockstep_service::settings::Settings;
use lockstep_spec::VmSpec;
use lockstep_spec::mounts::NamedVolume;

/// Whether only the volumes for its image would boot a service that runs with the `old` specification. Release 0.4 kept
/// those directories in memory, so the boot would lose their data.
pub(super) async fn defers_image_volumes(
    managed: &Managed,
    settings: &Settings<'_>,
    old: &VmSpec,
) -> anyhow::Result<bool> {
    let (mounted, service) = (old.program().mounts()?.named, &settings.service.name);
    if settings.image_volumes.iter().all(|volume| mounted.contains(volume))
        || settings.without_image_volumes().request(Mode::NextBoot)?.needs_boot(managed, old).await?
    {
        return Ok(false);
    }
    for NamedVolume { directory, .. } in &settings.image_volumes {
        note!(
            "warning: `{service}` has its image's VOLUME {directory} in memory. Its next boot loses those files, and \
             gets a volume there. To save them: {COMPOSE} exec -T {service} tar -cC {directory} . >FILE"
        );
    }
    Ok(true)
}
