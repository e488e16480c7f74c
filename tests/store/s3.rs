//! Tests that a storage node archives snapshots in a real S3 server, and that a copy of the VM starts from there.

use std::process::Command;

use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use lockstep_testbed::site::Site;
use serde_json::Value;
use support::eventually;

const SERVER: &str = "127.0.0.1:9000";
const KEY: &str = "archivist";
const SECRET: &str = "only for this test";

#[test]
fn a_copy_starts_from_a_moment_that_only_s3_has() {
    let (site, files) = (Site::new(0, 0).unwrap(), tempfile::tempdir_in(support::scratch()).unwrap());
    let start = |name: &str, mut command: Command| {
        command.current_dir(files.path()).env("HOME", files.path());
        Process::start(name, command, Some(&site.client())).unwrap()
    };
    let mut minio = Command::new("minio");
    minio
        .args(["server", "objects", "--address", SERVER])
        .env("MINIO_ROOT_USER", KEY)
        .env("MINIO_ROOT_PASSWORD", SECRET);
    minio.env("MINIO_UPDATE", "off").env("MINIO_BROWSER", "off");
    let _server = start("minio", minio);
    eventually("the server has its disk", || {
        files.path().join("objects/.minio.sys/format.json").exists().then_some(())
    });
    for directory in ["objects/bucket", "arbiter"] {
        std::fs::create_dir(files.path().join(directory)).unwrap();
    }

    let lockstep = |words: &str, secret: &str| {
        let mut command = process::lockstep(words.split(' '));
        command.env("LOCKSTEP_ARBITER", files.path().join("arbiter")).env("NO_PROXY", "*");
        command.env("AWS_ENDPOINT", format!("http://{SERVER}")).env("AWS_ALLOW_HTTP", "true");
        command.env("AWS_ACCESS_KEY_ID", KEY).env("AWS_SECRET_ACCESS_KEY", secret);
        start(words, command)
    };
    let archiving = "--snapshot-every 1 --history 0s --archive s3://bucket/vms";
    let _node = lockstep(&format!("store --id 1 --listen 127.0.0.1:7720 --data node {archiving}"), SECRET);
    eventually("the node is listed", || lockstep("volume create v --size 1M --chain 1", SECRET).succeeds().ok());
    let _vm = lockstep("primary --name vm --start-alone --log-quorum 1/1 --memory 16 --guest transcript", SECRET);
    let moment = eventually("a moment that only the archive has", || {
        let history = lockstep("history vm --json", SECRET).succeeds().ok()?;
        let mut snapshots = history.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        snapshots.find(|snapshot| snapshot["archive"] == "s3://bucket/vms")?["entry"].as_u64()
    });
    let copy = format!("restore vm --at {} --as copy --control 127.0.0.1:7702", moment + 1);
    // Its console is at an end, so the guest ends soon.
    let said = lockstep(&copy, SECRET).succeeds().unwrap();
    assert!(said.contains("transcript"), "{said}");
    let refusal = format!("{:#}", lockstep(&copy, "another secret").succeeds().unwrap_err());
    assert!(refusal.contains("SignatureDoesNotMatch"), "{refusal}");
}
