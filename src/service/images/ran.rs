//! The image that a service has run. Its tag may have moved since, and its registry may be gone, but the hosts have the
//! VM's root image for as long as there is the VM.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use lockstep_cluster::state::View;
use lockstep_image::bind;
use lockstep_image::container::CONFIG;
use lockstep_image::oci::Digest;
use lockstep_image::reference::{Reference, Version};
use lockstep_image::store::{Pulled, Store};
use lockstep_image::tree::{Kind, Node, Tree};
use lockstep_operations::roots::{files_of, first_difference};
use lockstep_spec::VmSpec;
use lockstep_spec::root_files::ProgramRoot;

/// What lockstep adds to an image: its configuration, and files of the host that volumes would hide.
const OWN_DIRECTORY: &str = "/.lockstep";

/// The image of a service.
#[derive(Clone)]
pub struct Ran {
    /// Its name in the files when the VM was made.
    pub name: Reference,
    /// Its digest in a registry, or its ID in Docker. A pod's record has none.
    pub digest: Option<Digest>,
    /// Its files and its configuration. No file of the host is among them, since those may be secrets.
    pub files: Tree,
    /// The places that mounts have covered, where the image's own files are unknown.
    pub covered: BTreeSet<PathBuf>,
}

fn digest_in(name: &Reference) -> Option<Digest> {
    match &name.version {
        Version::Digest(digest) => Some(digest.clone()),
        Version::Tag(_) => None,
    }
}

fn is_within(path: &Path, places: &BTreeSet<PathBuf>) -> bool {
    places.iter().any(|place| path.starts_with(place))
}

impl Ran {
    /// An image of this computer.
    pub fn stored(name: Reference, image: &Pulled, store: &Store) -> anyhow::Result<Self> {
        let files = lockstep_machine::image::open(&store.roots().path(image.root))?.1;
        Ok(Ran::whole(name, Some(image.digest.clone()), files))
    }

    /// An image of which all files are known.
    pub fn whole(name: Reference, digest: Option<Digest>, files: Tree) -> Self {
        Ran { name, digest, files, covered: BTreeSet::new() }
    }

    /// The images of a VM, by its services.
    pub async fn in_vm(view: &View, spec: &VmSpec, store: &Store) -> anyhow::Result<BTreeMap<String, Self>> {
        let Some(guest) = &spec.guest else { return Ok(BTreeMap::new()) };
        let origin = spec.origin().map(|origin| origin.parse::<Reference>()).transpose()?;
        let stored = origin.as_ref().map(|origin| store.find(origin)).transpose()?.flatten();
        let whole = if stored.is_none() { files_of(view, spec).await? } else { Tree::default() };
        let (names, mut all) = (guest.image_names(), BTreeMap::new());
        for root in ProgramRoot::all(spec)? {
            let name = names.iter().find(|(member, _)| member.is_none() || *member == root.service);
            let (Some(service), Some((_, name))) = (&root.service, name) else { continue };
            let name: Reference = name.parse()?;
            let ran = match &stored {
                Some(image) => Ran::stored(name, image, store)?,
                None => {
                    let digest = digest_in(origin.as_ref().unwrap_or(&name));
                    let places = Vec::from_iter(root.mounts.host.iter().map(|files| root.place_of(files)));
                    Ran::whole(name, digest, root.files(&whole)?).without(&places)
                }
            };
            all.insert(service.clone(), ran);
        }
        Ok(all)
    }

    /// This image without the host's files at these places.
    fn without(mut self, places: &[PathBuf]) -> Self {
        let real = BTreeSet::from_iter(places.iter().filter_map(|place| bind::real_place(&self.files, place)));
        for place in real {
            if is_within(&place, &self.covered) {
                continue;
            }
            let is_directory =
                self.files.find(&place).is_some_and(|id| matches!(self.files.node(id).kind, Kind::Directory(_)));
            self.files.remove(&place);
            if !place.starts_with(OWN_DIRECTORY) {
                // A link may lead to it.
                if is_directory {
                    self.files.insert(&place, Node::directory());
                }
                self.covered.insert(place);
            }
        }
        self
    }

    /// Its configuration, with `Cmd`, `Env` and so on.
    pub fn config(&self) -> anyhow::Result<serde_json::Value> {
        Ok(match self.files.resolve(Path::new(CONFIG)).map(|id| &self.files.node(id).kind) {
            Some(Kind::File(data)) => serde_json::from_reader(std::io::BufReader::new(data.open()?.1))?,
            _ => serde_json::json!({}),
        })
    }

    /// Its files as a container has them.
    pub fn layer(&self) -> Tree {
        let mut files = self.files.clone();
        files.remove(Path::new(OWN_DIRECTORY));
        files
    }

    /// Whether the other is the same image, as far as both are known.
    pub fn is_same(&self, other: &Ran) -> anyhow::Result<bool> {
        if self.digest.is_some() && self.digest == other.digest {
            return Ok(true);
        }
        let mut layers = [self.layer(), other.layer()];
        for files in &mut layers {
            // The inner places come first, so that the outer ones remove them again.
            for place in Vec::from_iter(self.covered.union(&other.covered)).into_iter().rev() {
                files.remove(place);
                files.insert(place, Node::directory());
            }
        }
        Ok(self.config()? == other.config()? && first_difference(&layers[0], &layers[1])?.is_none())
    }

    /// Adds what another copy of the same image knows of it.
    pub fn complete_with(&mut self, other: &Ran) {
        let still_covered = Vec::from_iter(other.covered.iter().filter(|it| is_within(it, &self.covered)).cloned());
        for place in Vec::from_iter(self.covered.extract_if(.., |place| !is_within(place, &other.covered))) {
            self.files.remove(&place);
            match other.files.find(&place).map(|id| (id, other.files.node(id))) {
                Some((id, Node { kind: Kind::Directory(_), .. })) => self.files.graft(&place, &other.files, id),
                Some((id, node)) => {
                    let copy = self.files.insert(&place, node.clone());
                    self.files.set_extended(copy, other.files.extended(id).cloned().unwrap_or_default());
                }
                None => {}
            }
        }
        self.covered.extend(still_covered);
        self.digest = self.digest.take().or_else(|| other.digest.clone());
    }

    /// The image of this computer that it is, if there is one.
    pub fn find_in(&self, store: &Store) -> anyhow::Result<Option<Pulled>> {
        let is_related =
            |it: Reference| (it.registry, it.repository) == (self.name.registry.clone(), self.name.repository.clone());
        for image in store.list()?.into_iter().filter(|image| image.pinned().is_some_and(is_related)) {
            // One whose root image is gone or damaged is no candidate.
            let Ok(stored) = Ran::stored(self.name.clone(), &image, store) else { continue };
            if self.is_same(&stored)? {
                return Ok(Some(image));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The image as a VM has it, with a secret of the host at each of these places.
    fn mounted(places: &[&str]) -> Ran {
        let mut files = Tree::default();
        for path in ["/etc/app/main.conf", "/etc/app/more.conf", "/run/keep"] {
            files.insert(Path::new(path), Node::file(b"image".into()));
        }
        files.insert(Path::new("/var/run"), Node { kind: Kind::Link(b"/run".into()), ..Node::directory() });
        let host = tempfile::tempdir().unwrap();
        std::fs::write(host.path().join("secret"), "secret").unwrap();
        for place in places {
            let from = if place.ends_with(".conf") { host.path().join("secret") } else { host.path().into() };
            bind::add(&mut files, &from, Path::new(place)).unwrap();
        }
        Ran::whole("app:1".parse().unwrap(), None, files).without(&Vec::from_iter(places.iter().map(PathBuf::from)))
    }

    fn regular_files(image: &Ran) -> String {
        let files = image.layer();
        let regular = files.walk().filter_map(|(path, id)| match &files.node(id).kind {
            Kind::File(data) => Some(format!("{}={}", path.display(), data.read(99).unwrap().escape_ascii())),
            _ => None,
        });
        Vec::from_iter(regular).join(" ")
    }

    #[test]
    fn no_file_of_the_host_is_part_of_an_image() {
        let image = mounted(&["/etc/app/main.conf", "/var/run", "/new/key.conf", "/.lockstep/mounts/data/a.conf"]);
        assert_eq!(regular_files(&image), "/etc/app/more.conf=image");
        assert_eq!(image.covered, ["/etc/app/main.conf", "/new/key.conf", "/run"].map(PathBuf::from).into());
        let mut other = mounted(&[]);
        assert!(image.is_same(&other).unwrap() && other.is_same(&image).unwrap());
        other.files.insert(Path::new("/etc/app/more.conf"), Node::file(b"newer".into()));
        assert!(!image.is_same(&other).unwrap());
    }

    #[test]
    fn services_with_one_image_know_what_the_mounts_of_each_other_cover() {
        let images = [mounted(&["/etc/app", "/new/key.conf"]), mounted(&["/etc/app/main.conf", "/var/run"])];
        for [mut one, other] in [images.clone(), [images[1].clone(), images[0].clone()]] {
            assert!(one.is_same(&other).unwrap());
            one.complete_with(&other);
            assert_eq!(regular_files(&one), "/etc/app/more.conf=image /run/keep=image");
            assert_eq!(one.covered, [PathBuf::from("/etc/app/main.conf")].into());
        }
    }
}
