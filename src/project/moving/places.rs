//! Which of Docker's volumes and directories belongs to which volume of lockstep.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use lockstep_compose::{Project, Service};
use lockstep_image::container;
use lockstep_image::tree::Tree;
use lockstep_service::image_volumes;
use lockstep_tree::walk::Layout;

use super::containers::{Containers, place_of};
use super::courier::Place;
use crate::origin::Directory;

/// A path at which Docker mounts data into a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Slot {
    pub service: String,
    pub target: PathBuf,
    /// What the files name. `None`: an anonymous volume, which only a container knows.
    pub declared: Option<Place>,
    /// lockstep's volume, and the directory in it. That is not the root if an image's `VOLUME` is inside another mount:
    /// only Docker gives it a volume of its own. `None`: no volume of lockstep covers the path.
    pub home: Option<(String, PathBuf)>,
}

impl Slot {
    pub(crate) fn of_service(project: &Project, service: &Service, image: &Tree) -> anyhow::Result<Vec<Self>> {
        let slot = |target: &Path, declared, home| Slot {
            service: service.name.clone(),
            target: target.into(),
            declared,
            home,
        };
        let (mut slots, mut mounts) = (Vec::new(), Vec::new());
        for mount in &service.volumes {
            let volume = &project.volumes[&mount.volume];
            let named = (!volume.is_anonymous).then(|| Place::Volume(volume.name.clone()));
            let declared = volume.host_directory.clone().map(Place::Directory).or(named);
            slots.push(slot(mount.target.as_ref(), declared, Some((volume.name.clone(), PathBuf::new()))));
            let part = PathBuf::from(mount.subpath.as_deref().unwrap_or_default());
            mounts.push((PathBuf::from(&mount.target), Some((volume.name.clone(), part))));
        }
        let others = service.files.iter().map(|file| &file.target).chain(&service.tmpfs);
        mounts.extend(others.map(|target| (target.into(), None)));
        let written = BTreeSet::from_iter(mounts.iter().map(|(target, _)| target.clone()));
        let own = image_volumes::needed(project, service, image)?.into_iter();
        mounts.extend(own.map(|volume| (volume.directory.into(), Some((volume.name, PathBuf::new())))));
        for target in BTreeSet::from_iter(container::volumes(image)?.iter().map(|path| Path::new("/").join(path))) {
            let outer = mounts.iter().filter(|(outer, _)| target.starts_with(outer)).max_by_key(|(outer, _)| outer);
            let home = outer.and_then(|(outer, home)| {
                let (volume, part) = home.as_ref()?;
                Some((volume.clone(), part.iter().chain(target.strip_prefix(outer).ok()?).collect()))
            });
            slots.extend((!written.contains(&target)).then(|| slot(&target, None, home)));
        }
        Ok(slots)
    }

    /// What the service's container has there.
    pub(crate) fn mounted(&self, containers: &Containers) -> Option<Place> {
        place_of(containers.get(&self.service)?.mounts.iter().find(|it| Path::new(&it.destination) == self.target)?)
    }

    /// As `--data-from` names it.
    pub fn name(&self) -> String {
        format!("{}:{}", self.service, self.target.display())
    }
}

/// By the names of lockstep's volumes.
pub(crate) type Layouts = BTreeMap<String, Layout<Place>>;

/// Joins slots with their places.
pub(crate) fn layouts(project: &Project, mut placed: Vec<(&Slot, Place)>) -> anyhow::Result<Layouts> {
    let (mut layouts, directories) = (Layouts::new(), Directory::of_services(project, project.services.values()));
    placed.sort_by_key(|(slot, _)| (slot.home.as_ref().map(|it| it.1.iter().count()), slot.declared.is_none()));
    for (slot, place) in placed {
        // Several services have it, perhaps through `volumes_from`.
        if layouts.values().flat_map(Layout::parts).any(|known| *known == place) {
            continue;
        }
        let refusal = |why: &str| {
            format!(
                "{place} cannot move, because {why}. Give `{}` a named volume at {}",
                slot.service,
                slot.target.display()
            )
        };
        let (volume, inner) = slot.home.as_ref().with_context(|| refusal("no volume covers its path"))?;
        let is_free = if inner.as_os_str().is_empty() {
            let mut layout = Layout::whole(place.clone());
            let own = directories.iter().filter(|it| it.volume == volume && !it.is_seed);
            layout.left_out.extend(own.flat_map(|it| it.inner.iter().cloned()));
            layouts.insert(volume.clone(), layout).is_none()
        } else {
            let outer = layouts.get_mut(volume).with_context(|| refusal("Docker lacks the volume around it"))?;
            outer.grafts.insert(inner.clone(), place.clone()).is_none()
        };
        ensure!(is_free, "{}", refusal(&format!("another one has its place in `{volume}`")));
    }
    Ok(layouts)
}

#[cfg(test)]
mod tests {
    use lockstep_image::tree::Node;

    use super::*;

    #[test]
    fn a_volume_of_the_image_inside_a_mount_is_grafted_into_that() {
        let project = crate::test_project::test_project(
            "services: {db: {image: x, volumes: ['all:/var/lib', 'logs:/logs', /scratch], tmpfs: /run}}\n\
             volumes: {all: , logs: }",
        );
        let (mut image, config) =
            (Tree::default(), r#"{"Volumes": {"/var/lib/db/": 1, "/logs": 1, "/own": 1, "/run/x": 1}}"#);
        image.insert(Path::new(container::CONFIG), Node::file(config.into()));
        let slots = Slot::of_service(&project, &project.services["db"], &image).unwrap();
        let place = |slot: &Slot| slot.declared.clone().unwrap_or(Place::Volume(slot.name()));
        let (placed, homeless): (Vec<_>, Vec<_>) =
            slots.iter().map(|it| (it, place(it))).partition(|it| it.0.home.is_some());

        let found = layouts(&project, placed).unwrap();
        assert_eq!(found.len(), 4);
        assert_eq!(found[&project.anonymous_volume("db", "/own")].root, Place::Volume("db:/own".into()));
        assert_eq!(found["shop_all"].grafts, [("db".into(), Place::Volume("db:/var/lib/db/".into()))].into());
        assert!(layouts(&project, homeless).unwrap_err().to_string().contains("a named volume at /run/x"));
    }
}
