//! Guest images: those of releases still run, and the built-in ones name nothing of the machine that built them.

use std::fs;

use lockstep_hypervisor::status::kernel::Kernel;
use lockstep_machine::log::file::LogReader;

use crate::stored::RELEASES;

#[test]
fn built_in_images_have_no_path_of_the_building_machine() {
    let checkout = env!("CARGO_MANIFEST_DIR");
    // Cargo's home has the sources of dependencies, and a toolchain may have those of the standard library.
    for path in [checkout, "/registry/src/", "/git/checkouts/", "/rustlib/"] {
        for (name, image) in [("apps", lockstep_guests::IMAGE), ("linux", lockstep_guests::LINUX)] {
            let text = String::from_utf8_lossy(image);
            assert!(text.contains("src/lib.rs"), "the image names its sources");
            assert!(!text.contains(&format!("{}/", path.trim_end_matches('/'))), "the image `{name}` contains {path}");
        }
    }
}

#[test]
fn the_built_in_kernel_names_this_version() {
    assert_eq!(
        Kernel::of(lockstep_guests::LINUX),
        Kernel { is_ours: true, version: Some(env!("CARGO_PKG_VERSION").into()) }
    );
    for other in [lockstep_guests::IMAGE, &lockstep_guests::LINUX[..100], b""] {
        assert_eq!(Kernel::of(other), Kernel::default());
    }
}

#[test]
fn released_images_run_as_files() {
    for release in RELEASES {
        let stored = release.unpack(None);
        let image = |log| LogReader::open(&stored.path(log)).unwrap().boot().image.clone();
        fs::write(stored.path("apps.elf"), image("transcript.log")).unwrap();
        let output = stored.run("run --guest apps.elf -- transcript");
        assert!(output.contains("end lines=0"), "{output}");
        let output =
            stored.run("run --disk pair.img,cache=writeback --guest apps.elf -- disk verify seed=2 size=65536");
        assert!(output.contains("disk: verified 30 operations, ok"), "{output}");
        if release.has_store {
            let Kernel { is_ours, version } = Kernel::of(&image("linux.log"));
            assert!(is_ours && version.is_none_or(|version| version.starts_with(release.number)));
            fs::write(stored.path("linux.elf"), image("linux.log")).unwrap();
            let output = stored.run("run --guest linux.elf --root root.img -- /program");
            assert!(output.contains("from the root image"), "{output}");
        }
    }
}

#[test]
fn guests_that_are_gone_say_what_replaces_them() {
    let stored = RELEASES[0].unpack(None);
    for (guest, replacement) in [("http", "nginx"), ("kv -- port=7000 persist=1", "redis-server")] {
        let output = stored.start(&format!("run --guest {guest}")).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.lines().count() == 1, "{said}");
        assert!(said.contains(replacement) && said.contains("--guest FILE"), "{said}");
    }
}
