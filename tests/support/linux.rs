//! Makes root images of this host's Linux programs, for guests in tests.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use lockstep_machine::machine::{Backend, root_image};
use lockstep_testbed::process;

/// Makes the root image of a program, and registers it in this process. Other test programs that run at the same time
/// use the same cache, so nothing in it may be removed.
fn image_of(maker: &Path, name: &str, program: &str, files: &[&str]) -> String {
    let cache = crate::scratch().join(name);
    fs::create_dir_all(&cache).expect("a directory");
    // The first run of a program makes its image, and each run marks it as used.
    let mut lockstep = process::lockstep_at(maker, ["run"]);
    lockstep.args(files.iter().flat_map(|file| ["--add", file])).args(["--", program, "--version"]);
    lockstep.env("XDG_CACHE_HOME", &cache).current_dir(&cache);
    process::Process::start("guest", lockstep, None).and_then(process::Process::succeeds).unwrap();
    let images = cache.join("lockstep/images").read_dir().expect("a directory of images").flatten();
    // If the program has changed since an earlier run, its old image is still there.
    let images = images.map(|entry| entry.path()).filter(|path| path.extension().is_some_and(|kind| kind == "img"));
    let image = images.max_by_key(|path| path.metadata().and_then(|found| found.modified()).ok()).expect("an image");
    root_image::open(&image).expect("it is a root image");
    image.display().to_string()
}

/// Makes a root image of a container image that declares a `VOLUME`. Its program ends at once.
pub fn image_with_volume(directory: &Path, volume: &str) -> String {
    let (saved, image) = (directory.join("saved"), directory.join("volume.img"));
    fs::create_dir(&saved).expect("a directory");
    let mut layer = tar::Builder::new(Vec::new());
    layer.append_path_with_name("/bin/busybox", "busybox").expect("busybox-static is installed");
    let config = serde_json::json!({ "config": { "Cmd": ["/busybox", "true"], "Volumes": { volume: {} } } });
    for (name, bytes) in [
        ("layer.tar", layer.into_inner().expect("an archive")),
        ("config.json", config.to_string().into()),
        ("manifest.json", br#"[{"Config":"config.json","Layers":["layer.tar"]}]"#.into()),
    ] {
        fs::write(saved.join(name), bytes).expect("a file");
    }
    assert!(process::lockstep(["image", "make"]).args([&image, &saved]).status().expect("lockstep runs").success());
    image.display().to_string()
}

/// The root image of an interpreter, with a source file at its path on this host.
pub fn image_with(interpreter: &str, source: &str) -> String {
    let name = interpreter.rsplit('/').next().unwrap_or(interpreter);
    image_of(&process::program(), name, interpreter, &[source])
}

/// The same, with iputils' `ping` and busybox.
pub fn image_with_pings(interpreter: &str, source: &str) -> String {
    image_of(&process::program(), "pings", interpreter, &[source, "/usr/bin/ping", "/usr/bin/busybox"])
}

/// The root image of Debian's redis-server.
pub fn redis_image() -> String {
    static IMAGE: OnceLock<String> = OnceLock::new();
    IMAGE.get_or_init(|| image_of(&process::program(), "redis", "redis-server", &[])).clone()
}

/// The root image of Debian's PostgreSQL.
pub fn postgres_image() -> String {
    static IMAGE: OnceLock<String> = OnceLock::new();
    IMAGE.get_or_init(|| image_of(&process::program(), "postgres", &postgres_program("postgres"), &[])).clone()
}

/// The same, made by another release of lockstep.
pub fn postgres_image_by(release: &Path) -> String {
    image_of(release, "postgres-released", &postgres_program("postgres"), &[])
}

/// The path of a PostgreSQL program. Debian does not put them into `PATH`.
pub fn postgres_program(name: &str) -> String {
    let versions = Path::new("/usr/lib/postgresql").read_dir().expect("PostgreSQL is installed");
    let newest: PathBuf = versions.flatten().map(|version| version.path()).max().expect("a version of it");
    newest.join("bin").join(name).display().to_string()
}

/// Makes a root image in `directory` with Debian's static busybox as `/bin/busybox` and `/bin/sh`, and these files.
pub fn busybox_image(directory: &Path, name: &str, files: &[(&str, &str)]) -> String {
    let (root, image) = (directory.join(name), directory.join(format!("{name}.img")).display().to_string());
    fs::create_dir_all(root.join("bin")).expect("a directory");
    fs::copy("/usr/bin/busybox", root.join("bin/busybox")).expect("busybox-static is installed");
    std::os::unix::fs::symlink("busybox", root.join("bin/sh")).expect("a link");
    files.iter().for_each(|(name, text)| fs::write(root.join(name), text).expect("a file"));
    let make = process::lockstep(["image", "make", &image, &root.display().to_string()]);
    process::Process::start("image", make, None).and_then(process::Process::succeeds).unwrap();
    image
}

/// Makes a root image in `directory` with this C program, linked statically, as `/program`.
pub fn compiled_image(directory: &Path, code: &str) -> String {
    let [root, source, image] = ["root", "program.c", "image"].map(|name| directory.join(name));
    fs::create_dir(&root).expect("a directory");
    fs::write(&source, code).expect("a file");
    let mut gcc = std::process::Command::new("gcc");
    assert!(gcc.args(["-O", "-static", "-o"]).args([&root.join("program"), &source]).status().expect("gcc").success());
    let made = process::lockstep(["image", "make"]).args([&image, &root]).output().expect("lockstep runs");
    assert!(made.status.success(), "{made:?}");
    image.display().to_string()
}

/// The same, unless `scripts/test-emulated` has brought the image of this `name`. Its hosts have no compiler.
pub fn brought_or_compiled_image(directory: &Path, name: &str, code: &str) -> String {
    std::env::var(format!("LOCKSTEP_{}_IMAGE", name.to_uppercase())).unwrap_or_else(|_| compiled_image(directory, code))
}

/// Whether guests run without hardware virtualisation here: on PVM, or on the back end `process`.
pub fn is_software() -> bool {
    Backend::current() == Backend::Process || Path::new("/sys/module/kvm_pvm").exists()
}

/// `program WHEN LINES` prints a chain of numbers: each line begins with the last one of the line before. 0 lines: no
/// end. The numbers come from generated code.
///
/// | `WHEN` | the code |
/// | --- | --- |
/// | `never` | returns a constant |
/// | `at-once` | has `rdtsc`, which is trapped, or else found by the kernel |
/// | `later` | is changed after its first run, to read the limit in the safepoint page |
///
/// The last one diverges on every host, because no instruction is to blame: only a replay has a limit that names the
/// next update of the clock.
pub const UNREPLAYABLE: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>
/* The vDSO begins with `mov r9d, PAGE; mov r8d, DOORBELL`. */
static unsigned address_of_limit(void) {
    char *at = (char *)getauxval(AT_SYSINFO_EHDR);
    while (memcmp(at, "\x41\xb9", 2) || memcmp(at + 6, "\x41\xb8", 2)) at++;
    return *(unsigned *)(at + 2) + 64;
}
static long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000000000 + now.tv_nsec;
}
int main(int count, char **words) {
    char *bytes = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    unsigned (*code)(void) = (void *)bytes;
    memcpy(bytes, "\xb8\x0f\x31\0\0\xc3", 6);
    if (!strcmp(words[1], "at-once")) memcpy(bytes, "\x0f\x31\xc3", 3);
    code();
    int is_later = !strcmp(words[1], "later");
    if (is_later) {
        memcpy(bytes, "\x8b\x04\x25....\xc3", 8);
        *(unsigned *)(bytes + 3) = address_of_limit();
    }
    for (unsigned lines = 0, before = 0, now; ++lines - 1 != atoi(words[2]) || !atoi(words[2]); before = now) {
        now = code();
        for (long end = is_later ? now_ns() + 1000000 : 0; end && now_ns() < end;) now = now * 31 + code();
        printf("%u %u\n", before, now);
        fflush(stdout);
        usleep(20000);
    }
}"#;

/// The number of lines in the output of [`UNREPLAYABLE`]. Panics if one contradicts the one before.
#[track_caller]
pub fn chain_length(output: &str) -> usize {
    let whole = output.split_inclusive('\n').filter(|line| line.ends_with('\n'));
    let links: Vec<(&str, &str)> = whole.filter_map(|line| line.trim().split_once(' ')).collect();
    assert!(links.windows(2).all(|pair| pair[0].1 == pair[1].0), "the chain is broken:\n{output}");
    links.len()
}
