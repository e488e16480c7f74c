//! Tests that a guest describes its machine to monitors as Linux does, and that the figures are true and replay.

use std::path::Path;
use std::process::Command;

use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::Site;

use crate::pods::{define, project, says};

const PYTHON: &str = "/usr/bin/python3";

fn program(name: &str) -> String {
    format!("{}/tests/guests/programs/{name}", env!("CARGO_MANIFEST_DIR"))
}

/// The output of a command that must succeed on the site's first host. Its volumes are in `directory`.
fn output(site: &Site, directory: &Path, mut command: Command) -> String {
    command.current_dir(directory).env("XDG_DATA_HOME", directory);
    let output = Process::start("program", command, Some(&site.host(0))).and_then(Process::output).unwrap();
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    assert!(output.status.success(), "{}: {out}{err}", output.status);
    out
}

fn works_and_replays(site: &Site, directory: &Path, arguments: &[&str]) {
    let mut record = lockstep(["record", "--log", "log", "--overwrite", "--digest-interval", "50"]);
    record.args(arguments);
    output(site, directory, record);
    let replayed = output(site, directory, lockstep(["replay", "log"]));
    assert!(replayed.starts_with("equivalent"), "{replayed}");
}

#[test]
fn processes_and_devices_are_described_as_on_linux() {
    let (site, directory, program) =
        (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap(), program("descriptions.py"));
    let mut linux = Command::new("unshare");
    linux.args(["--net", "sh", "-c", r#"ip link set lo up && exec "$0" "$1""#, PYTHON, &program]);
    let guest = lockstep(["run", "--", PYTHON, &program]);
    let [guest, linux] = [guest, linux].map(|command| output(&site, directory.path(), command));
    assert!(guest == linux, "the guest:\n{guest}\nLinux:\n{linux}");
}

#[test]
fn volumes_are_drives_whose_use_is_counted() {
    let (site, directory) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let code = concat!(include_str!("programs/ageing/prelude.h"), include_str!("programs/drives.c"));
    let image = support::linux::compiled_image(directory.path(), code);
    let machine = ["--memory", "300", "-v", "a:/a:size=16M", "-v", "b:/b c:size=32M", "--root", &image];
    for part in ["write", "read"] {
        works_and_replays(&site, directory.path(), &[&machine[..], &["--", "/program", part]].concat());
    }
}

#[test]
fn real_monitors_find_what_they_need() {
    let (site, directory) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let machine = ["--net", "tap=tap0,ip=10.9.0.2/24", "-v", "data:/data:size=16M"];
    let files =
        ["--add", "nmap", "--add", "prometheus-node-exporter", "--add", "/usr/lib/python3/dist-packages/psutil"];
    works_and_replays(
        &site,
        directory.path(),
        &[&machine[..], &files, &["--", PYTHON, &program("monitors.py")]].concat(),
    );
}

#[test]
fn each_mount_of_a_volume_has_its_own_id_its_parent_and_its_directory() {
    let project = project("");
    let inner = "{type: volume, source: v, target: /v/inner, volume: {subpath: some/part}}";
    define(&project.0, &[&format!("a: volumes: [v:/v, {inner}]"), "b: volumes: [v:/v]"]);
    project.0.gets("compose up -d");
    let lines = says(&project.0, "a", "grep ext4 /proc/self/mountinfo");
    let words = Vec::from_iter(lines.split(' '));
    let (outer, inner) = words.split_at(words.len() / 2);
    assert!(inner[0] != outer[0] && inner[1] == outer[0], "{lines}");
    assert_eq!([&outer[3..5], &inner[3..5]], [["/", "/v"], ["/some/part", "/v/inner"]]);
}
