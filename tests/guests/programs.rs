//! Tests that common programs from Debian packages work unchanged in the guest. Each runs its script in `programs/`
//! while it is recorded, and replays with equal digests. `LOCKSTEP_REPLAYS` sets the number of replays, and
//! `LOCKSTEP_SECONDS` the duration of `pgbench` (`scripts/campaign programs`).

use std::path::Path;
use std::process::{Command, Output, Stdio};

use support::linux::postgres_program;
use support::{count_from, lockstep_path};

/// Records a command and replays it. `beside` are other programs that it needs.
#[track_caller]
fn works(command: &[&str], beside: &[&str]) {
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("program.log").display().to_string();
    let lockstep = |arguments: &[&str]| -> Output {
        let mut lockstep = Command::new(lockstep_path());
        lockstep.args(arguments).env("XDG_CACHE_HOME", directory.path()).stdin(Stdio::null());
        lockstep.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/guests/programs"));
        lockstep.output().expect("lockstep can be started")
    };
    let told = |output: &Output| {
        let text = [&output.stdout[..], &output.stderr].map(String::from_utf8_lossy);
        format!("{}: {}{}", output.status, text[0], text[1])
    };
    let record = ["record", "--log", &log, "--digest-interval", "50", "--memory", "1024"];
    let beside: Vec<&str> = beside.iter().flat_map(|program| ["--add", program]).collect();
    let recorded = lockstep(&[&record[..], &beside, &["--"], command].concat());
    let said = String::from_utf8_lossy(&recorded.stdout);
    assert!(recorded.status.success() && said.trim_end().ends_with("done"), "{}", told(&recorded));
    for replay in 0..count_from("LOCKSTEP_REPLAYS", 1) {
        let replayed = lockstep(&["replay", &log]);
        let result = String::from_utf8_lossy(&replayed.stdout);
        let equivalent =
            replayed.status.success() && result.starts_with("equivalent") && !result.contains(" 0 digests");
        assert!(equivalent, "replay {replay}: {}", told(&replayed));
        println!("{command:?}: {result}");
    }
}

const PYTHON: &str = "/usr/bin/python3";

#[test]
fn python() {
    works(&[PYTHON, "python.py"], &[]);
}

/// Debian chooses its BLAS through a link in /etc/alternatives, which no package lists.
#[test]
fn numpy() {
    let product = "import numpy; m = numpy.ones((64, 64)); assert (m @ m).sum() == 64 ** 3; print('done')";
    works(&[PYTHON, "-c", product], &["f2py3"]);
}

#[test]
fn redis() {
    works(&["bash", "redis.sh"], &["redis-server", "redis-cli", "redis-benchmark"]);
}

#[test]
fn postgres() {
    let programs = ["postgres", "initdb", "pgbench", "psql"].map(postgres_program);
    let directory = Path::new(&programs[0]).parent().expect("a program is in a directory").to_string_lossy();
    let seconds = count_from("LOCKSTEP_SECONDS", 1).to_string();
    let beside: Vec<&str> = programs.iter().map(String::as_str).chain(["setpriv"]).collect();
    works(&["bash", "postgres.sh", &directory, &seconds], &beside);
}

#[test]
fn nginx() {
    works(&["bash", "nginx.sh"], &["nginx", PYTHON]);
}

#[test]
fn memcached() {
    works(&[PYTHON, "memcached.py"], &["memcached"]);
}

#[test]
fn caddy_written_in_go() {
    works(&["bash", "caddy.sh"], &["caddy", PYTHON]);
}

#[test]
fn node() {
    works(&["node", "node.js"], &[]);
}

#[test]
fn java() {
    works(&["java", "Threads.java"], &[]);
}

#[test]
fn java_saves_its_registers_through_the_kernel() {
    let directory = tempfile::tempdir().expect("a directory");
    let library = directory.path().join("saves.so").display().to_string();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/programs/java_saves.c");
    assert!(Command::new("gcc").args(["-shared", "-fPIC", "-o", &library, source]).status().expect("gcc").success());
    works(&["env", &format!("LD_PRELOAD={library}"), "java", "-version"], &["java", &library]);
}

#[test]
fn java_sees_the_guests_processor() {
    let script = "java -Xlog:os+cpu -version | grep CPU: | grep -v ' adx' && echo done";
    works(&["bash", "-c", script], &["java"]);
}
