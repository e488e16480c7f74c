//! Tests that `scripts/test` runs all tests, also after failures, and ends with the numbers of passed and failed tests.
//! It also reinstalls packages that another installation removes, and names the tests that it leaves out.
//!
//! The script is the real one. `cargo`, `apt-get` and the other programs are replaced.

use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::Command;

/// The commands that the script needs besides those that it installs.
const MACHINE: [&str; 14] =
    ["bash", "dirname", "env", "mktemp", "tee", "awk", "rm", "cat", "gcc", "unshare", "ip", "true", "sort", "wc"];
/// Commands that are already installed. They do nothing here.
const INSTALLED: [&str; 39] = [
    "curl",
    "mosquitto_sub",
    "systemd-nspawn",
    "pgrep",
    "buildah",
    "promtool",
    "docker-registry",
    "dpkg-shlibdeps",
    "skopeo",
    "zstd",
    "lz4",
    "ssh",
    "chrt",
    "bochs-bin",
    "xorriso",
    "xz",
    "busybox",
    "strip",
    "tc",
    "iptables",
    "ping",
    "redis-server",
    "redis-cli",
    "qemu-img",
    "mke2fs",
    "fsck.erofs",
    "nbdinfo",
    "nbdkit",
    "fio",
    "javac",
    "nginx",
    "memcached",
    "caddy",
    "node",
    "etcd",
    "etcdctl",
    "openssl",
    "chromium",
    "gdb",
];

const TIERS: &str =
    "pairs * kvm\npairs short:: kvm quick\npairs pure:: quick\npairs slow:: long\npairs slow::f long ci\n";

/// A `cargo` whose suite `pairs` has four tests and two long ones, which pass.
const FOUR_TESTS: &str = r#"case "$*" in
    *pairs*--list*) printf '%s: test\n' long::a long::pure::b pure::c short::d slow::e slow::f ;;
    *pairs*--exact*) all=$*; set -- ${all#*--exact}; echo "ran: $*"; echo "test result: ok. $# passed; 0 failed" ;;
    esac"#;

const WITHOUT_KVM: &str = "mount -t tmpfs tmpfs /dev && mknod /dev/null c 1 3 && ln -s /proc/self/fd /dev/fd";

/// The script only looks whether it may open the device.
fn with_kvm() -> String {
    format!("{WITHOUT_KVM} && : >/dev/kvm")
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

fn program(directory: &Path, name: &str, text: &str) {
    let path = directory.join(name);
    std::fs::write(&path, format!("#!/bin/bash\n{text}\n")).expect("a file");
    std::fs::set_permissions(&path, PermissionsExt::from_mode(0o755)).expect("its mode");
}

/// Runs the script in an environment without QEMU in which `cargo` is this program. Returns the output and the exit
/// status. The tests on the other kinds of KVM use the same program. The script runs it once to build, and then once for
/// each part of the tests.
fn run(cargo: &str) -> (String, Option<i32>) {
    run_after(&with_kvm(), "test", cargo)
}

/// The same for a script with its arguments, in a mount namespace that `setup` has prepared.
fn run_after(setup: &str, script: &str, cargo: &str) -> (String, Option<i32>) {
    let machine = tempfile::tempdir().expect("a directory");
    let here = machine.path();
    for name in MACHINE {
        let real = ["/bin", "/usr/sbin"].map(|folder| Path::new(folder).join(name));
        symlink(real.iter().find(|path| path.exists()).unwrap_or_else(|| panic!("no {name}")), here.join(name))
            .expect("a link");
    }
    INSTALLED.iter().for_each(|name| program(here, name, ""));
    program(here, "id", "echo 1000");
    // Replace `sudo`, so that nothing on this machine is changed.
    program(
        here,
        "sudo",
        r#"here=$(dirname "$0")
        case "$*" in
        *install*qemu-system-x86*) rm "$here/qemu-img"; echo : >"$here/qemu-system-x86_64" ;;
        *install*qemu-utils*) echo : >"$here/qemu-img" ;;
        tee*) cat >/dev/null ;;
        esac
        /bin/chmod +x "$here"/qemu-* 2>/dev/null || true"#,
    );
    program(here, "cargo", cargo);
    // Copy the script into a new directory, because it runs other scripts beside it.
    let scripts = here.join("scripts");
    std::fs::create_dir(&scripts).expect("a directory");
    std::fs::copy(root().join("scripts/test"), scripts.join("test")).expect("a copy");
    std::fs::create_dir(here.join("tests")).expect("a directory");
    std::fs::write(here.join("tests/tiers.txt"), TIERS).expect("a file");
    std::fs::create_dir(here.join("target")).expect("a directory");
    std::fs::write(here.join("target/docker-seccomp.json"), "{}").expect("a file");
    program(&scripts, "test-emulated", cargo);
    program(&scripts, "test-stock", "true");
    let output = Command::new("unshare")
        .args(["--mount", "sh", "-c", &format!("{setup} && PATH=$0 exec bash \"$0\"/scripts/{script}")])
        .arg(here)
        .env_remove("LOCKSTEP_BACKEND")
        .output()
        .expect("unshare");
    let said = String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr);
    (said, output.status.code())
}

#[test]
fn every_suite_of_the_workspace_is_in_a_group() {
    let metadata =
        Command::new(env!("CARGO")).args(["metadata", "--no-deps", "--offline"]).current_dir(root()).output();
    let metadata: serde_json::Value = serde_json::from_slice(&metadata.expect("cargo").stdout).expect("JSON");
    let script = std::fs::read_to_string(root().join("scripts/test")).expect("the script");
    let listed =
        Vec::from_iter(script.lines().filter_map(|line| line.strip_prefix("    run ")).flat_map(|it| it.split(' ')));
    let targets = metadata["packages"].as_array().unwrap().iter().flat_map(|it| it["targets"].as_array().unwrap());
    let suites =
        targets.filter(|it| it["kind"][0] == "test" && it["test"] == true).map(|it| it["name"].as_str().unwrap());
    let (found, omitted): (Vec<_>, Vec<_>) = suites.partition(|suite| listed.contains(suite));
    assert!(omitted.is_empty() && !found.is_empty(), "scripts/test does not run {omitted:?}");
}

#[test]
fn what_an_installation_removes_is_installed_as_well() {
    let (said, status) = run("echo 'test result: ok. 2 passed; 0 failed; 0 ignored'");
    assert!(said.contains("installing qemu-system-x86\n") && said.contains("installing qemu-utils\n"), "{said}");
    let parts = said.matches("test result: ok").count() - 1;
    assert!(said.ends_with(&format!("\n{} passed, 0 failed\n", 2 * parts)), "{status:?}: {said}");
    assert!(parts > 1 && status == Some(0), "{status:?}: {said}");
}

#[test]
fn failures_stop_nothing_and_are_named_at_the_end() {
    let (said, status) = run(r#"cat <<'END'
     Running unittests src/lib.rs (target/debug/deps/lockstep-1)
test a ... ok
test result: ok. 1 passed; 0 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s
     Running tests/one.rs (target/debug/deps/one-1)
test b::c ... FAILED

failures:

---- b::c stdout ----
    a line of its own

failures:
    b::c

test result: FAILED. 3 passed; 1 failed; 0 ignored; 0 measured; 0 filtered out; finished in 0.00s
     Running tests/two.rs (target/debug/deps/two-1)
test d ...
END
exit 101"#);
    let end = "failed: tests/one.rs: b::c\nfailed: tests/two.rs, which ended before its tests did\n";
    let parts = said.matches("Running tests/two.rs").count() - 1;
    let summary = format!("{}{} passed, {} failed\n", end.repeat(parts), 4 * parts, 2 * parts);
    assert!(said.ends_with(&summary) && parts > 1 && status == Some(1), "{status:?}: {said}");
}

#[test]
fn a_build_that_fails_is_a_failure() {
    let (said, status) = run("exit 101");
    assert!(said.ends_with("\n0 passed, 1 failed\n") && status == Some(1), "{status:?}: {said}");
}

#[test]
fn the_quick_tests_install_nothing() {
    let (said, status) = run_after(&with_kvm(), "test --quick", FOUR_TESTS);
    assert!(said.contains("ran: pure::c short::d\n") && !said.contains("installing"), "{said}");
    assert!(said.ends_with("\n2 passed, 0 failed, 2 left out\n") && status == Some(0), "{status:?}: {said}");
}

#[test]
fn the_long_tests_run_only_on_request() {
    let (said, _) = run(FOUR_TESTS);
    assert!(said.contains("ran: long::a long::pure::b pure::c short::d\n"), "{said}");
    let (said, status) = run_after(&with_kvm(), "test --long", FOUR_TESTS);
    assert!(said.contains("ran: slow::e slow::f\n") && said.ends_with("\n2 passed, 0 failed\n"), "{status:?}: {said}");
    let (said, status) = run_after(&with_kvm(), "test --ci", FOUR_TESTS);
    assert!(said.contains("ran: slow::f\n") && said.ends_with("\n1 passed, 0 failed\n"), "{status:?}: {said}");
}

#[test]
fn without_kvm_the_tests_that_need_it_are_named() {
    let (said, status) = run_after(WITHOUT_KVM, "test", FOUR_TESTS);
    let left = "left out, because there is no /dev/kvm: pairs";
    let end = format!("{left} long (2)\n{left} short (1)\n1 passed, 0 failed, 3 left out\n");
    assert!(said.contains("ran: pure::c\n") && said.contains(&end) && status == Some(0), "{status:?}: {said}");
}

/// The names of the suites that the script runs.
fn suites() -> Vec<String> {
    let script = std::fs::read_to_string(root().join("scripts/test")).expect("the script");
    let lists = script.lines().filter_map(|line| line.trim().strip_prefix("run "));
    lists.flat_map(str::split_whitespace).map(str::to_owned).collect()
}

#[test]
fn tiers_name_suites_and_modules_that_exist() {
    let (tiers, suites) = (std::fs::read_to_string(root().join("tests/tiers.txt")).expect("the table"), suites());
    for row in tiers.lines().filter(|row| !row.is_empty() && !row.starts_with('#')) {
        let words: Vec<&str> = row.split_whitespace().collect();
        assert!(suites.iter().any(|suite| suite == words[0]), "{row}");
        assert!(words[2..].iter().all(|word| ["kvm", "conda", "quick", "long", "ci"].contains(word)), "{row}");
        // The suites of other crates are not in this directory.
        if let Ok(main) = std::fs::read_to_string(root().join("tests").join(words[0]).join("main.rs")) {
            assert!(words[1] == "*" || main.contains(&format!("mod {}", words[1].split(':').next().unwrap())), "{row}");
        }
    }
}

/// The script names the test programs, because it runs some of them beside the others.
#[test]
fn no_test_program_is_forgotten() {
    let (root, suites) = (root(), suites());
    let crates = std::fs::read_dir(root.join("src")).expect("the crates").flatten().map(|entry| entry.path());
    let entries =
        crates.chain([root.into(), root.join("tests/fuzz")]).map(|path| std::fs::read_dir(path.join("tests")));
    for entry in entries.flatten().flatten().flatten() {
        let path = entry.path();
        let is_program = path.join("main.rs").exists() || path.extension().is_some_and(|kind| kind == "rs");
        let name = path.file_stem().expect("a name").to_string_lossy();
        let is_run = suites.iter().any(|suite| *suite == name);
        assert!(!is_program || is_run, "scripts/test does not run {name}");
    }
}
