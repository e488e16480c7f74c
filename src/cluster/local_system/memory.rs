//! How much memory this process and its children may use.

use std::fs::read_to_string;
use std::path::Path;

use anyhow::Context;

/// The host's memory in MiB, or the limit of this process's cgroup if that is lower.
pub fn usable_mib() -> anyhow::Result<u64> {
    let told = read_to_string("/proc/meminfo").context("cannot read /proc/meminfo")?;
    let total_kib =
        told.lines().find_map(|line| line.strip_prefix("MemTotal:")?.split_whitespace().next()?.parse::<u64>().ok());
    let total_mib = total_kib.context("/proc/meminfo has no MemTotal")? >> 10;
    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    Ok(cgroup_limit(Path::new("/sys/fs/cgroup"), &groups).map_or(total_mib, |bytes| total_mib.min(bytes >> 20)))
}

/// The lowest limit of these groups and of those above them, in bytes. `groups`: see cgroups(7).
fn cgroup_limit(mount: &Path, groups: &str) -> Option<u64> {
    let limit = |line: &str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        let file = match controllers {
            "" => "memory.max",
            _ if controllers.split(',').any(|name| name == "memory") => "memory.limit_in_bytes",
            _ => return None,
        };
        let read = |group| read_to_string(mount.join(controllers).join(group).join(file)).ok()?.trim().parse().ok();
        Path::new(path).ancestors().filter_map(read).min()
    };
    groups.lines().filter_map(limit).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_above_a_group_counts() {
        let mount = tempfile::tempdir().unwrap();
        for (file, text) in
            [("a/memory.max", "3000\n"), ("a/b/memory.max", "max\n"), ("memory/memory.limit_in_bytes", "2000\n")]
        {
            let path = mount.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).and_then(|()| std::fs::write(path, text)).unwrap();
        }
        let limits = ["0::/a/b", "0::/other", "5:cpu:/a\n4:memory:/outside/this/container\n0::/"];
        assert_eq!(limits.map(|groups| cgroup_limit(mount.path(), groups)), [Some(3000), None, Some(2000)]);
    }
}
