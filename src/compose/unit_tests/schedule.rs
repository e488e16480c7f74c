//! `x-lockstep.snapshots`.

use super::*;

fn with(keys: &str) -> Result<Project, String> {
    compose(&format!("services: {{a: {{image: x}}}}\nx-lockstep: {{snapshots: {{{keys}}}}}"))
}

#[test]
fn a_schedule_is_read_back_and_changes_no_service() {
    for keys in
        ["at: 3:00, keep: {daily: 7, weekly: 0}, to: 'sftp:nas:/a$$b', env_file: e", "every: 36h, timezone: UTC"]
    {
        let project = with(keys).unwrap();
        assert_eq!(compose(&project.to_yaml()).unwrap().snapshots.unwrap(), project.snapshots.unwrap());
        assert_eq!(project.services["a"], service(""));
    }
}

#[test]
fn a_schedule_that_would_lose_backups_or_show_a_password_is_refused() {
    for (keys, reason) in [
        ("to: /srv", "either `at` or `every`"),
        ("at: '24:00'", "times of day"),
        ("every: 1s", "from 10 seconds"),
        ("every: 1h, keep: {daily: 0}", "keep no snapshot"),
        ("every: 1h, keep: {dayly: 1}", "`dayly` is none of"),
        ("every: 1h, to: ''", "expected a restic repository"),
        ("every: 1h, to: ./backups", "an absolute path"),
        ("every: 1h, to: 'rest:https://me:hush@nas/'", "would show a password"),
        ("every: 1h, to: 'rest:https://me:hush/x@nas/'", "would show a password"),
        ("every: 1h, to: 'sftp:me:hush@nas:/b'", "would show a password"),
        ("every: 1h, password: hush", "`env_file`"),
        ("every: 1h, env_file: e", "it needs `to`"),
    ] {
        assert_refused(with(keys), reason);
        assert!(!with(keys).unwrap_err().contains("hush"));
    }
    assert!(with("every: 1h, to: 'sftp:me@nas:/pool/@backups'").is_ok());
}
