//! Builds the guest's image with the host's cargo, and passes its path to the crate.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The target of `cargo images` (`guest/.cargo/config.toml`).
const TARGET: &str = "x86_64-unknown-linux-gnu";

/// Settings of the outer build that the guest's build must not inherit: compiler flags, target directories, and
/// wrappers and job servers of the outer workspace.
const NOT_INHERITED: [&str; 9] = [
    "RUSTFLAGS",
    "CARGO_ENCODED_RUSTFLAGS",
    "CARGO_BUILD_RUSTFLAGS",
    "CARGO_TARGET_DIR",
    "CARGO_BUILD_TARGET_DIR",
    "RUSTC_WRAPPER",
    "CARGO_BUILD_RUSTC_WRAPPER",
    "RUSTC_WORKSPACE_WRAPPER",
    "CARGO_MAKEFLAGS",
];

/// Set by `scripts/demo`, which needs only the built-in applications.
const DEMO_BUILD: &str = "LOCKSTEP_DEMO_BUILD";

fn main() {
    let variable = |name: &str| env::var_os(name).unwrap_or_else(|| panic!("cargo sets {name}"));
    let guest = Path::new(&variable("CARGO_MANIFEST_DIR")).ancestors().nth(2).expect("the workspace").join("guest");
    println!("cargo::rerun-if-env-changed={DEMO_BUILD}");
    let is_demo = env::var_os(DEMO_BUILD).is_some();
    // All other builds use the same images, so they are built once for a target directory. This package's own
    // directory is TARGET/PROFILE/build/PACKAGE/out.
    let out_dir = PathBuf::from(variable("OUT_DIR"));
    let target_dir = out_dir
        .ancestors()
        .nth(if is_demo { 3 } else { 4 })
        .expect("OUT_DIR is below the target directory")
        .join("guest");

    // Ignore the `target` directory of a separate build of the guest.
    for source in guest.read_dir().expect("the guest's folder").map(|entry| entry.expect("an entry of it")) {
        if source.file_name() != "target" {
            println!("cargo::rerun-if-changed={}", source.path().display());
        }
    }

    let mut cargo = Command::new(variable("CARGO"));
    cargo.current_dir(&guest);
    cargo.args([if is_demo { "demo-image" } else { "images" }, "--target-dir"]).arg(&target_dir);
    for name in NOT_INHERITED {
        cargo.env_remove(name);
    }
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("CARGO_PROFILE_") {
            cargo.env_remove(name);
        }
    }
    let status = cargo.status().unwrap_or_else(|error| panic!("cannot run cargo for the guest: {error}"));
    assert!(status.success(), "the guest does not build ({status}); see cargo's messages above");

    let images = target_dir.join(TARGET).join("release");
    println!("cargo::rustc-env=LOCKSTEP_GUEST_ELF={}", images.join("lockstep-guest").display());
    let empty = out_dir.join("empty");
    std::fs::write(&empty, "").expect("OUT_DIR is writable");
    for (variable, image) in [
        ("LOCKSTEP_LINUX_ELF", "lockstep-linux"),
        ("LOCKSTEP_STRESS_ELF", "lockstep-stress"),
        ("LOCKSTEP_HELLO_ELF", "hello"),
    ] {
        println!("cargo::rustc-env={variable}={}", if is_demo { empty.clone() } else { images.join(image) }.display());
    }
}
