//! Finds and measures the data that Docker has for a project. It never guesses. All calls block.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{bail, ensure};
use indicatif::HumanBytes;
use lockstep_cluster::local_system::invocation::docker_compose;
use lockstep_compose::Project;
use lockstep_docker::client::{Container, Engine, MountKind, PROJECT_LABEL, Volume};
use lockstep_plan::DataChoice;
use lockstep_tree::walk::{Layout, Usage};

use super::containers::{Containers, place_of, real};
use super::courier::{Couriers, Place, Task};
use super::places::{Slot, layouts};

/// In `--data-from`, it stands for no volume.
const EMPTY: &str = "empty";
/// So many anonymous volumes are offered, the newest ones.
const MAX_CANDIDATES: usize = 10;

/// What fills one volume.
#[derive(Clone)]
pub struct Source {
    pub layout: Layout<Place>,
    /// `None`: it is a directory that does not exist.
    pub usage: Option<Usage>,
}

/// By the names of lockstep's volumes.
pub(crate) type Sources = BTreeMap<String, Source>;

/// What Docker has.
pub(crate) struct Search<'a> {
    pub project: &'a Project,
    pub engine: &'a Engine,
    pub couriers: &'a Couriers,
    pub all: &'a [Container],
    pub own: &'a Containers,
    pub volumes: Vec<Volume>,
}

/// Whether a choice has the form `SERVICE:PATH=VOLUME`.
pub(crate) fn names_a_slot(project: &Project, choice: &DataChoice) -> bool {
    let service = choice.directory.to_str().and_then(|text| text.split_once(":/"));
    service.is_some_and(|(service, _)| project.services.contains_key(service))
}

fn option(slot: &Slot, volume: &str) -> String {
    let value = format!("{}={volume}", slot.name());
    let is_plain = value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/:=._-".contains(&byte));
    format!("--data-from {}", shlex::try_quote(&value).ok().filter(|_| !is_plain).unwrap_or(value.as_str().into()))
}

/// Whether a container has mounted what the files declare, or a part of it. Docker Desktop puts a prefix before paths.
fn is_same(declared: &Place, mounted: &Place) -> bool {
    match (declared, mounted) {
        (Place::Directory(declared), Place::Directory(mounted)) => {
            let relative = declared.strip_prefix("/").unwrap_or(declared);
            real(mounted).starts_with(real(declared)) || mounted.ancestors().any(|above| above.ends_with(relative))
        }
        _ => declared == mounted,
    }
}

impl Search<'_> {
    fn has_volume(&self, name: &str) -> bool {
        self.volumes.iter().any(|volume| volume.name == name)
    }

    /// Fails if the project has named volumes, and Docker knows nothing by its name.
    fn check_name(&self, slots: &[Slot]) -> anyhow::Result<()> {
        let named = Vec::from_iter(slots.iter().filter_map(|slot| match &slot.declared {
            Some(Place::Volume(name)) => Some(name),
            Some(Place::Directory(_)) | None => None,
        }));
        let others = self.volumes.iter().filter_map(|volume| volume.labels.get(PROJECT_LABEL).map(String::as_str));
        let others = Vec::from_iter(BTreeSet::from_iter(others.chain(self.all.iter().filter_map(Container::project))));
        ensure!(
            !self.own.is_empty() || named.is_empty() || named.iter().any(|name| self.has_volume(name)),
            "Docker has neither containers nor volumes of `{}`. Its projects (--project-name): {}",
            self.project.name,
            if others.is_empty() { "none".into() } else { others.join(", ") }
        );
        Ok(())
    }

    pub(crate) fn sources(&self, slots: &[Slot], choices: &[DataChoice]) -> anyhow::Result<Sources> {
        let (mut placed, mut unknown) = (Vec::new(), Vec::new());
        let mut chosen = self.chosen(slots, choices)?;
        if chosen.is_empty() {
            self.check_name(slots)?;
        }
        for slot in slots {
            let (service, target) = (&slot.service, slot.target.display());
            match (chosen.remove(&slot.name()), &slot.declared, slot.mounted(self.own)) {
                (Some(place), ..) => placed.extend(place.map(|place| (slot, place))),
                (None, Some(declared), Some(mounted)) if !is_same(declared, &mounted) => bail!(
                    "the files give `{service}` {declared} at {target}, but its container has {mounted}. Make them agree \
                     first: {} up -d",
                    docker_compose()
                ),
                (None, Some(Place::Volume(name)), _) if !self.has_volume(name) => {
                    note!("Docker has no volume `{name}`, so nothing moves to {target} of `{service}`");
                }
                (None, Some(declared), _) => placed.push((slot, declared.clone())),
                (None, None, Some(mounted)) if slot.home.is_none() && self.is_empty(&mounted)? => {}
                (None, None, Some(mounted)) => placed.push((slot, mounted)),
                (None, None, None) if self.own.contains_key(service) => {}
                (None, None, None) => unknown.push(slot),
            }
        }
        self.ask_about(&unknown, &placed)?;
        let layouts = layouts(self.project, placed)?;
        self.warn_of_others(&layouts.values().flat_map(Layout::parts).collect());
        let mut sources = Sources::new();
        for (volume, layout) in layouts {
            let usage =
                if self.is_missing(&layout) { None } else { Some(self.couriers.measure(Task::Measure, &layout)?) };
            // Docker would fill it from the image, and so does lockstep with a new one.
            let is_unused = matches!(layout.root, Place::Volume(_)) && !self.is_mounted(&layout.root);
            if !is_unused || usage.as_ref().is_some_and(|usage| usage.files > 0) {
                sources.insert(volume, Source { layout, usage });
            }
        }
        Ok(sources)
    }

    /// The places that the user has given to slots, by their names.
    fn chosen(&self, slots: &[Slot], choices: &[DataChoice]) -> anyhow::Result<BTreeMap<String, Option<Place>>> {
        let mut chosen = BTreeMap::new();
        for DataChoice { directory, volume } in choices {
            let is_meant =
                |it: &&Slot| Path::new(&it.name()) == directory && !matches!(it.declared, Some(Place::Directory(_)));
            let Some(slot) = slots.iter().find(is_meant) else {
                bail!("--data-from: there is no volume at {}", directory.display())
            };
            let place = match volume.as_deref().unwrap_or("host") {
                EMPTY => None,
                name if self.has_volume(name) => Some(Place::Volume(name.into())),
                name => bail!("--data-from: Docker has no volume `{name}`"),
            };
            let is_taken = place.is_some() && chosen.values().any(|other| *other == place);
            ensure!(!is_taken, "--data-from names `{}` twice", volume.as_deref().unwrap_or_default());
            ensure!(chosen.insert(slot.name(), place).is_none(), "--data-from names {} twice", slot.name());
        }
        Ok(chosen)
    }

    fn is_empty(&self, place: &Place) -> anyhow::Result<bool> {
        Ok(self.couriers.measure(Task::Measure, &Layout::whole(place.clone()))?.files == 0)
    }

    fn is_mounted(&self, place: &Place) -> bool {
        self.all.iter().flat_map(|it| &it.mounts).any(|mount| place_of(mount).as_ref() == Some(place))
    }

    fn is_missing(&self, layout: &Layout<Place>) -> bool {
        let is_missing = |path: &Path| path.metadata().is_err_and(|error| error.kind() == ErrorKind::NotFound);
        matches!(&layout.root, Place::Directory(path) if is_missing(path))
            && layout.grafts.is_empty()
            && self.engine.socket().is_some()
    }

    /// Fails if an anonymous volume that has lost its container may have the data of these slots.
    fn ask_about(&self, unknown: &[&Slot], placed: &[(&Slot, Place)]) -> anyhow::Result<()> {
        let Some(first) = unknown.first() else { return Ok(()) };
        let is_free = |volume: &&Volume| {
            let place = Place::Volume(volume.name.clone());
            volume.is_anonymous() && !self.is_mounted(&place) && placed.iter().all(|it| it.1 != place)
        };
        let (mut free, mut lines) = (Vec::from_iter(self.volumes.iter().filter(is_free)), Vec::new());
        free.sort_by(|one, other| other.created_at.cmp(&one.created_at));
        for Volume { name, created_at, .. } in free {
            if lines.len() == MAX_CANDIDATES {
                lines.push("  and older ones: docker volume ls --filter dangling=true\n".into());
                break;
            }
            let usage = self.couriers.measure(Task::Measure, &Layout::whole(Place::Volume(name.clone())))?;
            let (size, names) = (HumanBytes(usage.stored_bytes), usage.names.join(", "));
            lines.extend((usage.files > 0).then(|| format!("  {name}  {created_at}  {size}  {names}\n")));
        }
        let names = Vec::from_iter(unknown.iter().map(|slot| slot.name())).join(", ");
        ensure!(
            lines.is_empty(),
            "no container tells which anonymous volume belongs at {names}. These have data and no container:\n{}Choose \
             with {}, or start without data: {}",
            lines.concat(),
            option(first, "VOLUME"),
            option(first, EMPTY)
        );
        note!("Docker has no anonymous volume with data for {names}");
        Ok(())
    }

    /// Warns of the containers' volumes that the files do not have any more.
    fn warn_of_others(&self, moving: &BTreeSet<&Place>) {
        for Container { name, mounts, .. } in self.own.values() {
            for mount in mounts.iter().filter(|mount| mount.kind == MountKind::Volume) {
                if let Some(place) = place_of(mount).filter(|place| !moving.contains(place)) {
                    note!("warning: {place} does not move, although `{name}` has it at {}", mount.destination);
                }
            }
        }
    }
}
