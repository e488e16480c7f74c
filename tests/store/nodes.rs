//! The storage nodes of a test.

use lockstep_testbed::process::run;
use lockstep_testbed::site::{Namespace, Site};
use lockstep_testbed::store::Store;

/// Starts three nodes with the volume `v`, on loopback or in a site.
#[track_caller]
pub fn start(site: Option<&Site>, size: &str) -> Store {
    start_with(site, size, "")
}

/// The same, with more options for each node.
#[track_caller]
pub fn start_with(site: Option<&Site>, size: &str, options: &str) -> Store {
    let files = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a temporary directory");
    Store::start_with(site, files, size, options).unwrap()
}

/// Copies an image to the new volume `v`, from another host.
#[track_caller]
pub fn fill(store: &Store, host: &Namespace, image: &str) {
    let [keys, volume] = store.nbd_with_keys(0, store.files.path()).unwrap();
    let convert = format!("convert {keys} -n --target-is-zero -f raw --target-image-opts {image} {volume}");
    run(&format!("ip netns exec {host} qemu-img {convert}")).unwrap();
}
