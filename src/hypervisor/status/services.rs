//! The services that a VM's kernel supervises, as it shows them.

use lockstep_abi::exec::pod::{self, Phase};
use lockstep_machine::os::clock::wall_clock_ns;
use serde::{Deserialize, Serialize};

use super::Health;

/// A guest that changes faster than its host makes events loses the further ones.
const MAX_CHANGES: usize = 64;

/// The state of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceStatus {
    /// Its name.
    pub name: String,
    /// Whether its program runs.
    pub is_running: bool,
    /// Whether it has ended, and its policy starts it again.
    pub is_restarting: bool,
    /// Whether it has failed although nobody had asked it to end.
    pub has_crashed: bool,
    /// How it has ended, until it starts again.
    pub end: Option<String>,
    /// How often it has ended since it has last run for long.
    pub ends_in_a_row: u32,
    /// The result of its health check.
    pub health: Option<Health>,
    /// When it has last started, in nanoseconds since 1970, if this host has run the VM then.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub started_ns: Option<u64>,
}

impl ServiceStatus {
    fn parse(line: &str) -> Option<Self> {
        let (was_stopped, status) = line.strip_suffix('\n')?.split_once(' ')?;
        let pod::Status { name, phase, exit_status, ends_in_a_row, health, conflict } =
            pod::Status::<String>::parse(status)?;
        let has_ended = matches!(phase, Phase::Restarting | Phase::Exited);
        let why = conflict.map(|(port, other)| format!(": `{other}` has its port {port}")).unwrap_or_default();
        Some(ServiceStatus {
            name,
            is_running: phase == Phase::Running,
            is_restarting: phase == Phase::Restarting,
            has_crashed: has_ended && exit_status != 0 && was_stopped == "0",
            end: has_ended.then(|| format!("exited with status {exit_status}{why}")),
            ends_in_a_row,
            health: health.map(Health::from),
            started_ns: None,
        })
    }
}

/// All services of a VM.
#[derive(Debug, Default)]
pub(crate) struct Services {
    pub now: Vec<ServiceStatus>,
    /// The states after each end and each new result of a health check, until they are made events.
    pub changes: Vec<ServiceStatus>,
    /// Whether a container was replaced, so that the guest's boot no longer describes its services.
    pub has_replaced: bool,
}

impl Services {
    /// Takes the kernel's [text](lockstep_abi::streams::CONTAINERS). One that `is_inherited` has no news.
    pub fn update(&mut self, text: &str, is_inherited: bool) {
        self.has_replaced = text.lines().any(|line| line == "replaced");
        let now = text.split_inclusive('\n').filter_map(ServiceStatus::parse).collect();
        let (before, unknown) = (std::mem::replace(&mut self.now, now), ServiceStatus::default());
        for new in &mut self.now {
            let old = before.iter().find(|old| old.name == new.name).unwrap_or(&unknown);
            let has_started = new.is_running && !old.is_running && !is_inherited;
            new.started_ns = has_started.then(wall_clock_ns).or(old.started_ns);
        }
        let is_news = |new: &&ServiceStatus| {
            let old = before.iter().find(|old| old.name == new.name).unwrap_or(&unknown);
            match new.end {
                Some(_) => old.end.is_none() || old.ends_in_a_row != new.ends_in_a_row,
                None => new.health != old.health && matches!(new.health, Some(Health::Healthy | Health::Unhealthy)),
            }
        };
        if !is_inherited {
            self.changes.extend(self.now.iter().filter(is_news).cloned());
            self.changes.truncate(MAX_CHANGES);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_of_a_replacement_is_no_service() {
        let mut services = Services::default();
        services.update("0 replaced 2 0 0 0\n", false);
        assert!(!services.has_replaced);
        services.update("replaced\n0 web 2 0 0 0\n", false);
        assert!(services.has_replaced && services.now.len() == 1);
    }

    #[test]
    fn each_end_is_one_change_unless_another_host_has_seen_it() {
        let mut services = Services::default();
        services.update("0 web 3 1 1 0\n0 db 2 0 0 0\n", true);
        for text in ["0 web 3 1 2 0\n0 db 2 0 0 0\n", "0 web 3 1 2 0\n1 db 4 143 1 0\n0 cut 4 1 1 0"] {
            services.update(text, false);
        }
        let changes = Vec::from_iter(services.changes.iter().map(|it| (&*it.name, it.has_crashed)));
        assert_eq!(changes, [("web", true), ("db", false)]);
    }
}
