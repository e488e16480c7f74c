//! Finds the files that a container has written outside of its volumes, and that are not merely temporary.

use alloc::format;
use alloc::string::String;
use alloc::vec;

use crate::container::Container;
use crate::fs::memory;
use crate::memory::user;

/// A warning needs only examples.
const MAX_LISTED: usize = 20;
const MAX_DEPTH: usize = 32;

/// Directories with these names hold what a program can do without.
const TEMPORARY_DIRECTORIES: [&str; 10] =
    ["tmp", "temp", "run", "lock", "log", "logs", "cache", ".cache", "__pycache__", ".lockstep"];
/// So do files whose names end like this.
const TEMPORARY_ENDINGS: [&str; 7] = [".pid", ".lock", ".log", ".tmp", ".cache", ".pyc", "_history"];
/// The kernel writes these at each start.
const GENERATED: [&str; 4] = ["/.dockerenv", "/etc/hostname", "/etc/hosts", "/etc/resolv.conf"];

/// Their paths, one on each line. There are none if its layer outlasts the machine.
pub(super) fn list(container: &Container) -> String {
    if container.layer.is_kept() {
        return String::new();
    }
    let root = &container.root;
    let system = root.node.attributes().system;
    let (mut ahead, mut found) = (vec![(root.clone(), String::new(), 0)], vec![]);
    while let Some((directory, above, depth)) = ahead.pop() {
        for name in memory::loaded_names(&directory.node) {
            let Some(file) = directory.child(&name).ok().filter(|file| file.node.attributes().system == system) else {
                continue;
            };
            let name = user::text(&name).replace(char::is_control, "?");
            let path = format!("{above}/{name}");
            if file.is_directory() && depth < MAX_DEPTH && !TEMPORARY_DIRECTORIES.contains(&&*name) {
                ahead.push((file, path, depth + 1));
            } else if file.node.pages().is_some_and(|pages| !pages.is_as_in_image(file.node.attributes().size))
                && !TEMPORARY_ENDINGS.iter().any(|ending| name.ends_with(ending))
                && !GENERATED.contains(&&*path)
            {
                found.push(path + "\n");
                if found.len() == MAX_LISTED {
                    return found.concat();
                }
            }
        }
    }
    found.concat()
}
