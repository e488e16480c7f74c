//! Messages of `up` that ask for no action. Each is printed once, so that repetitions do not hide a new warning.

use std::collections::{BTreeMap, BTreeSet};

use lockstep_cluster::records::table::Table;
use lockstep_compose::{Restart, Service};
use lockstep_operations::protect::is_too_small_for_logs;
use lockstep_plan::is_job;
use xxhash_rust::xxh3::xxh3_64;

use super::Stack;

/// The hashes of a project's notices.
#[derive(Default)]
pub(super) struct Notices {
    /// The notices that earlier commands have printed.
    earlier: BTreeSet<u32>,
    /// The notices that apply now.
    current: BTreeSet<u32>,
}

fn table(stack: &Stack<'_>) -> Table<String, BTreeSet<u32>> {
    Table::open(&stack.managed.writer.sessions, "notices")
}

impl Notices {
    /// A project without VMs starts afresh.
    pub async fn load(stack: &Stack<'_>) -> anyhow::Result<Self> {
        let exists = !stack.vms(&[])?.is_empty();
        let earlier = table(stack).read().await?.remove(&stack.project.name).filter(|_| exists);
        Ok(Notices { earlier: earlier.unwrap_or_default(), current: BTreeSet::new() })
    }

    /// Notes that the notice with this key applies. Returns whether it is still to be printed.
    pub fn is_new(&mut self, key: &str) -> bool {
        let hash = xxh3_64(key.as_bytes()) as u32;
        self.current.insert(hash) && !self.earlier.contains(&hash)
    }

    pub fn print(&mut self, text: &str) {
        if self.is_new(text) {
            note!("{text}");
        }
    }

    /// Names the `services` that nothing would bring back after a power failure.
    pub fn print_lack_of_restart(&mut self, stack: &Stack<'_>, services: &[&Service]) -> anyhow::Result<()> {
        let staying_down = services.iter().filter(|it| it.restart == Restart::No && !is_job(stack.project, &it.name));
        let names = Vec::from_iter(staying_down.map(|it| format!("`{}`", it.name))).join(", ");
        if !names.is_empty() && stack.lone.is_none() && is_too_small_for_logs(&*stack.managed.view()?, stack.arbiter())
        {
            self.print(&format!(
                "with fewer than three hosts, services get no log, and stay down after a power failure unless they \
                 have `restart: unless-stopped` or another policy: {names}"
            ));
        }
        Ok(())
    }

    /// A command that `is_for_all` services knows which notices no longer apply, so they are printed if they return.
    pub async fn store(mut self, stack: &Stack<'_>, is_for_all: bool) -> anyhow::Result<()> {
        if !is_for_all {
            self.current.append(&mut self.earlier);
        }
        let projects = stack.projects()?;
        let change = |all: &mut BTreeMap<String, BTreeSet<u32>>| {
            all.retain(|project, _| projects.contains(project));
            all.insert(stack.project.name.clone(), self.current.clone());
        };
        table(stack).change(change).await
    }
}
