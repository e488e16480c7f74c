//! Gives Docker the images, and copies volumes into its volumes and directories, after copying what those had aside.
//!
//! [`Outflow::survey`] and [`Outflow::check`] change nothing in Docker. All that can be refused is refused there.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};
use lockstep_backup::snapshots::{Kind, Settings, Snapshots};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::project_options;
use lockstep_cluster::records::host_names;
use lockstep_compose::Project;
use lockstep_docker::client::{Engine, PROJECT_LABEL};
use lockstep_ext4::FileSystem;
use lockstep_hypervisor::output::{print, progress_bar};
use lockstep_service::images::handover::Handover;
use lockstep_service::settings::host_names::implied;
use lockstep_tree::attributes::Provenance;
use lockstep_tree::drain::drain;
use lockstep_tree::read_only::Device;
use lockstep_tree::search;
use lockstep_tree::walk::{Disk, Layout, Usage};

use super::containers::{self, Containers};
use super::courier::{Couriers, Place, Task};
use super::places::{Layouts, Slot, layouts};
use super::room::Room;
use super::session::Session;
use crate::Stack;

pub struct Outflow {
    pub images: Handover,
    /// The slots of the volumes that move.
    slots: Vec<Slot>,
    layouts: Layouts,
    containers: Containers,
    /// The names of the volumes that Docker had before the move.
    known: BTreeSet<String>,
    /// What Docker has now, in each place that is inside no other.
    older: BTreeMap<Place, Usage>,
    /// The file systems to which each volume is written.
    disks: BTreeMap<String, Vec<Disk>>,
    /// The room for the images, and for the copies of the older data.
    room: Room,
    provenance: Provenance,
}

fn is_inside(place: &Place, outer: &Place) -> bool {
    place == outer || matches!((place, outer), (Place::Directory(it), Place::Directory(outer)) if it.starts_with(outer))
}

/// The project's own files, relative to a directory that has them. The volume's copies of those may be older.
fn compose_files(project: &Project, directory: &Path) -> Vec<PathBuf> {
    let is_one =
        |name: &str| name == ".env" || name.contains("compose") && (name.ends_with(".yaml") || name.ends_with(".yml"));
    let entries = project.directory.read_dir().into_iter().flatten().flatten();
    let files = entries.filter(|entry| entry.file_name().to_str().is_some_and(is_one));
    files.filter_map(|entry| Some(entry.path().strip_prefix(directory).ok()?.into())).collect()
}

/// The project's containers. Those that are needed for anonymous volumes are created first.
fn provide_containers(engine: &Engine, project: &Project, slots: &[Slot]) -> anyhow::Result<Containers> {
    let own = containers::of_services(project, &engine.containers()?)?;
    let lacking = slots.iter().filter(|slot| slot.declared.is_none() && slot.mounted(&own).is_none());
    let services = BTreeSet::from_iter(lacking.map(|slot| slot.service.as_str()));
    if services.is_empty() {
        return Ok(own);
    }
    containers::release_names(engine, &project.name, &services.iter().map(|it| (*it).into()).collect())?;
    let options = ["compose"].into_iter().chain(project_options().iter().map(String::as_str));
    let created = engine.order(&Vec::from_iter(
        options.chain(["up", "--no-start", "--no-deps", "--no-build", "--pull=missing"]).chain(services),
    ));
    created.context("only a container can keep an anonymous volume")?;
    containers::of_services(project, &engine.containers()?)
}

/// Creates the named volumes that Docker lacks, as Docker Compose would.
fn provide_volumes(engine: &Engine, project: &Project, written: &BTreeSet<String>) -> anyhow::Result<()> {
    let known = engine.volumes()?;
    for (key, volume) in project.volumes.iter().filter(|(_, it)| !it.is_anonymous && it.host_directory.is_none()) {
        if written.contains(&volume.name) && known.iter().all(|it| it.name != volume.name) {
            let labels = [
                format!("--label={PROJECT_LABEL}={}", project.name),
                format!("--label=com.docker.compose.volume={key}"),
            ];
            let labels = labels.iter().map(String::as_str).filter(|_| !volume.is_external);
            engine
                .order(&Vec::from_iter(["volume", "create"].into_iter().chain(labels).chain(["--", &volume.name])))?;
        }
    }
    Ok(())
}

/// Where the slots' volumes go. An anonymous volume that Docker has yet to make gets a name that none can have.
fn layouts_of(project: &Project, slots: &[Slot], own: &Containers) -> anyhow::Result<Layouts> {
    let place = |slot: &Slot| slot.declared.clone().or_else(|| slot.mounted(own));
    let mut placed = Vec::from_iter(slots.iter().filter_map(|slot| Some((slot, place(slot)?))));
    for slot in slots {
        if placed.iter().all(|(other, _)| other.home != slot.home) {
            placed.push((slot, Place::Volume(slot.name())));
        }
    }
    let mut layouts = layouts(project, placed)?;
    for layout in layouts.values_mut() {
        if let Place::Directory(path) = &layout.root {
            layout.left_out.extend(compose_files(project, path));
        }
    }
    Ok(layouts)
}

/// The places that are inside no other.
fn outermost(layouts: &Layouts) -> Vec<Place> {
    let places = BTreeSet::from_iter(layouts.values().flat_map(Layout::parts));
    let is_outermost = |place: &&&Place| places.iter().filter(|outer| is_inside(place, outer)).count() == 1;
    places.iter().filter(is_outermost).map(|&place| place.clone()).collect()
}

/// The bytes of a volume that go to each of these disks. `total`: those of all.
fn bytes_on(system: &mut FileSystem<Device>, disks: &[Disk], total: u64) -> anyhow::Result<Vec<u64>> {
    let mut bytes = vec![0; disks.len()];
    for (index, Disk { inner, .. }) in disks.iter().enumerate().rev() {
        let whole = if index == 0 { total } else { search::stored_bytes(system, inner)? };
        let below = disks.iter().zip(&bytes).filter(|(other, _)| other.inner.starts_with(inner));
        bytes[index] = whole.saturating_sub(below.map(|(_, bytes)| bytes).sum());
    }
    Ok(bytes)
}

impl Outflow {
    /// Finds and measures a place for each of the `written` volumes. It blocks.
    pub fn survey(
        engine: &Engine,
        couriers: &Couriers,
        project: &Project,
        images: Handover,
        written: &BTreeSet<String>,
    ) -> anyhow::Result<Self> {
        let mut slots = Vec::new();
        for service in project.start_order(&[], true)? {
            let files = images.files_of(&service.name).context("a service has no image")?;
            slots.extend(Slot::of_service(project, service, files)?);
        }
        slots.retain(|slot| slot.home.as_ref().is_some_and(|(volume, _)| written.contains(volume)));
        let all = engine.containers()?;
        let containers = containers::of_services(project, &all)?;
        let layouts = layouts_of(project, &slots, &containers)?;
        for volume in written.iter().filter(|volume| !layouts.contains_key(*volume)) {
            note!("warning: the volume `{volume}` stays in lockstep, because no enabled service has it (--profile)");
        }
        containers::check_other_users(&all, &containers, &layouts.values().flat_map(Layout::parts).collect())?;

        let known = BTreeSet::from_iter(engine.volumes()?.into_iter().map(|volume| volume.name));
        // A remote engine does not tell a directory that is missing from one that cannot be read. `prepare` will.
        let measure = |layout: &Layout<Place>| match &layout.root {
            _ if layout.parts().any(|it| matches!(it, Place::Volume(name) if !known.contains(name))) => Ok(None),
            Place::Volume(_) if layout.grafts.is_empty() => couriers.measure(Task::Survey, layout).map(Some),
            Place::Volume(_) | Place::Directory(_) => Ok(couriers.measure(Task::Survey, layout).ok()),
        };
        let (mut older, mut disks, mut room) = (BTreeMap::new(), BTreeMap::new(), Room::default());
        let of_volumes = couriers.disk_of_volumes()?;
        room.add(&of_volumes, images.bytes()?, "the images".into());
        for place in outermost(&layouts) {
            let Some(usage) = measure(&Layout::whole(place.clone()))? else { continue };
            // A directory may be a mount point, and its copy is beside it.
            let beside = match &place {
                Place::Volume(_) => of_volumes.clone(),
                Place::Directory(path) => couriers.disk_at(path.parent().unwrap_or(path))?,
            };
            room.add(&beside, usage.stored_bytes, format!("a copy of the older data of {place}"));
            older.insert(place, usage);
        }
        for (volume, layout) in &layouts {
            let usage = match older.get(&layout.root) {
                Some(usage) if layout.grafts.is_empty() && layout.left_out.is_empty() => Some(usage.clone()),
                whole => measure(layout)?.or(whole.cloned()),
            };
            let own = match (usage, &layout.root) {
                (Some(usage), _) => usage.disks,
                (None, Place::Volume(_)) => vec![of_volumes.clone()],
                (None, Place::Directory(path)) => vec![couriers.disk_at(path)?],
            };
            disks.insert(volume.clone(), own);
        }
        let provenance = couriers.provenance_of_volumes()?;
        Ok(Outflow { images, slots, layouts, containers, known, older, disks, room, provenance })
    }

    /// Gives Docker the images, and makes the places that it lacks. It blocks.
    pub fn prepare(mut self, engine: &Engine, couriers: &Couriers, project: &Project) -> anyhow::Result<Self> {
        self.images.give(engine)?;
        provide_volumes(engine, project, &self.layouts.keys().cloned().collect())?;
        self.containers = provide_containers(engine, project, &self.slots)?;
        if let Some(slot) = self.slots.iter().find(|it| it.declared.is_none() && it.mounted(&self.containers).is_none())
        {
            bail!("Docker's container has no volume at {}", slot.name());
        }
        self.layouts = layouts_of(project, &self.slots, &self.containers)?;
        for place in outermost(&self.layouts) {
            // A new volume has at most the files of its image.
            let is_new = matches!(&place, Place::Volume(name) if !self.known.contains(name));
            if !is_new && !self.older.contains_key(&place) {
                self.older.insert(place.clone(), couriers.measure(Task::Prepare, &Layout::whole(place))?);
            }
        }
        Ok(self)
    }

    /// No process of a rootless engine can give a file to another user of the host, or even tell which that is.
    pub fn warn_of_unmapped_owners(&self) {
        for (place, path) in self.older.iter().filter_map(|(place, usage)| Some((place, usage.of_nobody.as_ref()?))) {
            note!(
                "warning: files of {place} that the rootless engine sees as `nobody`'s, such as ./{path}, will belong \
                 to its `nobody`, also in the older copy"
            );
        }
    }

    /// Each volume, with its place in Docker.
    pub fn places(&self) -> BTreeMap<String, String> {
        self.layouts.iter().map(|(volume, layout)| (volume.clone(), layout.root.to_string())).collect()
    }

    fn volumes(&self) -> impl Iterator<Item = &String> {
        self.layouts.keys()
    }

    /// Calls `read` with each volume as of one moment, and with the bytes that it uses.
    async fn for_each_volume(
        &self,
        stack: &Stack<'_>,
        mut read: impl AsyncFnMut(&String, FileSystem<Device>, u64) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if self.layouts.is_empty() {
            return Ok(());
        }
        let (snapshots, volumes) =
            (Snapshots::open(&stack.managed.writer.sessions).await?, self.volumes().cloned().collect());
        let snapshot = snapshots.take_with(&stack.owner(), Kind::Backup, &Settings::default(), &volumes).await?;
        let read_all = async {
            for volume in &volumes {
                let device = snapshots.open_volume(&snapshot, volume).await?.into_device();
                let own = device.clone();
                let mounted = on_a_thread(move || {
                    let mut system = FileSystem::mount(own, true)?;
                    let found = system.statistics()?;
                    Ok((system, found.blocks.saturating_sub(found.free_blocks) * u64::from(found.block_bytes)))
                });
                let result = match mounted.await {
                    Ok((system, bytes)) => read(volume, system, bytes).await,
                    Err(error) => Err(error),
                };
                device.check().and(result).with_context(|| format!("volume `{volume}`"))?;
            }
            Ok(())
        };
        let result = read_all.await;
        snapshots.delete(&snapshot).await.unwrap_or_else(|left| note!("warning: {left:#}"));
        result
    }

    /// Fails if the data do not fit, or if a service would not find them in Docker. Warns of what will differ there.
    pub async fn check(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let (project, mut room) = (stack.project, self.room.clone());
        let kept = host_names::read(&stack.managed.writer.sessions, &project.name).await?;
        let mut named_after_hosts = BTreeMap::new();
        self.for_each_volume(stack, async |volume, mut system, total| {
            let users = self.slots.iter().filter(|slot| slot.home.as_ref().is_some_and(|it| it.0 == *volume));
            let names = users.flat_map(|Slot { service, .. }| {
                implied(project, &project.services[service], &kept).into_iter().map(|name| (name, service.clone()))
            });
            let (names, disks) = (BTreeMap::from_iter(names), self.disks[volume].clone());
            let (bytes, found) = on_a_thread(move || {
                // Erlang's servers, such as RabbitMQ, keep their data in a directory `NODE@HOST`.
                let user = |entry: &[u8]| names.get_key_value(str::from_utf8(entry).ok()?.rsplit_once('@')?.1);
                let paths =
                    if names.is_empty() { Vec::new() } else { search::find(&mut system, |it| user(it).is_some())? };
                let found = paths.into_iter().filter_map(|path| {
                    let (name, service) = user(path.file_name()?.as_encoded_bytes())?;
                    Some((service.clone(), (name.clone(), path)))
                });
                let found = Vec::from_iter(found);
                Ok((bytes_on(&mut system, &disks, total)?, found))
            })
            .await?;
            named_after_hosts.extend(found);
            for (disk, bytes) in self.disks[volume].iter().zip(bytes) {
                room.replace(disk, bytes, format!("the current data of {}", self.layouts[volume].root));
            }
            Ok(())
        })
        .await?;
        room.check()?;
        for (service, (name, path)) in &named_after_hosts {
            let fact = format!("`{service}` keeps data under its host name, in {:?}", path.display().to_string());
            let own = self.containers.get(service).filter(|it| it.config.hostname == *name);
            match own.is_some_and(|container| self.images.is_image_of(service, container)) {
                true => note!("warning: {fact}. Before Docker replaces its container, give it `hostname: \"{name}\"`"),
                false => {
                    bail!("{fact}, and a new container would start without them. First give it `hostname: \"{name}\"`")
                }
            }
        }
        self.images.warnings.iter().for_each(|warning| note!("warning: {warning}"));
        Ok(())
    }

    /// Copies what Docker has to places whose names end with this `suffix`.
    pub async fn copy_aside(&self, session: &Session, suffix: String) -> anyhow::Result<()> {
        for place in self.older.iter().filter(|(_, usage)| usage.files > 0).map(|(place, _)| place.clone()) {
            let aside = match &place {
                Place::Volume(name) => Place::Volume(format!("{name}{suffix}")),
                Place::Directory(path) => Place::Directory(format!("{}{suffix}", path.display()).into()),
            };
            note!("copying the older data of {place} to {aside}");
            let copied = session.ask(move |engine, couriers| {
                if let Place::Volume(name) = &aside {
                    engine.order(&["volume", "create", "--", name])?;
                }
                couriers.copy(&place, &aside)
            });
            copied.await?;
        }
        Ok(())
    }

    pub async fn copy(&self, stack: &Stack<'_>, session: &Session) -> anyhow::Result<()> {
        self.for_each_volume(stack, async |volume, mut system, bytes| {
            let (layout, bar) = (self.layouts[volume].clone(), progress_bar(bytes));
            let provenance = self.provenance.clone();
            let copied = session.ask(move |_, couriers| {
                let written =
                    couriers.write(&layout, provenance, |input| drain(&mut system, input, &|bytes| bar.inc(bytes)));
                bar.finish_and_clear();
                written
            });
            copied.await?;
            Ok(print(&format!("volume {volume}: copied to {}\n", self.layouts[volume].root))?)
        })
        .await
    }
}
