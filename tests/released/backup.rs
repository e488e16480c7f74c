//! What `compose backup` has saved is restored in a new cluster, and its checksums still hold.

use std::fs;
use std::os::unix::fs::FileExt;

use lockstep_testbed::ensemble::{Arbiters, Kind};
use support::console::Console;

use crate::stored::{Stored, stored_since};

#[test]
fn a_project_gets_its_volume_back() {
    for stored in stored_since("0.6") {
        let arbiters = Arbiters::start(Kind::Lockstep, 1).unwrap();
        let arbiter = format!("--arbiter {}", arbiters.uri(""));
        let _node = stored.start(&format!("store {arbiter} --id 1 --listen 127.0.0.1:0 --nbd 127.0.0.1:0 --data new"));
        stored.run_when_ready(&format!("volume create other --size 1M --chain 1 {arbiter}"));
        let restore = format!("compose {arbiter} -f user/pod/compose.yaml restore");
        if stored.release.is_at_least("0.7") {
            a_damaged_copy_is_refused(&stored, &restore);
        }
        let said = stored.run(&format!("{restore} pod-backup"));
        let volume = said.strip_prefix("volume ").and_then(|rest| rest.strip_suffix(": restored\n")).expect(&said);

        // The first mark is that of the saved service.
        let host = "--name reader --start-alone --control 127.0.0.1:0 --channel 127.0.0.1:0";
        let host = stored.start(&format!("primary {arbiter} {host} -v {volume}:/data --root root.img -- /program"));
        let console = Console::attach(&[host.address("console").unwrap()], None);
        console.shows("from the directory\nbooted\nbooted\n");
    }
}

fn a_damaged_copy_is_refused(stored: &Stored, restore: &str) {
    let copy = stored.copy("pod-backup/*");
    let mut files = fs::read_dir(copy.path("")).unwrap().map(|entry| entry.unwrap().path());
    let image = files.find(|path| path.extension().is_some_and(|it| it == "img")).unwrap();
    let (file, mut first) = (fs::File::options().read(true).write(true).open(image).unwrap(), [0; 1]);
    file.read_exact_at(&mut first, 0).unwrap();
    file.write_all_at(&[!first[0]], 0).unwrap();
    let refusal = stored.start(&format!("{restore} {}", copy.path("").display())).succeeds().unwrap_err();
    assert!(format!("{refusal:#}").contains("checksum"), "{refusal:#}");
}
