//! The files of a whole cluster open: its keys and roster, its arbiter's records, a named volume, a VM's output, and a
//! pulled image.

use support::computers::{Computers, Layout};
use support::eventually;

use crate::stored::RELEASES;

#[test]
fn a_cluster_starts_again_from_the_files_of_its_host() {
    for release in RELEASES.iter().filter(|release| release.has_roster) {
        let computers = Computers::up(Layout::RoutedWithSystemd, &["a"]);
        let unpack = format!("tar -xJf {} --strip-components", release.archive().display());
        computers.run("a", &format!("{unpack} 2 -C / ./cluster/etc/lockstep ./cluster/var/lib/lockstep"));
        computers.run("a", &format!("{unpack} 3 -C ~ ./cluster/home"));
        computers.run("a", "lockstep cluster start");

        // The VM's restart policy boots it. Each boot adds a mark to the volume, and prints all marks.
        let [first, second] = ["booted\n", "booted\nbooted\n"].map(|marks| format!("from the pulled image\n{marks}"));
        let output = eventually("the VM has booted again", || {
            let output = computers.start("a", "lockstep logs db 2>/dev/null").ends().ok()?;
            (output.matches("booted").count() >= 3).then_some(output)
        });
        assert_eq!(output, first + &second);

        // Its settings mean the same to this release, so to name them again changes nothing.
        let again = "lockstep update db -v data:/data:size=16M -e KEPT=secret --hostname kept -p 7000:7000";
        assert_eq!(computers.run("a", again), "db: nothing changes\n");
        let run = computers.run("a", "lockstep run --pull never -m 272 127.0.0.1:5000/program:1");
        assert!(run.contains("from the pulled image"), "{run}");
        assert!(computers.run("a", "lockstep cluster token").contains("lockstep cluster join 10.0.1.1 "));
    }
}
