//! restic's locks.

use super::*;
use crate::repositories::messages::Cause;
use crate::repositories::restore::Download;
use crate::repositories::{check, locks, pins};

fn add_dead_lock(site: &Site) {
    site.shell(&format!(
        "lock={PROJECT}/tests/support/restic/dead-lock; cp $lock repository/locks/$(sha256sum <$lock | cut -c -64)"
    ));
}

#[track_caller]
fn has_locks(site: &Site, count: usize) {
    assert_eq!(site.0.join("repository/locks").read_dir().unwrap().count(), count);
}

pub fn only_old_locks_are_removed(site: &Site) {
    site.back_up(label("db", "1", 10));
    add_dead_lock(site);
    let newest = site.back_up(label("db", "1", 20));
    has_locks(site, 0);

    // Like the live lock of a computer with the same name, this one has no process here.
    site.shell(
        "mkfifo input; restic backup --stdin <>input &
        until ls repository/locks | grep -qx '[0-9a-f]*'; do sleep 0.05; done
        kill -KILL $!; wait $! || true",
    );
    for error in [site.apply(&retention(&newest)).unwrap_err(), check::run(&site.repository(), None).unwrap_err()] {
        assert_eq!(Cause::of(&error), Cause::Locked, "{error:#}");
    }
    add_dead_lock(site);
    locks::unlock(&site.repository()).unwrap();
    has_locks(site, 1);
    assert_eq!(site.times(), [10, 20]);
}

pub fn a_restore_locks_the_repository_if_it_can(site: &Site) {
    let [_, newest] = [10, 20].map(|time| site.back_up(label("db", "1", time)));
    let download =
        Download { repository: site.repository(), backup: site.backups().remove(0), scratch: site.0.clone() };
    let Download { repository, backup, .. } = &download;
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let restore = |meanwhile: &dyn Fn()| {
        let read = async {
            meanwhile();
            download.volume("disk", backup.manifest(repository)?.volumes["disk"])
        };
        runtime.block_on(pins::while_locked(repository, backup, read)).unwrap();
    };
    restore(&|| drop(fails_with(site.apply(&retention(&newest)), "already locked")));
    has_locks(site, 0);

    site.shell("mount --bind -o ro repository repository");
    restore(&|| ());
}

pub fn an_empty_lock_file_does_not_keep_a_dead_lock_alive(site: &Site) {
    site.shell("mkdir -p repository/locks; touch repository/locks/$(echo interrupted | sha256sum | cut -c -64)");
    add_dead_lock(site);
    site.back_up(label("db", "1", 10));
    has_locks(site, 1);

    site.serve_append_only();
    add_dead_lock(site);
    site.back_up(label("db", "1", 20));
    has_locks(site, 1);
}
