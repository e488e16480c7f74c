//! Tests the runner on a small project, with the real cargo and git.
#![allow(clippy::disallowed_methods, reason = "tests are the outside world")]

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

struct Project(tempfile::TempDir);

impl Project {
    /// The root has the suites `one` and `two`, and uses the library `low`. `guest` is the second workspace.
    fn new(tiers: &str) -> Self {
        let project = Project(tempfile::tempdir().unwrap());
        for (directory, name, more) in [
            (".", "root", "[dependencies]\nlow.path = 'low'\n[workspace]\nexclude = ['guest']"),
            ("low", "low", ""),
            ("guest", "guest", "[workspace]"),
        ] {
            let manifest = format!("[package]\nname = '{name}'\nedition = '2024'\n{more}");
            project.write(&format!("{directory}/Cargo.toml"), &manifest);
            project.write(&format!("{directory}/src/lib.rs"), "#[test] fn own() {}");
        }
        project.write("tests/one.rs", "#[test] fn a() {} #[test] fn b() {} #[test] fn c() {} #[test] fn d() {}");
        project.write("tests/two.rs", "#[test] fn e() {}");
        project.write("tests/tiers.txt", tiers);
        project.shell("cargo generate-lockfile -q --offline; cd guest; cargo generate-lockfile -q --offline");
        project
    }

    fn write(&self, path: &str, text: &str) {
        let path = self.0.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn command(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("LOCKSTEP")) {
            command.env_remove(name);
        }
        command.env_remove("PROPTEST_CASES").env("XDG_CACHE_HOME", self.0.path().join("target/cache"));
        command.current_dir(&self.0).env("LOCKSTEP_BACKEND", "process");
        command.env_remove("CARGO_TARGET_DIR").env_remove("CARGO_BUILD_RUSTC_WORKSPACE_WRAPPER");
        command
    }

    #[track_caller]
    fn shell(&self, script: &str) {
        assert!(self.command("sh").args(["-ec", script]).status().unwrap().success(), "{script}");
    }

    fn runner(&self, arguments: &str) -> Command {
        let mut runner = self.command(env!("CARGO_BIN_EXE_test-runner"));
        runner.args(arguments.split(' '));
        runner
    }

    #[track_caller]
    fn run(&self, arguments: &str, status: i32) -> String {
        let output = self.runner(arguments).output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// The names of the tests of a successful run.
    #[track_caller]
    fn passed(&self, arguments: &str) -> String {
        passed_in(&self.run(arguments, 0))
    }
}

fn passed_in(said: &str) -> String {
    let lines = said.lines().filter(|line| line.starts_with("ok "));
    let mut names = Vec::from_iter(lines.filter_map(|line| line.rsplit(' ').next()));
    names.sort_unstable();
    names.join(" ")
}

#[test]
fn each_mode_runs_its_tiers() {
    let tiers = "one * basic quick\none b standard not-quick\none c release not-quick promise\none d promise long";
    let project = Project::new(&format!("unit * basic\n{tiers}\nscripts s $ true"));
    assert_eq!(project.passed("basic"), "a guest::own low::own root::own");
    assert_eq!(project.passed("standard-but-basic"), "b e s");
    assert_eq!(project.passed("standard"), "a b e guest::own low::own root::own s");
    assert_eq!(project.passed("all-but-basic"), "b c e s");
    assert_eq!(project.passed("all"), "a b c e guest::own low::own root::own s");
    assert_eq!(project.passed("quick"), "a");
    assert_eq!(project.passed("ci"), "c");
    assert_eq!(project.passed("long"), "c d");
}

#[test]
fn a_crate_is_tested_without_those_that_use_it() {
    let project = Project::new("unit * quick\none * quick\nscripts s quick $ true");
    project.write("src/lib.rs", "no Rust");
    assert_eq!(project.passed("crate low"), "low::own");
    assert!(project.run("crate lwo", 1).contains("there is no crate `lwo`"));
}

#[test]
fn only_long_tests_get_the_release_build() {
    let tiers = "scripts short optimized $ [ -z \"$LOCKSTEP\" ]\nscripts long release optimized $ \"$LOCKSTEP\"";
    let project = Project::new(tiers);
    project.write("src/main.rs", "fn main() { assert!(!cfg!(debug_assertions)) }");
    assert!(project.passed("standard").contains("short"));
    assert!(!project.0.path().join("target/release").exists());
    assert!(project.passed("all").contains("long"));
}

#[test]
fn the_release_check_runs_what_has_not_passed_on_these_sources() {
    let tiers = "one a docs=docs/guide\none b kvm\none c release\none d long\nscripts s release $ [ -e target/mended ]";
    let project = Project::new(tiers);
    let scripts = concat!(env!("CARGO_MANIFEST_DIR"), "/../../scripts");
    project.shell(&format!("mkdir scripts; cp {scripts}/release-check {scripts}/source-hash {scripts}/*.sh scripts"));
    project.write(".gitignore", "target");
    project.shell("git init -q");
    let run = |mode: &str, rest: &str| {
        let mut bash = project.command("bash");
        let directory = bash.args(["-c", ". scripts/test-environment.sh; printf %s $passes"]).output().unwrap().stdout;
        let said = project.runner(&format!("{mode} --passes {}{rest}", String::from_utf8(directory).unwrap())).output();
        passed_in(&String::from_utf8(said.unwrap().stdout).unwrap())
    };
    let missing = |status: i32| {
        let output = project.command("scripts/release-check").arg("--missing").output().unwrap();
        assert_eq!(output.status.code(), Some(status), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(missing(1).contains("all of it is missing"));
    assert!(!project.0.path().join("target").exists(), "it builds nothing");

    assert_eq!(run("standard", ""), "a e guest::own low::own root::own");
    assert_eq!(run("all", " --resume scripts"), "");
    let said = missing(1);
    assert!(said.starts_with("left out, because they need KVM: one b\nfailed: scripts s\nnot run: one c\n"), "{said}");
    project.write("target/mended", "");
    assert_eq!(run("all", " --resume"), "c s");
    assert!(missing(0).contains("0 missing and 7 passed"));

    project.write("docs/unread", "");
    assert_eq!(run("all", " --resume"), "");
    project.write("docs/guide/read", "");
    assert!(missing(1).contains("not run: one a\nrelease-check: 1 missing"));
    assert_eq!(run("all", " --resume"), "a");

    // A later failure takes the pass back.
    project.shell("rm target/mended");
    run("all", "");
    assert!(missing(1).contains("failed: scripts s\nrelease-check: 1 missing"));

    project.write("low/src/new.rs", "");
    assert!(missing(1).contains("all of it is missing"));
    assert_eq!(run("all", " --resume"), "a c e guest::own low::own root::own");
    assert!(project.run("all --passes target/passes --resume typo", 1).contains("begins with `typo`"));
    let weakened = project.command("scripts/release-check").env("LOCKSTEP_ROUNDS", "1").output().unwrap();
    assert!(String::from_utf8_lossy(&weakened.stderr).contains("LOCKSTEP_ROUNDS is set"), "{weakened:?}");
}

#[test]
fn what_is_left_out_is_named_and_not_built() {
    let project = Project::new("one * basic\none b kvm\none c standard");
    project.write("tests/two.rs", "no Rust");
    let said = project.run("basic", 0);
    assert!(said.contains("(`scripts/test --standard`): one (1), two (all), unit guest (all)"), "{said}");
    assert!(said.ends_with("they need KVM: one b\n2 passed, 0 failed, 2 left out\n"), "{said}");
    let times = fs::read_to_string(project.0.path().join("target/test-results/basic/times.tsv")).unwrap();
    assert!(times.contains("one\ta\tok\t") && times.contains("one\tc\tleft out"), "{times}");
    assert!(project.run("all", 1).contains("\n0 passed, 1 failed"), "a build that fails is a failure");
}

#[test]
fn a_package_without_tests_is_not_built_for_them() {
    let project = Project::new("unit * basic");
    project.write("low/Cargo.toml", "package.name = 'low'\nlib.test = false");
    project.write("low/src/lib.rs", "#[cfg(test)] compile_error!(\"it has no tests\");");
    assert_eq!(project.passed("basic"), "guest::own root::own");
}

#[test]
fn failures_stop_nothing_and_are_named_at_the_end() {
    let project = Project::new("one * basic\none renamed long\nscripts s basic $ false; true");
    let tests = "#[test] fn a() { panic!(\"why\") } #[test] fn b() { std::process::abort() } #[test] fn c() {}";
    project.write("tests/one.rs", tests);
    let said = project.run("basic", 1);
    for part in ["  | why", "failed: one a (", "failed: one b (signal", "failed: scripts s", "matches `one renamed`"] {
        assert!(said.contains(part), "{part}: {said}");
    }
    assert!(said.ends_with("\n1 passed, 4 failed\n"), "{said}");
    assert!(said.split_once("the slowest tests").is_some_and(|(_, summary)| summary.contains("  | why")), "{said}");
    project.write("tests/tiers.txt", "\none * basci");
    assert!(project.run("basic", 1).contains("tests/tiers.txt:2: there is no property `basci`"));
}

#[test]
fn a_time_out_or_an_interruption_ends_all_processes_of_a_test() {
    let hangs = "scripts hangs basic $ flock lock sh -c ': >started; sleep 9999' & wait";
    let project = Project::new(hangs);
    assert!(project.run("basic --timeout 1", 1).contains("failed: scripts hangs (terminated after"));
    project.shell("flock --wait 60 lock rm -f started");

    project
        .write("tests/tiers.txt", &format!("{hangs}\nscripts sees basic $ until [ -e started ]; do sleep 0.1; done"));
    let mut runner = project.runner("basic").stdout(Stdio::piped()).spawn().unwrap();
    let (mut output, mut said) = (BufReader::new(runner.stdout.take().unwrap()), String::new());
    output.read_line(&mut said).unwrap();
    kill(Pid::from_raw(runner.id() as i32), Signal::SIGTERM).unwrap();
    output.read_to_string(&mut said).unwrap();
    assert!(!runner.wait().unwrap().success() && said.contains("interrupted"), "{said}");
    project.shell("flock --wait 60 lock true");
}

#[test]
fn groups_slots_and_orders_keep_tests_apart() {
    let project = Project::new("");
    let alone = "mkdir lock; sleep 0.3; rmdir lock";
    for (x, y) in [("group=g", "group=g idle"), ("slots=9999", ""), ("after=y", "")] {
        project.write("tests/tiers.txt", &format!("scripts x basic {x} $ {alone}\nscripts y basic {y} $ {alone}"));
        assert_eq!(project.passed("basic"), "x y");
    }
}

#[test]
fn a_change_selects_the_tests_that_it_can_affect() {
    let project = Project::new("one a docs\nscripts s $ true");
    project.write("tests/two.rs", "#[test] fn e() { let _ = include_str!(\"../included.md\"); }");
    project.write("included.md", "");
    project.write(".gitignore", "target");
    project.shell("git init -q; git add .; git -c user.name=test -c user.email=test@localhost commit -qm Start");
    assert_eq!(project.passed("all --since HEAD"), "");
    for (file, tests) in [
        ("README.md", "a"),
        ("included.md", "a e"),
        ("tests/two.rs", "e"),
        ("src/lib.rs", "a b c d e root::own s"),
        ("low/src/lib.rs", "a b c d e low::own root::own s"),
        ("guest/src/lib.rs", "a b c d e guest::own root::own s"),
        ("unknown", "a b c d e guest::own low::own root::own s"),
    ] {
        project.shell(&format!("git checkout -q .; git clean -qf; echo >>{file}"));
        assert_eq!(project.passed("all --since HEAD"), tests, "{file}");
    }
}
