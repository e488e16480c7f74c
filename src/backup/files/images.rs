//! Lets any computer have the very container image that a service runs, although no registry may have it.
//!
//! A VM's root image is that image with the host's files on top. So only what those cover is stored, with a digest by
//! which the whole is recognized.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{io, thread};

use anyhow::Context;
use lockstep_compose::{Project, Service};
use lockstep_image::oci::Digest;
use lockstep_image::roots::RootId;
use lockstep_image::store::{Pulled, Store};
use lockstep_image::tree::{Kind, Node, ROOT, Tree};
use lockstep_image::{bind, erofs};
use lockstep_machine::os::clock::wall_clock_ns;
use lockstep_operations::orders::Managed;
use lockstep_spec::VmSpec;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3;

use super::bundle::Bundle;
use super::roots;
use crate::projects::table;

/// The directory of a root image to which lockstep adds files of its own.
const OWN_DIRECTORY: &str = "/.lockstep";

/// What the place with the index N covers is at `/SERVICE/N` in the tree, unless the image has nothing there.
pub(super) type Pins = Bundle<Manifest>;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    services: BTreeMap<String, Pin>,
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
struct Pin {
    name: String,
    digest: Digest,
    /// The image's file on the computer that has pinned it.
    root: RootId,
    /// See [`digest_of`].
    files: String,
    /// When the service has got this image, in ms since 1970.
    since_ms: u64,
    /// The paths that mounts may change, as bytes.
    places: Vec<Vec<u8>>,
}

/// The image that `up` gives a service.
pub struct ServiceImage<'a> {
    /// The service.
    pub service: &'a Service,
    /// The image.
    pub image: &'a Pulled,
    /// The image's file.
    pub file: &'a Path,
}

/// The length and the digest of a regular file.
fn contents_of(node: &Node) -> io::Result<Option<(u64, u128)>> {
    let (Kind::File(data), mut digest) = (&node.kind, Xxh3::new()) else { return Ok(None) };
    Ok(Some((data.scan(|piece| digest.update(piece))?, digest.digest128())))
}

/// A digest of all files. Unlike that of an image, it does not depend on their layout, or on hard links.
fn digest_of(tree: &Tree) -> anyhow::Result<String> {
    let nodes = Vec::from_iter(tree.walk().map(|(_, id)| tree.node(id)));
    // An update waits for this. Each thread takes every other file, because large ones lie together.
    let half = |first: usize| {
        nodes.iter().skip(first).step_by(2).map(|node| contents_of(node)).collect::<io::Result<Vec<_>>>()
    };
    let halves = thread::scope(|scope| {
        let odd = thread::Builder::new().spawn_scoped(scope, || half(1))?;
        io::Result::Ok([half(0)?, odd.join().expect("hashing does not panic")?])
    })?;
    let mut digest = Xxh3::new();
    let mut add = |bytes: &[u8]| digest.update(bytes);
    for (index, (path, id)) in tree.walk().enumerate() {
        let (node, (bytes, contents)) = (tree.node(id), halves[index % 2][index / 2].unwrap_or_default());
        let (kind, length) = match &node.kind {
            Kind::Directory(_) => (0, 0),
            Kind::File(_) => {
                add(&contents.to_le_bytes());
                (1, bytes)
            }
            Kind::Link(target) => {
                add(target);
                (2, target.len() as u64)
            }
            Kind::Special(kind, device) => (*kind, (*device).into()),
        };
        add(&[path.as_os_str().as_bytes(), &length.to_le_bytes()].concat());
        add(&[kind, node.permissions, node.user, node.group].map(u32::to_le_bytes).concat());
        tree.extended(id).into_iter().flatten().for_each(|(name, value)| add(&[name, &b"="[..], value].concat()));
    }
    Ok(format!("{:032x}", digest.digest128()))
}

/// The topmost paths of an image that mounts at these targets replace or create.
fn places(image: &Tree, mut targets: Vec<&str>) -> Vec<PathBuf> {
    let mut mounted = image.clone();
    targets.sort_unstable();
    targets.into_iter().chain([OWN_DIRECTORY]).for_each(|target| bind::blank_out(&mut mounted, Path::new(target)));
    let (mut ahead, mut places) = (vec![(PathBuf::from("/"), ROOT)], Vec::new());
    while let Some((path, id)) = ahead.pop() {
        let (Kind::Directory(old), Kind::Directory(new)) = (&image.node(id).kind, &mounted.node(id).kind) else {
            continue;
        };
        // A clone keeps the numbers of its nodes.
        for (name, &entry) in new {
            let path = path.join(OsStr::from_bytes(name));
            if old.get(name) == Some(&entry) { ahead.push((path, entry)) } else { places.push(path) }
        }
    }
    places
}

fn covered(service: &str, index: usize) -> PathBuf {
    Path::new("/").join(service).join(index.to_string())
}

/// Where a service has the host's files, with those of its `volumes_from`.
fn targets<'a>(project: &'a Project, service: &'a Service) -> Vec<&'a str> {
    let others = service.volumes_from.iter().filter_map(|from| project.services.get(&from.service));
    service.files.iter().map(|file| file.target.as_str()).chain(others.flat_map(|it| targets(project, it))).collect()
}

impl Pins {
    /// These pins with the `images` of an `up`, and without the services that the project no longer has.
    pub(super) fn updated(&self, project: &Project, images: &[ServiceImage<'_>]) -> anyhow::Result<Self> {
        let mut new = self.clone();
        let stays = |name: &String| project.services.contains_key(name) || project.disabled.contains(name);
        for (name, _) in new.manifest.services.extract_if(.., |name, _| !stays(name)) {
            new.tree.remove(Path::new(&name));
        }
        for ServiceImage { service, image, file } in images {
            let (files, old) = (lockstep_machine::image::open(file)?.1, self.manifest.services.get(&service.name));
            let places = places(&files, targets(project, service));
            new.tree.remove(Path::new(&service.name));
            for (index, id) in places.iter().enumerate().filter_map(|(index, it)| Some((index, files.find(it)?))) {
                new.tree.graft(&covered(&service.name, index), &files, id);
            }
            let old = old.filter(|old| old.name == image.name && old.digest == image.digest);
            let digest = old.filter(|old| old.root == image.root).map(|old| old.files.clone());
            let digest = digest.map_or_else(|| digest_of(&files), Ok)?;
            let pin = Pin {
                name: image.name.clone(),
                digest: image.digest.clone(),
                root: old.filter(|old| old.files == digest).map_or(image.root, |old| old.root),
                files: digest,
                since_ms: old.map_or(wall_clock_ns() / 1_000_000, |old| old.since_ms),
                places: places.into_iter().map(|place| place.into_os_string().into_vec()).collect(),
            };
            new.manifest.services.insert(service.name.clone(), pin);
        }
        Ok(new)
    }

    /// A service's image, if that is what its `files` in a root image were made of.
    pub(super) fn uncover(&self, service: &str, mut files: Tree) -> anyhow::Result<Option<Tree>> {
        let Some(pin) = self.manifest.services.get(service) else { return Ok(None) };
        for (index, place) in pin.places.iter().map(|it| Path::new(OsStr::from_bytes(it))).enumerate() {
            files.remove(place);
            if let Some(id) = self.tree.find(&covered(service, index)) {
                files.graft(place, &self.tree, id);
            }
        }
        Ok((digest_of(&files)? == pin.files).then_some(files))
    }
}

/// The container images that the last `up` has given a project's services.
pub struct StoredImages<'a> {
    project: &'a Project,
    pins: Pins,
    restored_ms: u64,
}

impl<'a> StoredImages<'a> {
    /// `None`: the cluster has no files of the project.
    pub async fn read(managed: &Managed, project: &'a Project) -> anyhow::Result<Option<Self>> {
        let Some(row) = table(&managed.writer.sessions).read().await?.remove(&project.name) else { return Ok(None) };
        let pins = Pins::fetch(&*managed.view()?, row.images).await;
        let pins = pins.with_context(|| format!("cannot tell which images `{}` has", project.name))?;
        Ok(Some(StoredImages { project, pins, restored_ms: row.restored_ms }))
    }

    fn pin(&self, service: &Service) -> Option<&Pin> {
        let name = service.image.parse::<lockstep_image::reference::Reference>().ok()?.to_string();
        self.pins.manifest.services.get(&service.name).filter(|pin| pin.name == name)
    }

    /// The digest of a service's image, and since when it has that. `None`: the files name another image by now.
    pub fn of(&self, service: &Service) -> Option<(&Digest, SystemTime)> {
        // A rollback leaves a folder as it is, and so the images that were pulled for it.
        let restored_ms = if self.project.is_stored() { self.restored_ms } else { 0 };
        self.pin(service).map(|pin| (&pin.digest, UNIX_EPOCH + Duration::from_millis(pin.since_ms.max(restored_ms))))
    }

    /// Writes that image's file into a store, without giving it a name. `None`: no VM and no snapshot has the image.
    pub async fn extract(&self, managed: &Managed, service: &Service, store: &Store) -> anyhow::Result<Option<Pulled>> {
        let Some(pin) = self.pin(service) else { return Ok(None) };
        let may_have_it = |spec: &VmSpec, _: &_| spec.origin().is_none_or(|it| it.ends_with(&pin.digest.to_string()));
        let uncover = |_: &_, files| self.pins.uncover(&service.name, files);
        let found = roots::find(managed, (&self.project.name, &service.name), may_have_it, uncover).await?;
        let Some(files) = found else { return Ok(None) };
        let mut file = store.roots().begin()?;
        erofs::write(&files, file.as_file_mut())?;
        let root = store.roots().add(file, None)?;
        Ok(Some(Pulled { name: pin.name.clone(), digest: pin.digest.clone(), blobs: Vec::new(), root }))
    }
}
