//! Links a static Linux program without a C library. The rewriter finds its functions in the unwind tables.

fn main() {
    for argument in ["-nostartfiles", "-nostdlib", "-static", "-no-pie", "-Wl,--build-id=none", "-Wl,--eh-frame-hdr"] {
        println!("cargo::rustc-link-arg-bins={argument}");
    }
}
