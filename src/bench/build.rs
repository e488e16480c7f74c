//! Passes the level of optimization to the crate: `lockstep bench` warns of figures from a build without any.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rustc-env=LOCKSTEP_OPT_LEVEL={}", std::env::var("OPT_LEVEL").expect("cargo sets it"));
}
