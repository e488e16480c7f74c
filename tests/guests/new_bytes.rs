//! Tests that an update builds and sends only what is new, and still gives the image that a first pull would.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use lockstep_image::delta::DeltaFile;
use lockstep_machine::machine::Backend;
use serde_json::json;
use support::registry::{Image, Layer};

use crate::compose::Project;
use crate::containers::{User, succeeded};

const LOG: (&str, &str) = ("LOCKSTEP_LOG", "lockstep_image=debug");
const CACHE: &str = ".cache/lockstep/images";

/// The files in a directory of the user's cache with names that end so.
fn cached(user: &User, directory: &str, end: &str) -> Vec<PathBuf> {
    let entries = user.home.path().join(CACHE).join(directory).read_dir().unwrap();
    Vec::from_iter(entries.map(|entry| entry.unwrap().path()).filter(|path| path.to_string_lossy().ends_with(end)))
}

fn contents(path: &Path) -> Vec<u8> {
    let file = DeltaFile::open(path).unwrap();
    let mut bytes = vec![0; file.length().unwrap() as usize];
    file.read_exact_at(&mut bytes, 0).unwrap();
    bytes
}

/// Changes the byte of a file at this fraction of its length, or that of its base.
fn damage(path: &Path, place: f64) {
    let file = DeltaFile::open(path).unwrap();
    let at = (file.length().unwrap() as f64 * place) as u64;
    let (piece, mut byte) = (file.pieces(at..at + 1).next().unwrap(), [0]);
    file.read_exact_at(&mut byte, at).unwrap();
    let stored = File::options().write(true).open(format!("/proc/self/fd/{}", piece.file.as_raw_fd())).unwrap();
    stored.write_all_at(&[byte[0].wrapping_add(1)], piece.part.start).unwrap();
}

/// Pushes and pulls an image, and compares it with that of a computer that has no other. Returns the number of layers
/// that were unpacked.
fn pull(user: &User, name: &str, layers: &[&Vec<u8>]) -> usize {
    user.registry.push(name, &Image { config: json!({}), layers: layers.iter().copied().cloned().collect() });
    let (_, said) = succeeded(user.run(&format!("image pull {name}"), &[LOG]));
    let fresh = tempfile::tempdir_in(&user.home).unwrap();
    succeeded(user.run(&format!("image pull {name}"), &[("XDG_CACHE_HOME", fresh.path().to_str().unwrap())]));
    let root = fresh.path().join("lockstep/images/pulled/roots").read_dir().unwrap().next().unwrap().unwrap();
    let own = user.home.path().join(CACHE).join("pulled/roots").join(root.file_name());
    assert!(contents(&own) == contents(&root.path()), "{name} has other bytes");
    said.matches("unpacks a layer").count()
}

#[test]
fn a_pull_unpacks_only_the_layers_that_no_intact_image_has() {
    let image = Image::busybox(json!({}));
    let (user, base) = (&User::with("other:1", &image), &image.layers[0]);
    let large = Vec::from_iter((0..100_001_u32).map(|at| (at % 251) as u8));
    let data = &Layer::default().file("srv/large", large).file("srv/old", "old").file("etc/hosts", "").zstd();
    let version = |text| Layer::default().file("version", text).gzip();
    let hiding = &Layer::default().file("srv/.wh.old", "").file("version", "1").gzip();

    assert_eq!(pull(user, "app:1", &[base, data, hiding]), 3);
    assert_eq!(pull(user, "app:2", &[base, data, hiding, &version("2")]), 1);
    assert_eq!(pull(user, "app:3", &[base, data, &version("3")]), 2, "no image has the file that was hidden");
    assert_eq!(pull(user, "app:4", &[data, base, data, &version("4")]), 1);
    cached(user, "pulled/roots", ".img").iter().for_each(|root| damage(root, 0.5));
    assert_eq!(pull(user, "app:5", &[base, data, &version("5")]), 3, "the images are damaged");
    cached(user, "pulled/layers", "").iter().for_each(|listing| damage(listing, 0.9));
    assert_eq!(pull(user, "app:6", &[base, data, &version("6")]), 3, "the listings are damaged");
}

#[test]
fn an_update_rewrites_and_sends_only_what_is_new_and_hashes_each_image_once() {
    const LARGE: usize = 32 << 20;
    // With so much code, an image gets an appendix.
    let program = |fill| [fs::read("/lib64/ld-linux-x86-64.so.2").unwrap(), vec![fill; LARGE]].concat();
    let base = Image::busybox(json!({ "Env": ["PATH=/bin"] })).with(Layer::default().file("large", program(1)).gzip());
    let project = Project(User::with("app:0", &base));
    let user = &project.0;
    let up = |version: u32, top: Layer| {
        user.registry
            .push(&format!("app:{version}"), &base.clone().with(top.file("version", version.to_string()).gzip()));
        let service = format!("{{image: 'app:{version}', mem_limit: 272m, stop_grace_period: 0s, command: sleep 999}}");
        user.write("compose.yaml", format!("name: shop\nservices:\n  app: {service}\n"));
        let (_, said) = succeeded(user.run("compose up -d", &[LOG]));
        assert_eq!(user.gets("compose exec app cat /version").0, version.to_string());
        said
    };
    let rewritten = |said: &str| said.matches("rewrites a program").count();
    let said = up(1, Layer::default());
    assert_eq!(rewritten(&said), 2, "{said}");

    let earlier = cached(user, "", ".img");
    let said = up(2, Layer::default());
    assert_eq!(rewritten(&said), 0, "{said}");
    let sent = said.lines().find(|line| line.contains("sending the image of `shop-app` (app:2) to "));
    assert!(sent.is_some_and(|line| line.contains(" KiB of ")), "{said}");
    let sizes = said.lines().filter_map(|line| line.split_once("digest of an image bytes=")?.1.parse::<usize>().ok());
    assert_eq!(sizes.filter(|&bytes| bytes > LARGE).count(), 4, "both versions, pulled and rewritten: {said}");
    let copied = cached(user, "", ".img").into_iter().find(|path| !earlier.contains(path)).unwrap();
    let pulled = cached(user, "pulled/roots", ".img")
        .into_iter()
        .max_by_key(|it| it.metadata().unwrap().modified().ok())
        .unwrap();
    let (_, files) = lockstep_machine::image::open(&pulled).unwrap();
    let computed = user.home.path().join("computed.img");
    lockstep_image::cache::write(&files, &computed, true).unwrap();
    assert!(contents(&copied) == fs::read(computed).unwrap(), "copied records are those of the rewriter");
    let is_delta = |path: &Path| path.metadata().unwrap().blocks() * 512 < LARGE as u64 / 4;
    assert_eq!([is_delta(&copied), is_delta(&pulled)], [Backend::current() == Backend::Kvm; 2]);

    let said = up(3, Layer::default().file("large", program(2)));
    assert_eq!(rewritten(&said), 1, "another program of the same length: {said}");
    cached(user, "", ".img").iter().for_each(|image| damage(image, 0.999));
    let said = up(4, Layer::default());
    assert_eq!(rewritten(&said), 2, "the records are damaged: {said}");
}
