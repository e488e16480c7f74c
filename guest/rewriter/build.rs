//! Hashes the rewriter's sources. A kernel uses only those stored results that its own rewriter would compute.

use std::fs;

fn main() {
    println!("cargo::rerun-if-changed=src");
    let entries = fs::read_dir("src").expect("the sources").map(|entry| entry.expect("a source").path());
    let mut sources = Vec::from_iter(entries.filter(|path| path.extension().is_some_and(|kind| kind == "rs")));
    sources.sort();
    let bytes = sources.iter().flat_map(|path| fs::read(path).expect("a source"));
    // FNV-1a, which is the same with every compiler.
    let hash =
        bytes.fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3));
    println!("cargo::rustc-env=SOURCES_HASH={hash:016x}");
}
