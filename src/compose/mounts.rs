//! What a service sees beside its image: `volumes`, `tmpfs`, `secrets` and `configs`.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use crate::field::Field;
use crate::keys::{SERIAL_ADVICE, is_serial};
use crate::model::Declared;
use crate::resources::{Bind, Found, Resources};
use crate::{FileMount, FileSource, Service, VolumeMount};

/// A guest's kernel writes these itself, or programs only read them.
const SYSTEM_FILES: [&str; 5] = ["/etc/hostname", "/etc/hosts", "/etc/resolv.conf", "/etc/localtime", "/etc/timezone"];
/// These belong to the host's system, which no service is meant to change.
const SYSTEM_SOURCES: [&str; 12] = [
    "/etc/passwd",
    "/etc/group",
    "/etc/machine-id",
    "/etc/os-release",
    "/etc/ssl/certs",
    "/bin",
    "/lib",
    "/usr/bin",
    "/usr/lib",
    "/usr/libexec",
    "/usr/local/bin",
    "/usr/share",
];

/// Whether a mount of the file at `path` is only a copy, even without `:ro`.
pub(crate) fn is_of_system(path: &Path, target: &str) -> bool {
    SYSTEM_FILES.contains(&target) || SYSTEM_FILES.iter().chain(&SYSTEM_SOURCES).any(|it| path.starts_with(it))
}

/// An entry of `volumes`.
pub(crate) struct Entry<'a> {
    pub kind: Kind,
    pub source: Option<&'a str>,
    pub target: String,
    pub read_only: bool,
}

#[derive(Clone, Copy)]
pub(crate) enum Kind {
    Volume,
    Bind,
    Tmpfs,
}

/// A service's `volumes`, by their targets.
pub(crate) fn entries<'a>(service: &Field<'a>) -> BTreeMap<String, (Field<'a>, Entry<'a>)> {
    let volume = |item: &Field<'a>| if item.is_map() { long(item) } else { short(item) };
    by_target(service, "volumes", |item| volume(item).map(|entry| (entry.target.clone(), entry)))
}

/// Adds the mounts, sorted by their targets.
pub(crate) fn read<'a>(field: &Field<'a>, service: &mut Service, resources: &mut Resources<'a>) {
    let mut targets = BTreeMap::new();
    let mut claim = |target: &str, key: &'static str, field: &Field<'_>| {
        if let Some(other) = targets.insert(target.to_owned(), key) {
            field.refuse(format!("`{target}` is also a target in `{other}`"));
        }
    };
    for (target, (item, entry)) in entries(field) {
        claim(&target, "volumes", &item);
        let read_only = entry.read_only;
        match (entry.kind, entry.source) {
            (Kind::Volume, source) => {
                let volume = match source {
                    Some(key) => resources.volume(key, &item),
                    None => resources.anonymous_volume(&target, &service.name, &item),
                };
                let subpath = item.section("volume").and_then(|volume| subpath(&volume.get("subpath")?));
                service.volumes.extend(volume.map(|volume| VolumeMount { volume, target, read_only, subpath }));
            }
            (Kind::Bind, Some(source)) if is_engine_socket(source) => {
                match service.networks.is_empty() && service.network_of.is_none() {
                    true => item.refuse("the Docker socket shows the services of its networks, but it has none"),
                    false if reads_variables(&service.image) => item.warn(
                        "this image cannot work: it needs other services' variables, such as `VIRTUAL_HOST`, and the \
                         Docker socket shows none. Use a proxy that reads labels, such as Traefik or \
                         caddy-docker-proxy",
                    ),
                    false => item.notice(
                        "the Docker socket is read-only: it lists services without their variables, and cannot \
                         change or enter them",
                    ),
                }
                service.docker_sockets.push(target);
            }
            (Kind::Bind, Some(source)) => {
                let Some(bind) = bind(item, &service.name, source, target, read_only) else { continue };
                service.files.extend(copy(&bind));
                resources.binds.push(bind);
            }
            (Kind::Bind, None) => item.refuse("`source` is missing"),
            (Kind::Tmpfs, None) if !read_only => service.tmpfs.push(target),
            (Kind::Tmpfs, _) => item.refuse("a tmpfs has no `source`, and cannot be read-only"),
        }
    }
    if let Some(scope) = field.get("x-lockstep").and_then(|own| own.get("docker_socket")) {
        service.socket_shows_all = scope.choice(&[("networks", false), ("all", true)]);
        if service.docker_sockets.is_empty() {
            scope.refuse("it belongs in the service that mounts `docker.sock`");
        }
    }
    for (target, (item, ())) in by_target(field, "tmpfs", |item| Some((tmpfs(item)?, ()))) {
        claim(&target, "tmpfs", &item);
        service.tmpfs.push(target);
    }
    service.tmpfs.sort();
    for (section, directory) in [("secrets", "/run/secrets"), ("configs", "")] {
        for (target, (item, key)) in by_target(field, section, |item| grant(item, directory)) {
            claim(&target, section, &item);
            let Some((source, declared)) = resources.contents(section, key, &item) else { continue };
            let id = |key| item.get(key).and_then(|id| id.number());
            let mode = item.get("mode").and_then(|mode| mode.mode());
            service.files.push(FileMount {
                source,
                target,
                uid: id("uid"),
                gid: id("gid"),
                mode,
                is_writable: false,
                bound: None,
                volume: None,
                declared,
            });
        }
    }
}

pub(crate) fn is_engine_socket(path: &str) -> bool {
    Path::new(path).file_name().is_some_and(|name| name == "docker.sock" || name == "podman.sock")
}

/// Whether an image is nginx-proxy, or its companion.
fn reads_variables(image: &str) -> bool {
    let name = image.rsplit('/').next().and_then(|last| last.split([':', '@']).next());
    matches!(name, Some("nginx-proxy" | "acme-companion" | "letsencrypt-nginx-proxy-companion"))
}

/// The last entry for each target. Only that one is checked, so an override file can replace a mount that is refused.
fn by_target<'a, T>(
    service: &Field<'a>,
    key: &str,
    read: impl Fn(&Field<'a>) -> Option<(String, T)>,
) -> BTreeMap<String, (Field<'a>, T)> {
    service.list(key).filter_map(|item| read(&item).map(|(target, entry)| (target, (item, entry)))).collect()
}

fn short<'a>(field: &Field<'a>) -> Option<Entry<'a>> {
    let text = field.text()?;
    let (source, target, options) = match text.splitn(4, ':').collect::<Vec<_>>()[..] {
        [target] => (None, target, ""),
        [source, target] if !source.is_empty() => (Some(source), target, ""),
        [source, target, options] if !source.is_empty() => (Some(source), target, options),
        _ => return field.invalid(format!("expected `[SOURCE:]TARGET[:ro]`, not `{text}`")),
    };
    let mut read_only = false;
    for option in options.split(',').filter(|option| !option.is_empty()) {
        match option {
            "ro" | "rw" => read_only = option == "ro",
            "z" | "Z" | "cached" | "delegated" | "consistent" | "private" | "rprivate" | "shared" | "rshared"
            | "slave" | "rslave" => field.notice(format!("`{option}` is ignored: nothing is shared with the host")),
            _ => field.refuse(format!("the option `{option}` is not supported; write `ro`, `rw` or none")),
        }
    }
    let kind = if source.is_some_and(|source| source.starts_with(['.', '/', '~'])) { Kind::Bind } else { Kind::Volume };
    Some(Entry { kind, source, target: field.guest_path(target)?, read_only })
}

fn long<'a>(field: &Field<'a>) -> Option<Entry<'a>> {
    Some(Entry {
        kind: field.require("type")?.choice(&[
            ("volume", Kind::Volume),
            ("bind", Kind::Bind),
            ("tmpfs", Kind::Tmpfs),
        ])?,
        source: field.get("source").and_then(|source| source.text()).filter(|source| !source.is_empty()),
        target: field.guest_path(field.require("target")?.text()?)?,
        read_only: field.flag("read_only"),
    })
}

fn subpath(field: &Field<'_>) -> Option<String> {
    let text = field.text()?;
    let names = Vec::from_iter(text.split('/').filter(|name| !matches!(*name, "" | ".")));
    if text.starts_with('/') || text.contains(':') || names.contains(&"..") {
        return field.invalid("expected a relative path without `..` and `:`");
    }
    (!names.is_empty()).then(|| names.join("/"))
}

fn tmpfs(field: &Field<'_>) -> Option<String> {
    let text = field.text()?;
    let (target, options) = text.split_once(':').unwrap_or((text, ""));
    if !options.is_empty() {
        field.notice(format!(
            "`{options}` is ignored: a tmpfs has no options, and only the VM's memory limits its size"
        ));
    }
    field.guest_path(target)
}

/// The target and key of a secret or config.
fn grant<'a>(field: &Field<'a>, directory: &str) -> Option<(String, &'a str)> {
    let key = if field.is_map() { field.require("source")?.text()? } else { field.text()? };
    let target = field.string("target").unwrap_or_else(|| key.to_owned());
    let target = if target.starts_with('/') { target } else { format!("{directory}/{target}") };
    Some((field.guest_path(&target)?, key))
}

fn bind<'a>(field: Field<'a>, service: &str, written: &str, target: String, read_only: bool) -> Option<Bind<'a>> {
    let path = field.resolve(written)?;
    if path == Path::new("/dev/shm") && target == "/dev/shm" {
        field.notice("ignored: a VM has its own /dev/shm");
        return None;
    }
    if [path.as_path(), target.as_ref()].iter().all(|it| ["/dev/random", "/dev/urandom"].map(Path::new).contains(it)) {
        field.notice(format!("ignored: a VM has its own {target}, which never blocks"));
        return None;
    }
    let found = inspect(&field, &path)?;
    let creates = field.get("bind").and_then(|bind| bind.get("create_host_path")?.boolean());
    match (found, read_only) {
        (Found::Nothing, _) if creates == Some(false) && !field.report.tolerates_absence => {
            return field.invalid(format!("{} does not exist", path.display()));
        }
        (Found::Directory, false) if ["/run", "/var/run"].iter().any(|run| path == Path::new(run)) => {
            return field.invalid(format!("{written} has the host's sockets, which a VM cannot reach; connect by TCP"));
        }
        (Found::File, false) if is_of_system(&path, &target) => field.notice(format!(
            "{target} is a file of the system, so what the service writes there is lost when it ends; mark it `:ro`"
        )),
        (Found::File | Found::Directory | Found::Nothing, _) => {}
    }
    Some(Bind { service: service.to_owned(), field, path, found, target, read_only })
}

/// The copy in the image, unless it is a writable directory. As in Docker, a path that does not exist is a directory.
fn copy(Bind { field, path, found, target, read_only, .. }: &Bind<'_>) -> Option<FileMount> {
    (*found == Found::File || *read_only).then(|| FileMount {
        source: FileSource::Path(field.report.locate(path)),
        target: target.clone(),
        uid: None,
        gid: None,
        mode: None,
        is_writable: !read_only,
        bound: Some(path.clone()),
        volume: None,
        declared: Declared::Bind,
    })
}

/// Where this computer has a file or directory that can be copied.
pub(crate) fn existing(field: &Field<'_>) -> Option<PathBuf> {
    let path = field.host_path()?;
    match inspect(field, &path)? {
        Found::File | Found::Directory => Some(field.report.locate(&path)),
        Found::Nothing => field.absent(format!("{} does not exist", path.display())),
    }
}

/// The directory of `from`. Only a new volume needs it, so it may be missing or unreadable.
pub(crate) fn seed(field: &Field<'_>) -> Option<PathBuf> {
    let path = field.host_path()?;
    match fs::metadata(field.report.locate(&path)) {
        Ok(_) if inspect(field, &path)? == Found::File => {
            field.invalid(format!("{} is not a directory", path.display()))
        }
        Ok(_) | Err(_) => Some(path),
    }
}

/// Refuses what has a meaning only on this host.
fn inspect(field: &Field<'_>, path: &Path) -> Option<Found> {
    let shown = path.display();
    let socket = || field.invalid(format!("{shown} is a socket of the host, which a VM cannot reach; connect by TCP"));
    if path.to_str().is_some_and(is_serial) {
        return field.invalid(format!("a VM cannot reach {shown}. {SERIAL_ADVICE}"));
    }
    let is_kernel =
        ["/dev", "/proc", "/sys"].iter().any(|root| path.starts_with(root)) && !path.starts_with("/dev/shm");
    if is_kernel || path.parent().is_none() {
        return field.invalid(format!("{shown} shows the host's kernel and devices, but a VM has its own; remove it"));
    }
    match fs::metadata(field.report.locate(path)).map(|metadata| metadata.file_type()) {
        Ok(kind) if kind.is_file() => Some(Found::File),
        Ok(kind) if kind.is_dir() => Some(Found::Directory),
        Ok(kind) if kind.is_socket() => socket(),
        Ok(_) => field.invalid(format!("{shown} is a device or pipe of the host, which a VM cannot reach; remove it")),
        // Its server is not running here, but the reason is the same.
        Err(_) if path.extension().is_some_and(|extension| extension == "sock") => socket(),
        Err(error) if error.kind() == ErrorKind::NotFound || field.report.tolerates_absence => Some(Found::Nothing),
        Err(error) => field.invalid(format!("cannot read {shown}: {error}")),
    }
}
