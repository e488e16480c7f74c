//! The cluster's files of a project, on a computer that lacks its folder.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::files::images;
use lockstep_compose::{FileSource, Inputs, Project, Source, Stored};
use lockstep_hypervisor::files::create_private_directory;
use lockstep_image::delta::DeltaFile;
use lockstep_image::file::Part;
use lockstep_image::roots::RootId;
use lockstep_image::tree::{Node, NodeId, ROOT, Tree};
use lockstep_image::unpack::unpack;
use lockstep_operations::orders::Managed;
use lockstep_operations::roots::fetch;
use lockstep_operations::volumes::data_directory;
use lockstep_spec::root_files::ProgramRoot;
use lockstep_store::catalogue::Known;

use super::bundle::are_same;
use super::folder::{Folder, Item, Options, Role, is_of_session, names_of, way};
use super::images::Pins;
use super::roots;
use crate::projects::{Version, put_back, table};

/// The files in the directory of `compose backup`. Its `.img` files are volumes.
const IN_BACKUP: &str = "files.erofs";
/// Where a checkout has the files that the project names by absolute paths.
const OUTSIDE: &str = ".outside";
/// Where a checkout has the variables that came from the shell.
const SHELL_VARIABLES: &str = ".shell.env";

/// One version of a project's files.
pub struct StoredFiles {
    project: String,
    /// 0: it is not the cluster's.
    revision: u64,
    id: RootId,
    file: PathBuf,
    pub(super) folder: Folder,
}

/// A new folder with a project's files.
#[derive(Debug)]
pub struct Checkout {
    /// The project's directory. It is below the new folder if files are above it.
    pub directory: PathBuf,
    /// The options with which `compose` reads the same project in that directory, quoted for a shell.
    pub options: String,
    /// The file in that directory with the variables that the last `up` has taken from its shell.
    pub variables: Option<&'static str>,
    /// What the user has yet to do.
    pub warnings: Vec<String>,
}

fn copies_of(project: &str) -> anyhow::Result<PathBuf> {
    Ok(data_directory("compose")?.join("stored").join(project))
}

/// Deletes the cluster's files of a project, and this user's copies, unless a volume still keeps one of its data
/// directories: only the files tell what that is for. Snapshots keep theirs.
pub async fn forget(sessions: &Arc<Sessions>, project: &str) -> anyhow::Result<()> {
    let known = Known::read(lockstep_arbiter::catalogue::over(sessions.clone())).await?;
    let is_own = |name: &String| Project::split_directory_volume(name).is_some_and(|(owner, _)| owner == project);
    if known.newest().catalogue.volumes.keys().any(is_own) {
        return Ok(());
    }
    table(sessions).change(|all| _ = all.remove(project)).await?;
    let _ = copies_of(project).map(fs::remove_dir_all);
    Ok(())
}

/// The variables of the shell that has `asked` which would change a stored project, if they counted.
pub fn ignored_variables<'a>(project: &Project, asked: &'a Source) -> Vec<&'a str> {
    let Inputs { source, variables, .. } = &*project.inputs;
    let is_ignored = |(name, value): &(&String, &String)| {
        variables.contains(*name) && !is_of_session(name) && source.environment.get(*name) != Some(*value)
    };
    asked.environment.iter().filter(is_ignored).map(|(name, _)| name.as_str()).collect()
}

fn remove(path: &Path) {
    let _ = fs::remove_file(path).or_else(|_| fs::remove_dir_all(path));
}

fn is_copy(tree: &Tree, id: NodeId, path: &Path) -> bool {
    let mut found = Tree::default();
    let own = found.insert_host(Path::new("/copy"), path).ok().and_then(|()| found.find(Path::new("/copy")));
    own.is_some_and(|own| are_same((tree, id), (&found, own)).unwrap_or(false))
}

/// Makes `path` a copy of a node. Returns whether it is exact: only root can give files to other users.
fn provide(tree: &Tree, id: NodeId, path: &Path) -> anyhow::Result<bool> {
    if is_copy(tree, id, path) {
        return Ok(true);
    }
    let new = path.with_extension(format!("new-{}", std::process::id()));
    remove(&new);
    unpack(tree, id, &new)?;
    if path.is_dir() {
        remove(path);
    }
    // Another command may have been faster.
    let renamed = fs::rename(&new, path).or_else(|error| if path.exists() { Ok(()) } else { Err(error) });
    remove(&new);
    renamed.with_context(|| path.display().to_string())?;
    Ok(is_copy(tree, id, path))
}

/// Where an item is in a checkout whose project directory is `directory`.
fn place_in(directory: &Path, name: &Path) -> PathBuf {
    let mut place = directory.to_owned();
    for part in name.components() {
        match part {
            Component::RootDir => place.push(OUTSIDE),
            Component::ParentDir => _ = place.pop(),
            Component::Normal(name) => place.push(name),
            Component::CurDir | Component::Prefix(_) => {}
        }
    }
    place
}

/// A path without `.` and `..`.
fn absolute(base: &Path, path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in base.join(path).components() {
        if part == Component::ParentDir { _ = clean.pop() } else { clean.push(part) }
    }
    clean
}

impl StoredFiles {
    /// The current version. `None`: the cluster has no files of this project.
    pub async fn read(managed: &Managed, project: &str) -> anyhow::Result<Option<Self>> {
        let Some(row) = table(&managed.writer.sessions).read().await?.remove(project) else { return Ok(None) };
        Self::fetch(managed, project, row.current.number, row.current.files).await.map(Some)
    }

    pub(super) async fn fetch(managed: &Managed, project: &str, revision: u64, id: RootId) -> anyhow::Result<Self> {
        let opened = async { Self::open(project, revision, fetch(&*managed.view()?, id).await?) };
        opened.await.with_context(|| format!("cannot read the cluster's files of `{project}`"))
    }

    pub(super) fn open(project: &str, revision: u64, file: PathBuf) -> anyhow::Result<Self> {
        Ok(StoredFiles {
            project: project.into(),
            revision,
            id: RootId::of(&file)?,
            folder: Folder::open(&file)?,
            file,
        })
    }

    /// Those in the directory of a backup, for a project of this name. `None`: it has none.
    pub fn in_backup(directory: &Path, project: &str) -> anyhow::Result<Option<Self>> {
        let (file, manifest) = (directory.join(IN_BACKUP), crate::export::Manifest::read(directory)?);
        let Some(id) = manifest.files else { return Ok(None) };
        let files = Self::open(project, 0, file.clone()).with_context(|| format!("cannot read {}", file.display()))?;
        ensure!(files.id == id, "{} is damaged", file.display());
        Ok(Some(files))
    }

    /// Adds them to the directory of a backup, and returns their ID for its manifest.
    pub fn save(&self, directory: &Path) -> anyhow::Result<RootId> {
        let copy = directory.join(IN_BACKUP);
        // The file may be a delta, whose bases stay on this computer.
        let saved = DeltaFile::open(&self.file).and_then(|image| {
            let mut file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(&copy)?;
            io::copy(&mut Part::new(&image, 0, self.id.bytes), &mut file)?;
            file.sync_all()
        });
        saved.with_context(|| format!("cannot write {}", copy.display())).map(|()| self.id)
    }

    /// Makes those of a backup the cluster's. Such a backup has no container images.
    pub async fn restore(&self, managed: &Managed) -> anyhow::Result<()> {
        let view = managed.view()?;
        images::send(&view, None, (&self.file, self.id), false, |_, _, _| ()).await?;
        let present = table(&managed.writer.sessions).read().await?.remove(&self.project);
        let images = match present {
            Some(row) => row.images,
            None => Pins::default().send(&view).await?,
        };
        put_back(&managed.writer.sessions, &self.project, Version { files: self.id, images }).await
    }

    /// The files of a mount that only a root image has.
    async fn in_image(&self, managed: &Managed, service: &str, target: &str) -> anyhow::Result<Option<(Tree, NodeId)>> {
        let place =
            |root: &ProgramRoot| root.mounts.host.iter().find(|it| it.target == target).map(|it| root.place_of(it));
        let take = |root: &ProgramRoot, files: Tree| {
            Ok(place(root).and_then(|place| files.resolve(&place)).map(|id| (files, id)))
        };
        roots::find(managed, (&self.project, service), |_, root| place(root).is_some(), take).await
    }

    /// Copies the files to this computer, and returns what reads the project from there. It is enough for a command that
    /// creates no service. Of what the command has `asked` for, the shell's variables do not count.
    pub fn source(&self, asked: &Source) -> anyhow::Result<Source> {
        self.unpack(asked).map(|(source, _)| source)
    }

    /// Copies them into this user's directory for the project, in place of other versions.
    fn unpack(&self, asked: &Source) -> anyhow::Result<(Source, Option<&Item>)> {
        let all = copies_of(&self.project)?;
        let directory = all.join(self.id.to_string());
        create_private_directory(&directory)?;
        let others = fs::read_dir(&all)?.flatten().map(|entry| entry.path()).filter(|path| *path != directory);
        others.for_each(|path| remove(&path));
        self.unpack_in(&directory, asked)
    }

    /// Also returns a mount whose copy is not exact.
    pub(super) fn unpack_in(&self, directory: &Path, asked: &Source) -> anyhow::Result<(Source, Option<&Item>)> {
        let (mut copies, mut inexact) = (BTreeMap::new(), None);
        for (index, (item, id)) in self.folder.items().enumerate() {
            let copy = directory.join(index.to_string());
            if !provide(&self.folder.tree, id, &copy)? && item.role == Role::Mount {
                inexact.get_or_insert(item);
            }
            copies.insert(item.path.clone(), copy);
        }
        let manifest = &self.folder.manifest;
        let Options { working_directory, files, project_directory, env_files, profiles } = manifest.options.clone();
        let source = Source {
            files,
            project_name: Some(self.project.clone()),
            project_directory,
            env_files,
            profiles: if asked.profiles.is_empty() { profiles } else { asked.profiles.clone() },
            services: asked.services.clone(),
            working_directory,
            environment: manifest.variables.clone(),
            tolerates_absence: asked.tolerates_absence,
            stored: Some(Stored { revision: self.revision, owner: manifest.owner, copies }),
        };
        Ok((source, inexact))
    }

    /// Like [`source`](Self::source), for a command that gives services their mounts.
    pub async fn source_with_mounts(&self, managed: &Managed, asked: &Source) -> anyhow::Result<Source> {
        let (mut source, mut inexact) = self.unpack(asked)?;
        let enabled = lockstep_compose::load(&source)?;
        let copies = &mut source.stored.get_or_insert_default().copies;
        for item @ Item { path, name, role } in &self.folder.manifest.items {
            let (Role::InImage { service, target }, Some(copy)) = (role, copies.get_mut(path)) else { continue };
            let mut mounts = enabled.services.values().flat_map(|it| &it.files).map(|file| &file.source);
            if !mounts.any(|source| *source == FileSource::Path(copy.clone())) {
                continue;
            }
            let Some((files, id)) = self.in_image(managed, service, target).await? else {
                bail!(
                    "{} is too large to be stored, or has a data directory, and no VM or snapshot of `{service}` has a \
                     copy. Run this command in a folder that has it",
                    name.display()
                );
            };
            copy.set_extension("whole");
            if !provide(&files, id, copy)? {
                inexact.get_or_insert(item);
            }
        }
        match inexact {
            Some(Item { name, .. }) => bail!(
                "this user cannot give a copy of {} its owner and attributes, which the services would see. Run this \
                 command as root",
                name.display()
            ),
            None => Ok(source),
        }
    }

    /// Writes them into the new folder `to`, which only this user may read. It appears when it is complete.
    pub async fn check_out(&self, managed: &Managed, to: &Path) -> anyhow::Result<Checkout> {
        let mut large = BTreeMap::new();
        for Item { path, role, .. } in &self.folder.manifest.items {
            if let Role::InImage { service, target } = role {
                large.extend(self.in_image(managed, service, target).await?.map(|found| (path.as_path(), found)));
            }
        }
        let checkout = self.write_folder(to, &large)?;
        let names = names_of(&checkout.directory);
        let note = |all: &mut BTreeMap<String, crate::projects::Row>| {
            let row = all.get_mut(&self.project).filter(|row| row.current.number == self.revision);
            row.into_iter().for_each(|row| row.show_to(&names));
        };
        table(&managed.writer.sessions).change(note).await.map(|()| checkout)
    }

    /// `large` has the mounts that come from root images.
    pub(super) fn write_folder(&self, to: &Path, large: &BTreeMap<&Path, (Tree, NodeId)>) -> anyhow::Result<Checkout> {
        let is_free = fs::read_dir(to).map_or(!to.exists(), |mut entries| entries.next().is_none());
        ensure!(is_free, "{} exists already: name a new directory", to.display());
        let (manifest, mut warnings) = (&self.folder.manifest, Vec::new());
        let items = Vec::from_iter(self.folder.items().filter(|(item, _)| item.role != Role::Placeholder));
        let levels = |item: &Item| item.name.components().filter(|part| *part == Component::ParentDir).count();
        let depth = items.iter().map(|(item, _)| levels(item)).max().unwrap_or(0);
        let above = manifest.directory.ancestors().nth(depth).unwrap_or(Path::new("/"));
        let inside = Path::new("/").join(manifest.directory.strip_prefix(above)?);

        // In a tree, no link of one item leads another one out of the folder.
        let mut tree = Tree::default();
        tree.insert(&inside, Node::directory());
        for (Item { path, name, role }, id) in items {
            let place = place_in(&inside, name);
            let (files, id) = match (role, large.get(path.as_path())) {
                (Role::InImage { .. }, Some((files, id))) => (files, *id),
                (Role::InImage { .. }, None) => {
                    warnings.push(format!("{} is missing: it was not stored, and no VM has it", name.display()));
                    continue;
                }
                _ => (&self.folder.tree, id),
            };
            if name.is_absolute() && !is_copy(files, id, &path.canonicalize().unwrap_or_default()) {
                let copy = to.join(place.strip_prefix("/")?);
                warnings.push(format!(
                    "this computer lacks the project's {}. It is in {}",
                    name.display(),
                    copy.display()
                ));
            } else if name.is_absolute() {
                continue;
            }
            tree.graft(&place, files, id);
        }
        let assignments = manifest.variables.iter().filter(|(name, _)| !is_of_session(name));
        let line = |(name, value): (&String, &String)| Ok(format!("export {name}={}\n", shlex::try_quote(value)?));
        let assignments = assignments.map(line).collect::<anyhow::Result<String>>()?;
        let variables = (!assignments.is_empty()).then_some(SHELL_VARIABLES);
        if let Some(name) = variables {
            tree.insert(&inside.join(name), Node { permissions: 0o600, ..Node::file(assignments.into()) });
        }
        let to = write_tree(&tree, to)?;
        let options = shlex::try_join(self.options(&to, &inside).iter().map(String::as_str))?;
        Ok(Checkout { directory: absolute(&to, inside.strip_prefix("/")?), options, variables, warnings })
    }

    /// The options of the last `up`, for a checkout in `to` that has the project's directory `inside`.
    fn options(&self, to: &Path, inside: &Path) -> Vec<String> {
        let (manifest, mut words) = (&self.folder.manifest, vec!["-p".to_owned(), self.project.clone()]);
        let Options { working_directory, files, project_directory, env_files, profiles } = &manifest.options;
        for (option, file) in files.iter().map(|it| ("-f", it)).chain(env_files.iter().map(|it| ("--env-file", it))) {
            let path = absolute(working_directory, file);
            let name = manifest.items.iter().find(|item| item.path == path).map_or(&path, |item| &item.name);
            let place = place_in(inside, name);
            let is_written = to.join(place.strip_prefix("/").unwrap_or(&place)).exists();
            words.extend([option.into(), if is_written { way(inside, &place) } else { path }.display().to_string()]);
        }
        words.extend(project_directory.iter().flat_map(|_| ["--project-directory".into(), ".".into()]));
        words.extend(profiles.iter().flat_map(|profile| ["--profile".into(), profile.clone()]));
        words
    }
}

/// Gives a new or empty directory the entries of a tree's root, and returns its absolute path.
fn write_tree(tree: &Tree, to: &Path) -> anyhow::Result<PathBuf> {
    let (to, cannot) = (absolute(&std::env::current_dir()?, to), || format!("cannot create {}", to.display()));
    // A shell may be in an empty directory, so that is filled and not replaced.
    let parent = if to.exists() { &to } else { to.parent().with_context(cannot)? };
    let scratch = tempfile::Builder::new().prefix(".checkout-").tempdir_in(parent).with_context(cannot)?;
    let whole = scratch.path().join("whole");
    unpack(tree, ROOT, &whole)?;
    // The directories above a secret may have been all that protected it.
    fs::set_permissions(if to.exists() { &to } else { &whole }, Permissions::from_mode(0o700)).with_context(cannot)?;
    if !to.exists() {
        return fs::rename(&whole, &to).with_context(cannot).map(|()| to);
    }
    for entry in fs::read_dir(&whole)? {
        let entry = entry?;
        fs::rename(entry.path(), to.join(entry.file_name())).with_context(cannot)?;
    }
    Ok(to)
}
