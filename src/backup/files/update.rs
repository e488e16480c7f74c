//! Replaces the cluster's files of a project. All that reads or refuses comes before the one write.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use chrono::{DateTime, Local};
use lockstep_cluster::local_system::invocation::COMPOSE;
use lockstep_compose::{FileMount, FileSource, Project, Source};
use lockstep_image::roots::RootId;
use lockstep_image::tree::{NodeId, Tree};
use lockstep_operations::orders::Managed;

use super::bundle::are_same;
use super::difference::{self, Change, Lines};
use super::folder::{Folder, Role, names_of};
use super::images::{Pins, ServiceImage};
use super::stored::StoredFiles;
use crate::projects::{Pending, Row, Version, table};

/// So many differences are shown.
const MAX_SHOWN: usize = 20;

/// What a command would store. Nothing has changed yet.
pub struct Update {
    project: String,
    /// The row that it replaces.
    row: Option<Row>,
    /// `None`: the cluster's stay.
    folder: Option<Folder>,
    /// `None`: the cluster's stay.
    pins: Option<Pins>,
    changes: Vec<Change>,
    /// The names of the project's folder, if it has one here.
    names: Vec<String>,
}

fn list(lines: impl IntoIterator<Item = String>) -> String {
    let mut lines = lines.into_iter();
    let shown = String::from_iter(lines.by_ref().take(MAX_SHOWN).map(|line| format!("\n  {line}")));
    match lines.count() {
        0 => shown,
        more => format!("{shown}\n  and {more} more"),
    }
}

/// The files in which a folder would undo the changes of others, each with who has made the last of those, and when.
async fn undone(
    managed: &Managed,
    row: &Row,
    [current, folder]: [&Folder; 2],
    names: &[String],
) -> anyhow::Result<BTreeMap<String, String>> {
    let (seen, view, mut undone) = (row.seen_by(names), managed.view()?, BTreeMap::new());
    if seen == Some(row.current.number) {
        return Ok(undone);
    }
    let (own, now, mut old) = (Lines::of(folder)?, Lines::of(current)?, None);
    for revision in row.earlier.iter().chain([&row.current]).filter(|it| Some(it.number) >= seen) {
        // Agents of release 0.8 do not keep them. The next revision is then compared with an earlier one.
        let Ok(files) = Folder::fetch(&view, revision.files).await else { continue };
        let new = Lines::of(&files)?;
        let time = DateTime::<Local>::from(UNIX_EPOCH + Duration::from_millis(revision.time_ms));
        let author = format!("{} on {}", revision.author.escape_debug(), time.format("%Y-%m-%d %H:%M %:z"));
        let files = old.iter().flat_map(|old| own.undo([old, &new, &now], seen.is_some()));
        undone.extend(files.map(|name| (name, author.clone())));
        old = Some(new);
    }
    // The folder's revision is no longer kept, so any difference may be one that it has missed.
    if seen.is_some_and(|seen| row.earlier.first().is_none_or(|oldest| seen < oldest.number)) {
        for Change { name, .. } in difference::changes(current, folder)? {
            undone.entry(name).or_insert_with(|| "an earlier `up`".into());
        }
    }
    Ok(undone)
}

/// Fails if the folder of a project is behind the cluster's files.
async fn check_current(
    managed: &Managed,
    project: &Project,
    row: &Row,
    stored: &StoredFiles,
    folder: &Folder,
) -> anyhow::Result<()> {
    let undone = undone(managed, row, [&stored.folder, folder], &names_of(&project.directory)).await?;
    if undone.is_empty() {
        return Ok(());
    }
    let asked = Source { tolerates_absence: true, ..project.inputs.source.clone() };
    let theirs = stored.source(&asked).ok().and_then(|source| lockstep_compose::load(&source).ok());
    let settings = list(theirs.iter().flat_map(|theirs| difference::settings(theirs, project)));
    bail!(
        "this folder is behind the files that the cluster has of `{name}`. It would undo changes to:{}{}{settings}\n\
         Nothing was changed. To get the cluster's files: lockstep compose -p {name} checkout NEW-FOLDER\n\
         To apply this folder all the same: {COMPOSE} up -d --replace-files",
        list(undone.iter().map(|(name, author)| format!("{}, by {author}", name.escape_debug()))),
        if settings.is_empty() { "" } else { "\nThese settings differ:" },
        name = project.name,
    )
}

impl Update {
    /// Reads the project's files and the cluster's. Fails if the folder is behind those, unless it `replaces` them.
    /// `images`: those of the services that the command creates or changes.
    pub async fn prepare(
        managed: &Managed,
        project: &Project,
        images: &[ServiceImage<'_>],
        replaces: bool,
    ) -> anyhow::Result<Self> {
        let name = &project.name;
        let row = table(&managed.writer.sessions).read().await?.remove(name);
        let old_pins = match &row {
            // Each `up` pins its images anew.
            Some(row) => Pins::fetch(&*managed.view()?, row.images).await.ok(),
            None => None,
        };
        let pins = old_pins.clone().unwrap_or_default().updated(project, images)?;
        let is_pinned = old_pins.map_or(Ok(false), |old| old.is_same(&pins))?;
        let (folder, changes, names) = Default::default();
        let mut update =
            Update { project: name.clone(), row, folder, pins: (!is_pinned).then_some(pins), changes, names };
        match &project.inputs.source.stored {
            Some(stored) => {
                let is_current = update.row.as_ref().is_some_and(|row| row.current.number == stored.revision);
                ensure!(is_current, "another command has changed the files of `{name}`: repeat this one");
            }
            None => update.compare(managed, project, replaces).await?,
        }
        Ok(update)
    }

    async fn compare(&mut self, managed: &Managed, project: &Project, replaces: bool) -> anyhow::Result<()> {
        let folder = Folder::collect(project).context("cannot read the project's files")?;
        self.names = names_of(&project.directory);
        let mut old = None;
        if let Some(row) = &self.row {
            let may_replace = replaces || row.seen_by(&self.names) == Some(row.current.number);
            match StoredFiles::fetch(managed, &project.name, row.current.number, row.current.files).await {
                Ok(stored) if may_replace => old = Some(stored.folder),
                Ok(stored) => {
                    check_current(managed, project, row, &stored, &folder).await?;
                    old = Some(stored.folder);
                }
                Err(_) if may_replace => {}
                Err(error) => bail!("{error:#}. To store this folder in their place: {COMPOSE} up -d --replace-files"),
            }
        }
        self.changes = difference::changes(old.as_ref().unwrap_or(&Folder::default()), &folder)?;
        self.folder = (!old.map_or(Ok(false), |old| old.is_same(&folder))?).then_some(folder);
        Ok(())
    }

    /// What differs from the cluster's files. Empty: they are unchanged.
    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Whether the cluster has no files of the project so far.
    pub fn is_first(&self) -> bool {
        self.row.is_none()
    }

    /// Stores the files. Call it also without [changes](Self::changes), since the images or the folder's place may have
    /// changed, and before the command's [safeguard](crate::safeguard::Safeguard) begins, which then tells a change of
    /// settings. Until that succeeds, a snapshot before the update gets the replaced files.
    pub async fn store(&self, managed: &Managed) -> anyhow::Result<()> {
        self.write(managed).await.with_context(|| format!("cannot store the files of `{}`", self.project))
    }

    async fn write(&self, managed: &Managed) -> anyhow::Result<()> {
        let (view, old) = (managed.view()?, self.row.as_ref().map(Row::version));
        let kept = |id: Option<RootId>| id.context("the cluster has no earlier version");
        let files = match &self.folder {
            Some(folder) => folder.send(&view).await?,
            None => kept(old.map(|old| old.files))?,
        };
        let images = match &self.pins {
            Some(pins) => pins.send(&view).await?,
            None => kept(old.map(|old| old.images))?,
        };
        let (new, is_overtaken) = (Version { files, images }, Cell::new(false));
        let change = |all: &mut BTreeMap<String, Row>| {
            let found = all.get(&self.project).map(Row::version);
            is_overtaken.set(found != old && found != Some(new));
            if is_overtaken.get() {
                return;
            }
            let row = all.entry(self.project.clone()).or_insert_with(|| Row::new(new));
            if found != Some(new) {
                row.pending.get_or_insert(Pending { replaced: old });
            }
            if row.current.files != files && !self.changes.is_empty() {
                row.advance(files);
            }
            (row.current.files, row.images) = (files, images);
            row.show_to(&self.names);
        };
        table(&managed.writer.sessions).change(change).await?;
        ensure!(!is_overtaken.get(), "another command has just changed them");
        Ok(())
    }

    /// For a restart, which gives services new copies of these `mounts`, and applies no other edit. Fails if
    /// those are behind the cluster's. `None`: the cluster's files need no change.
    pub async fn of_mounts(
        managed: &Managed,
        project: &Project,
        mounts: &[&FileMount],
    ) -> anyhow::Result<Option<Self>> {
        let is_renewed = |path: &PathBuf| mounts.iter().any(|mount| mount.source == FileSource::Path(path.clone()));
        let Some(row) = table(&managed.writer.sessions).read().await?.remove(&project.name) else { return Ok(None) };
        let old = Folder::fetch(&*managed.view()?, row.current.files).await?;
        let (here, mut new, names) = (Folder::collect(project)?, old.clone(), names_of(&project.directory));
        for (own, id) in here.items().filter(|(item, _)| item.role == Role::Mount && is_renewed(&item.path)) {
            let index = old.manifest.items.iter().position(|item| item.name == own.name && item.role == Role::Mount);
            if let Some(place) = index.map(|index| PathBuf::from(index.to_string())) {
                replace(&mut new.tree, &place, (&here.tree, id))?;
            }
        }
        let changes = difference::changes(&old, &new)?;
        let behind = BTreeSet::from_iter(undone(managed, &row, [&old, &new], &names).await?.into_keys());
        ensure!(behind.is_empty(), "this folder is behind the cluster's {}", Vec::from_iter(behind).join(", "));
        // Its other files may be behind.
        let names = if row.seen_by(&names) == Some(row.current.number) { names } else { Vec::new() };
        let (project, has_changes) = (project.name.clone(), !changes.is_empty());
        Ok(has_changes.then_some(Update { project, row: Some(row), folder: Some(new), pins: None, changes, names }))
    }
}

fn replace(tree: &mut Tree, place: &Path, (from, id): (&Tree, NodeId)) -> anyhow::Result<()> {
    if !tree.find(place).map_or(Ok(false), |old| are_same((tree, old), (from, id)))? {
        tree.remove(place);
        tree.graft(place, from, id);
    }
    Ok(())
}

/// Whether the project has a folder here, and that has had the cluster's current files.
pub async fn is_current(managed: &Managed, project: &Project) -> anyhow::Result<bool> {
    let row = table(&managed.writer.sessions).read().await?.remove(&project.name).filter(|_| !project.is_stored());
    Ok(row.is_some_and(|row| row.seen_by(&names_of(&project.directory)) == Some(row.current.number)))
}

/// Lets a folder replace the files that a command in it has brought back, because its user knows of them.
pub async fn keep_current(managed: &Managed, project: &Project) -> anyhow::Result<()> {
    let names = names_of(&project.directory);
    let change =
        |all: &mut BTreeMap<String, Row>| all.get_mut(&project.name).into_iter().for_each(|it| it.show_to(&names));
    table(&managed.writer.sessions).change(change).await
}
