//! The anonymous volumes that keep the `VOLUME`s of a service's image.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use lockstep_compose::{Project, Service};
use lockstep_image::container;
use lockstep_image::store::Store;
use lockstep_image::tree::{Kind, Tree};
use lockstep_spec::VmSpec;
use lockstep_spec::mounts::{Mount, NamedVolume};

/// The volumes that a service needs for its image. Warns of a `VOLUME` that none can keep.
pub fn needed(project: &Project, service: &Service, image: &Tree) -> anyhow::Result<Vec<NamedVolume>> {
    let mut volumes = Vec::new();
    for directory in uncovered(service, image, container::volumes(image)?) {
        match directory {
            Ok(directory) => {
                let name = project.anonymous_volume(&service.name, &directory);
                volumes.push(NamedVolume { name, directory, read_only: false, size: None });
            }
            Err(path) => note!(
                "warning: `{}` gets no volume for its image's VOLUME {}, because none can be mounted there",
                service.name,
                path.escape_debug()
            ),
        }
    }
    Ok(volumes)
}

/// The `declared` paths that are in no mount of the service, nor in each other: a second volume there would hide what
/// the first one has stored. An error has a path that is no mount point.
fn uncovered(service: &Service, image: &Tree, declared: Vec<String>) -> Vec<Result<String, String>> {
    if declared.is_empty() {
        return Vec::new();
    }
    let is_directory = |id| matches!(image.node(id).kind, Kind::Directory(_));
    let directories: BTreeMap<_, _> = image.walk().filter(|(_, id)| is_directory(*id)).map(|(a, b)| (b, a)).collect();
    let without_links = |path: &str| {
        let path = Path::new("/").join(path);
        let real = |above: &Path| Some(directories.get(&image.resolve(above)?)?.join(path.strip_prefix(above).ok()?));
        path.ancestors().find_map(real).unwrap_or_else(|| path.clone())
    };
    let mount_point = |path: &str| {
        let Ok(Mount::Named(NamedVolume { directory, .. })) = format!("name:/{path}:rw").parse() else { return None };
        let is_of_the_kernel = ["/dev", "/proc", "/sys"].iter().any(|root| without_links(path).starts_with(root));
        let place = Path::new(&directory);
        let fits = image.find(place).is_none() || image.resolve(place).is_some_and(is_directory);
        (fits && !is_of_the_kernel && without_links(path) != Path::new("/")).then_some(directory)
    };
    let targets = service.volumes.iter().map(|it| &it.target).chain(service.files.iter().map(|it| &it.target));
    let mut covered: Vec<PathBuf> = targets.chain(&service.tmpfs).map(|target| without_links(target)).collect();
    let mut found = Vec::new();
    // A directory comes before those in it.
    for (real, path) in BTreeSet::from_iter(declared.into_iter().map(|path| (without_links(&path), path))) {
        if !covered.iter().any(|outer| real.starts_with(outer)) {
            let directory = mount_point(&path).ok_or(path);
            covered.extend(directory.is_ok().then_some(real));
            found.push(directory);
        }
    }
    found
}

/// The names of the anonymous volumes that a service's VM has, has had in its previous boot, or is to get.
pub fn of_vm(project: &Project, service: &str, spec: &VmSpec) -> Vec<String> {
    let specs = [Some(spec.clone()), Some(spec.at_next_boot()), spec.rolled_back()].into_iter().flatten();
    let mut mounted = Vec::new();
    for program in specs.map(|spec| spec.program().clone()) {
        mounted.extend(program.mounts().into_iter().flat_map(|mounts| mounts.named).map(|it| (it.name, it.directory)));
        mounted.extend(program.containers.into_iter().flat_map(|it| it.shares).map(|it| (it.volume, it.directory)));
    }
    mounted.retain(|(name, directory)| *name == project.anonymous_volume(service, directory));
    mounted.into_iter().map(|(name, _)| name).collect()
}

/// The names of the volumes that a service's image asks for, if this computer has the image.
pub fn of_image(project: &Project, service: &Service) -> anyhow::Result<Vec<String>> {
    let store = Store::open()?;
    let Some(pulled) = super::images::moved::stored(&store, project, service)? else { return Ok(Vec::new()) };
    let (_, image) = lockstep_machine::image::open(&store.roots().path(pulled.root))?;
    let directories = uncovered(service, &image, container::volumes(&image)?).into_iter().flatten();
    Ok(directories.map(|directory| project.anonymous_volume(&service.name, &directory)).collect())
}

#[cfg(test)]
mod tests {
    use lockstep_compose::VolumeMount;
    use lockstep_image::tree::Node;

    use super::*;

    #[test]
    fn no_volume_hides_what_another_mount_has() {
        let mut image = Tree::default();
        image.insert(Path::new("/var/lib/db"), Node::directory());
        image.insert(Path::new("/db"), Node { kind: Kind::Link(b"var/lib/db".into()), ..Node::directory() });
        image.insert(Path::new("/file"), Node::file(Vec::new()));
        for (declared, mounted, expected) in [
            ("/data/ logs", "/other", "/data /logs"),
            ("/data /data/db /data2", "/other", "/data /data2"),
            ("/data /data2", "/data", "/data2"),
            ("/data/db", "/data", ""),
            ("/data", "/data/db", "/data"),
            ("/db /db/new", "/var/lib", ""),
            ("/var/lib/db/new", "/db", ""),
            ("/ /a:b /data /file /sys/fs/cgroup", "/other", "!/ !/a:b /data !/file !/sys/fs/cgroup"),
        ] {
            let (mut service, mut volume) = (Service::default(), VolumeMount::default());
            volume.target = mounted.into();
            service.volumes.push(volume);
            let found = uncovered(&service, &image, declared.split(' ').map(String::from).collect());
            let found = found.into_iter().map(|found| found.unwrap_or_else(|path| format!("!{path}")));
            assert_eq!(found.collect::<Vec<_>>().join(" "), expected, "{declared} beside {mounted}");
        }
    }
}
