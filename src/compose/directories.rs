//! Directories of the host that a service writes to. Each becomes a volume, and every mount that shows it gets that.
//!
//! A volume's name depends only on its own directory, so no other service or profile can take a service's data away.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use crate::error::Report;
use crate::field::Field;
use crate::interpolate::look_up;
use crate::model::Declared;
use crate::node::{Node, Value};
use crate::resources::{Bind, Found, Resources};
use crate::{Project, Service, Volume, VolumeMount, paths};

const PREFIX: &str = "dir-";

/// A path as a part of a volume's name. Inside the project, it does not depend on where the project is checked out.
pub(crate) fn spelling(project: &Path, path: &Path) -> String {
    let path = path.strip_prefix(project).unwrap_or(path);
    let name = path.file_name().map_or("project".into(), |name| name.to_string_lossy());
    let name: String = name.chars().filter(|c| c.is_ascii_alphanumeric() || "_.-".contains(*c)).take(32).collect();
    format!("{name}-{:08x}", xxhash_rust::xxh3::xxh3_64(path.as_os_str().as_encoded_bytes()) as u32)
}

fn key(project: &Path, directory: &Path) -> String {
    format!("{PREFIX}{}", spelling(project, directory))
}

/// The project and the key in a volume's name, if the key is `prefix` and a [`spelling`].
pub(crate) fn split<'a>(name: &'a str, prefix: &str) -> Option<(&'a str, &'a str)> {
    let at = name.find(&format!("_{prefix}"))?;
    let hash = name.rsplit_once('-')?.1;
    (hash.len() == 8 && hash.chars().all(|c| c.is_ascii_hexdigit())).then(|| (&name[..at], &name[at + 1..]))
}

impl Project {
    /// The real name of the volume that keeps a directory of the host.
    pub fn directory_volume(&self, directory: &Path) -> String {
        format!("{}_{}", self.name, key(&self.directory, directory))
    }

    /// The project and the key in such a name.
    pub fn split_directory_volume(name: &str) -> Option<(&str, &str)> {
        split(name, PREFIX)
    }
}

/// The directory that an entry of `volumes` would write to. It reports nothing, because its service is disabled.
fn written_by(entry: &Node, report: &Report) -> Option<PathBuf> {
    let text = |key| entry.get(key).and_then(Node::text);
    let (source, read_only) = match entry.text().map(|short| Vec::from_iter(short.split(':'))) {
        Some(parts) if parts.len() > 1 && parts[0].starts_with(['.', '/', '~']) => {
            (parts[0], parts[2..].iter().any(|options| options.split(',').any(|option| option == "ro")))
        }
        Some(_) => return None,
        None => (text("source").filter(|_| text("type") == Some("bind"))?, text("read_only") == Some("true")),
    };
    let path = match source.strip_prefix('~') {
        Some(rest) => {
            let home = look_up(&[&entry.origin.variables], "HOME", report)?;
            paths::absolute(&entry.origin.directory, home.to_owned() + rest)
        }
        None => paths::absolute(&entry.origin.directory, source),
    };
    let located = report.locate(&path);
    (!read_only && (located.is_dir() || !located.exists())).then_some(path)
}

/// Those of all disabled services, each with one of them.
fn written_by_disabled<'a>(disabled: &BTreeMap<&'a str, Field<'_>>) -> BTreeMap<PathBuf, &'a str> {
    let mut written = BTreeMap::new();
    for (name, service) in disabled {
        if let Some(Value::List(entries)) = service.node.get("volumes").map(|node| &node.value) {
            written
                .extend(entries.iter().filter_map(|entry| written_by(entry, service.report)).map(|path| (path, *name)));
        }
    }
    written
}

/// Adds the volumes, and their mounts. `services` has all enabled services.
pub(crate) fn read(
    services: &mut BTreeMap<String, Service>,
    disabled: &BTreeMap<&str, Field<'_>>,
    resources: &mut Resources<'_>,
    project: &Path,
) {
    let (binds, of_disabled) = (std::mem::take(&mut resources.binds), written_by_disabled(disabled));
    let mut written = BTreeMap::<PathBuf, String>::new();
    let writable = binds.iter().filter(|bind| bind.found != Found::File && !bind.read_only);
    // A directory inside has its own volume whether or not its profile is active, so that its data never move.
    let with_inner = writable.flat_map(|Bind { field, path, .. }| {
        let inner = of_disabled.keys().filter(move |inner| inner.starts_with(path));
        std::iter::once(path).chain(inner).map(move |path| (field, path))
    });
    for (field, path) in with_inner {
        if !written.contains_key(path) {
            let volume = Volume { host_directory: Some(path.clone()), ..Volume::default() };
            written.extend(resources.add_unnamed(key(project, path), volume, field).map(|key| (path.clone(), key)));
        }
    }
    refuse_aliases(&binds, &written);
    let mut targets = BTreeMap::new();
    for bind in &binds {
        let Some(service) = services.get_mut(&bind.service) else { continue };
        let own = targets.entry(&bind.service).or_insert_with(|| targets_of(service, &binds));
        let (Bind { field, path, target, read_only, .. }, shown) = (bind, bind.path.display());
        let outer = path.ancestors().find_map(|above| written.get_key_value(above));
        match (bind.found, outer) {
            (Found::File, Some((above, _))) => field.warn(format!(
                "{shown} is copied from the host, so it does not follow what services write to {}",
                above.display()
            )),
            (Found::Directory | Found::Nothing, Some((above, key))) => {
                let subpath = path.strip_prefix(above).ok().and_then(Path::to_str).filter(|it| !it.is_empty());
                service.files.retain(|file| file.target != *target || file.declared != Declared::Bind);
                service.volumes.push(VolumeMount {
                    volume: key.clone(),
                    target: target.clone(),
                    read_only: *read_only,
                    subpath: subpath.map(str::to_owned),
                });
            }
            (Found::Nothing, None) => _ = field.absent::<()>(format!("{shown} does not exist")),
            (Found::Directory, None) => {
                if let Some(writer) = path.ancestors().find_map(|above| of_disabled.get(above)) {
                    field.warn(format!(
                        "{shown} is copied from the host. It has what `{writer}` writes only with that service's profile"
                    ));
                }
            }
            (Found::File, None) => {}
        }
        // Paths are ordered by their components, so those below this one follow it.
        for (inner, key) in written.range(path.clone()..).take_while(|(inner, _)| inner.starts_with(path)) {
            let place = Path::new(target).join(inner.strip_prefix(path).unwrap_or(inner));
            let is_hidden =
                place.ancestors().take_while(|above| *above != Path::new(target)).any(|it| own.contains(it));
            if inner != path && !is_hidden && field.spend(place.as_os_str().len() + 128).is_some() {
                let target = place.to_string_lossy().into_owned();
                service.volumes.push(VolumeMount { volume: key.clone(), target, read_only: *read_only, subpath: None });
            }
        }
    }
    services.values_mut().for_each(|service| service.volumes.sort_by(|one, other| one.target.cmp(&other.target)));
}

/// A path without symbolic links. Its end need not exist.
fn real(path: &Path) -> PathBuf {
    let resolved = |above: &Path| Some(above.canonicalize().ok()?.join(path.strip_prefix(above).ok()?));
    path.ancestors().find_map(resolved).unwrap_or_else(|| path.into())
}

/// Refuses a second path into a `written` directory. Following links instead would rename a volume when one changes.
fn refuse_aliases(binds: &[Bind<'_>], written: &BTreeMap<PathBuf, String>) {
    let by_real = BTreeMap::from_iter(written.keys().rev().map(|path| (real(path), path)));
    for Bind { field, path, .. } in binds.iter().filter(|bind| bind.found != Found::File) {
        let own = real(path);
        let through =
            |above: &Path| Some(PathBuf::from_iter(by_real.get(above)?.iter().chain(own.strip_prefix(above).ok()?)));
        if let Some(other) = own.ancestors().filter_map(through).find(|other| other != path) {
            let (path, other) = (path.display(), other.display());
            field.refuse(format!("{path} and {other} are one directory, but would not share a volume; use one path"));
        }
    }
}

/// Where the file itself mounts something in a service.
fn targets_of(service: &Service, binds: &[Bind<'_>]) -> BTreeSet<PathBuf> {
    let bound = binds.iter().filter(|bind| bind.service == service.name).map(|bind| &bind.target);
    let others = service.volumes.iter().map(|it| &it.target).chain(service.files.iter().map(|it| &it.target));
    bound.chain(others).chain(&service.tmpfs).map(PathBuf::from).collect()
}
