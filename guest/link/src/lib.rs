//! Links a package's binaries as bootable guests. A build script only has to call [`guest`].

/// Links the calling package's binaries as static PVH images at 1 MiB, without the host's start-up code and libraries.
/// Call it from a build script.
pub fn guest() {
    guest_with(&[]);
}

/// The same, with values for symbols of the linker script: `image_base` (the address of the image, instead of 1 MiB),
/// `image_window` (its virtual address, if that differs: only 2032 MiB), and `heap_limit` (the maximum end of its heap)
/// or `heap_bytes` (its maximum size). `stack_bytes` replaces the stack's 256 KiB.
pub fn guest_with(symbols: &[(&str, u64)]) {
    for (name, value) in symbols {
        println!("cargo::rustc-link-arg-bins=-Wl,--defsym={name}={value:#x}");
    }
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/link.ld");
    println!("cargo::rerun-if-changed={script}");
    let script = format!("-Wl,-T,{script}");
    for argument in [
        "-nostartfiles",
        "-nostdlib",
        "-static",
        "-no-pie",
        // No build ID, so that the image depends only on its sources; sections are page aligned, as in the linker
        // script.
        "-Wl,--build-id=none",
        "-Wl,-z,max-page-size=4096",
        "-Wl,-z,norelro",
        &script,
    ] {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
}
