//! Images that an operator gets from others: root images, archives and disks.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::Arc;

use lockstep_hypervisor::disk::image::Buffer;
use lockstep_hypervisor::disk::open::{Owner, open};
use lockstep_image::container::Config;
use lockstep_image::oci::Manifest;
use lockstep_image::program::check;
use lockstep_image::reference::Reference;
use lockstep_image::registry::Challenge;
use lockstep_image::tree::{Data, Tree};
use lockstep_image::{archive, container, erofs as root_image};

/// Reads an image's files, as before a program starts from it.
fn look_at(files: &Tree) {
    let _ = Config::of(files);
    let _ = check(files, "sh", "/bin:/usr/bin", "/");
}

/// A root image.
pub fn erofs(bytes: &[u8]) {
    let file = Arc::new(in_memory(bytes).into());
    if let Ok(files) = root_image::read(bytes, &file) {
        look_at(&files);
    }
}

/// An archive or a container image, as `lockstep image make` takes them.
pub fn tar(bytes: &[u8]) {
    let scratch = Path::new("/dev/shm");
    let data = Data::Part { file: Arc::new(in_memory(bytes).into()), offset: 0, length: bytes.len() as u64 };
    let mut files = Tree::default();
    if archive::unpack(&mut files, &data, false, scratch).is_ok() {
        let _ = container::unpack(&files, scratch);
        look_at(&files);
    }
}

/// What a registry sends besides layers, and the name of an image.
pub fn registry(bytes: &[u8]) {
    let _ = serde_json::from_slice(bytes).map(Manifest::content);
    let text = String::from_utf8_lossy(bytes);
    let _ = Challenge::parse(&text);
    if let Ok(name) = text.parse::<Reference>() {
        assert_eq!(name.to_string().parse(), Ok(name));
    }
}

/// A disk image.
pub fn qcow2(bytes: &[u8]) {
    let mut image = tempfile::Builder::new().tempfile_in("/dev/shm").expect("a file");
    image.write_all(bytes).expect("room for it");
    let disk = format!("{},format=qcow2,mode=separate,ro", image.path().display()).parse().expect("a disk");
    if let Ok(opened) = open(&disk, Owner::Alone("vm")) {
        let length = opened.image.size().min(64 << 10) as usize;
        let _ = opened.image.read(0, length, &mut Buffer::default());
        let _ = opened.image.read(opened.image.size() - 512, 512, &mut Buffer::default());
    }
}

fn in_memory(bytes: &[u8]) -> File {
    let mut file = tempfile::tempfile_in("/dev/shm").expect("a file");
    file.write_all(bytes).expect("room for it");
    file
}
