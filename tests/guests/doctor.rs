//! Tests `lockstep doctor`.

use std::os::unix::fs::PermissionsExt;

use serde_json::Value;
use support::recording::process::{lockstep, path, text};

fn finding<'a>(report: &'a Value, check: &str) -> &'a Value {
    report["findings"].as_array().unwrap().iter().find(|finding| finding["check"] == check).unwrap()
}

#[test]
fn a_good_host_replays_and_a_fault_comes_with_its_remedy() {
    let keys = tempfile::NamedTempFile::new().unwrap();
    keys.as_file().set_permissions(PermissionsExt::from_mode(0o644)).unwrap();
    let output = lockstep(&["doctor", "--json", "--keys", path(keys.path())]);
    let report: Value = serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{}", text(&output)));
    for check in ["kernel", "processor", "replay", "failover"] {
        assert_eq!(finding(&report, check)["verdict"], "ok", "{report:#}");
    }
    assert_eq!(finding(&report, "keys")["remedy"], format!("chmod 600 {}", keys.path().display()));
    assert_eq!((output.status.code(), &report["healthy"]), (Some(1), &Value::Bool(false)));
}
