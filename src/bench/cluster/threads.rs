//! Counts what the threads of the cluster's hosts do.

use std::collections::BTreeMap;
use std::path::PathBuf;

use lockstep_testbed::cluster::Cluster;

/// What a thread has done so far, or in some time.
pub struct Thread {
    pub name: String,
    /// How often it has gone to sleep by itself.
    pub wakeups: u64,
    pub cpu_ns: u64,
}

impl Thread {
    fn read(path: PathBuf) -> Option<(PathBuf, Self)> {
        let read = |file| std::fs::read_to_string(path.join(file)).ok();
        let status = read("status")?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
        let (name, wakeups) = (field("Name:")?.into(), field("voluntary_ctxt_switches:")?.parse().ok()?);
        let cpu_ns = read("schedstat")?.split(' ').next()?.parse().ok()?;
        Some((path, Thread { name, wakeups, cpu_ns }))
    }

    /// Whether the thread runs a guest, on either back end.
    pub fn is_of_guest(&self) -> bool {
        matches!(&*self.name, "vcpu" | "lockstep-stub")
    }
}

/// What the threads of these hosts do during `work`. Those that end meanwhile are left out.
pub fn during<T>(
    cluster: &Cluster,
    hosts: &[usize],
    work: impl FnOnce() -> anyhow::Result<T>,
) -> anyhow::Result<(Vec<Thread>, T)> {
    let all = || -> BTreeMap<PathBuf, Thread> {
        let processes = hosts.iter().flat_map(|host| cluster.network(*host).processes());
        let tasks = processes.filter_map(|pid| std::fs::read_dir(format!("/proc/{pid}/task")).ok()).flatten();
        tasks.filter_map(|task| Thread::read(task.ok()?.path())).collect()
    };
    let (before, result) = (all(), work()?);
    let since = |(path, now): (PathBuf, Thread)| match before.get(&path) {
        Some(then) => Thread {
            wakeups: now.wakeups.saturating_sub(then.wakeups),
            cpu_ns: now.cpu_ns.saturating_sub(then.cpu_ns),
            ..now
        },
        None => now,
    };
    Ok((all().into_iter().map(since).collect(), result))
}
