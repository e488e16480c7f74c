//! Copies volumes into Docker's volumes and directories, after copying what those had aside.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use indicatif::HumanBytes;
use lockstep_backup::snapshots::{Kind, Settings, Snapshots};
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::local_system::invocation::project_options;
use lockstep_compose::Project;
use lockstep_docker::client::{Engine, PROJECT_LABEL};
use lockstep_ext4::FileSystem;
use lockstep_hypervisor::output::{print, progress_bar};
use lockstep_tree::attributes::Provenance;
use lockstep_tree::drain::drain;
use lockstep_tree::read_only::Device;
use lockstep_tree::walk::{Layout, Usage};

use super::containers::{self, Containers};
use super::courier::{Couriers, Place, Task};
use super::places::{Layouts, Slot, layouts};
use super::session::Session;
use crate::Stack;

pub struct Outflow {
    layouts: Layouts,
    /// What Docker has now, in each place that is inside no other.
    older: BTreeMap<Place, Usage>,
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
fn provide_containers(engine: &Engine, project: &Project, slots: &[&Slot]) -> anyhow::Result<Containers> {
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

impl Outflow {
    /// Finds or makes a place for each of the `written` volumes. It blocks.
    pub fn prepare(
        engine: &Engine,
        couriers: &Couriers,
        project: &Project,
        slots: &[Slot],
        written: &BTreeSet<String>,
    ) -> anyhow::Result<Self> {
        let slots =
            Vec::from_iter(slots.iter().filter(|it| it.home.as_ref().is_some_and(|it| written.contains(&it.0))));
        provide_volumes(engine, project, written)?;
        let own = provide_containers(engine, project, &slots)?;
        let placed = slots.into_iter().map(|slot| {
            let place = slot.declared.clone().or_else(|| slot.mounted(&own));
            Ok((slot, place.with_context(|| format!("Docker's container has no volume at {}", slot.name()))?))
        });
        let mut layouts = layouts(project, placed.collect::<anyhow::Result<_>>()?)?;
        for layout in layouts.values_mut() {
            if let Place::Directory(path) = &layout.root {
                layout.left_out.extend(compose_files(project, path));
            }
        }
        for volume in written.iter().filter(|volume| !layouts.contains_key(*volume)) {
            note!("warning: the volume `{volume}` stays in lockstep, because no enabled service has it (--profile)");
        }
        let places = BTreeSet::from_iter(layouts.values().flat_map(Layout::parts));
        containers::check_other_users(&engine.containers()?, &own, &places)?;
        let outermost =
            places.iter().filter(|place| places.iter().filter(|outer| is_inside(place, outer)).count() == 1);
        let measured =
            |&place: &&Place| Ok((place.clone(), couriers.measure(Task::Prepare, &Layout::whole(place.clone()))?));
        let older = outermost.map(measured).collect::<anyhow::Result<_>>()?;
        Ok(Outflow { older, layouts, provenance: couriers.provenance_of_volumes()? })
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

    pub fn volumes(&self) -> impl Iterator<Item = &String> {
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

    /// The older data move aside, so each of Docker's file systems needs room for the current ones.
    pub async fn check_room(&self, stack: &Stack<'_>) -> anyhow::Result<()> {
        let mut current = BTreeMap::new();
        self.for_each_volume(stack, async |volume, _, bytes| {
            current.insert(volume.clone(), bytes);
            Ok(())
        })
        .await?;
        let mut needed = BTreeMap::<u64, u64>::new();
        for (place, older) in &self.older {
            let inside = self.layouts.iter().filter(|(_, layout)| is_inside(&layout.root, place));
            let sum = needed.entry(older.device).or_default();
            *sum += older.stored_bytes.max(inside.map(|(volume, _)| current[volume]).sum());
            let (bytes, free) = (HumanBytes(*sum), HumanBytes(older.free_bytes));
            ensure!(*sum <= older.free_bytes, "the file system of {place} needs {bytes}, and has {free}");
        }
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
