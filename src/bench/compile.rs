//! Measures the cost of protection for a guest that compiles C programs: the examples of zlib, with `gcc -O2`.

use std::path::Path;

use anyhow::ensure;

use super::report::{Row, Target};
use super::{Bench, protected};

pub const NAME: &str = "compile";

const SOURCES: &str = "/usr/share/doc/zlib1g-dev/examples";
/// Each round compiles and links one of them, and prints what [`protected::compare`] counts.
const PROGRAMS: [&str; 5] = ["enough", "fitblk", "gun", "gzappend", "zpipe"];

pub fn run(bench: &Bench) -> anyhow::Result<Vec<Row>> {
    let is_installed = Path::new(SOURCES).join("gun.c").exists() && Path::new("/usr/bin/gcc").exists();
    ensure!(is_installed, "gcc compiles the programs in {SOURCES}: install gcc and zlib1g-dev");
    bench.say(NAME);
    let scratch = tempfile::tempdir()?;
    let script = scratch.path().join("compile.sh");
    let programs = PROGRAMS.join(" ");
    let round = format!("gcc -O2 -o /tmp/$p {SOURCES}/$p.c -lz; n=$((n + 1)); echo compute $n $p");
    std::fs::write(&script, format!("set -e; n=0; while :; do for p in {programs}; do {round}; done; done"))?;
    let needed = ["/usr/bin/gcc", SOURCES, "/usr/include", "/usr/lib/x86_64-linux-gnu/libz.so"];
    let guest = format!("--add {} -- /bin/sh {}", needed.join(" --add "), script.display());
    let (samples, rounds) = (bench.size(1, 5), bench.size(2, 4) * PROGRAMS.len() as u64);
    let compared = protected::compare(bench, &guest, samples, rounds)?;
    Ok(vec![
        Row::new(NAME, "gcc protected / unprotected, by CPU time", compared.by_cpu_time(), "")
            .target(Target::AtLeast(0.9))
            .note(compared.cost("program")),
        Row::new(NAME, "  the same by wall clock", compared.by_wall_clock(), "")
            .note(format!("{samples} samples each of {rounds} programs; both hosts share the processors")),
    ])
}
