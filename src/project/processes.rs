//! The processes of the services that run.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, bail};
use chrono::{DateTime, Local};
use lockstep_abi::exec::pod::PROCESSES;
use lockstep_cluster::state::consoles;
use lockstep_hypervisor::console::exec::order::{Order, OrderError};
use lockstep_machine::os::clock::wall_clock_ns;

use super::Stack;
use super::listing::{Listed, State};
use super::pod::ANSWER_TIMEOUT;

/// A process in a service.
#[derive(Clone, Debug)]
pub struct Process {
    /// The process's service.
    pub service: String,
    /// The process's number, as the service knows it.
    pub id: u32,
    /// The number of the process's parent.
    pub parent: u32,
    /// The name of its user in the service's image, or else the number.
    pub user: String,
    /// For how long it has existed.
    pub age: Duration,
    /// The processor time that it has used.
    pub used: Duration,
    /// The process's terminal, or `?`.
    pub terminal: String,
    /// The process's program and arguments.
    pub command: String,
}

impl Process {
    fn parse(service: &str, line: &str) -> Option<Self> {
        let [id, parent, user, age, used, terminal, command] = line.splitn(7, ' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Process {
            service: service.into(),
            id: id.parse().ok()?,
            parent: parent.parse().ok()?,
            user: user.into(),
            age: Duration::from_millis(age.parse().ok()?),
            used: Duration::from_millis(used.parse().ok()?),
            terminal: terminal.into(),
            command: command.into(),
        })
    }

    /// When it has started, as `ps -f` shows it: the local time, or the day.
    pub fn start(&self) -> String {
        let now = UNIX_EPOCH + Duration::from_nanos(wall_clock_ns());
        let [start, now] = [now.checked_sub(self.age).unwrap_or(now), now].map(DateTime::<Local>::from);
        start.format(if start.date_naive() == now.date_naive() { "%H:%M" } else { "%b%d" }).to_string()
    }
}

impl Stack<'_> {
    /// The processes of the `named` services, or of all.
    pub(super) async fn processes_in_vms(&self, named: &[String]) -> anyhow::Result<Vec<Process>> {
        let (mut listed, mut all) = (self.list_vms(named).await?, Vec::new());
        listed.sort_by(|one, other| one.service.cmp(&other.service));
        for Listed { name: vm, service, state, .. } in &listed {
            if *state == State::Paused {
                note!("`{service}` is left out, because it is paused: {}", self.command("resume", vm));
            }
            if *state != State::Running {
                continue;
            }
            let container = self.life_cycle(vm)?.container(service).unwrap_or_default();
            let hosts = consoles::follow_registered(vm, self.arbiter()).await?;
            let answer =
                match (Order { verb: PROCESSES, container, argument: 0 }).give(Some(vm), hosts, ANSWER_TIMEOUT).await {
                    // It has just ended.
                    Err(OrderError::Refused(_, Some(1))) => continue,
                    Err(OrderError::Refused(text, _)) if text.contains(PROCESSES) || text.starts_with("cannot run") => {
                        bail!("the kernel of `{vm}` is too old to list its processes: {}", self.command("restart", vm))
                    }
                    answer => answer.with_context(|| format!("`{vm}` does not answer"))?,
                };
            let processes = answer.lines().map(|line| Process::parse(service, line)).collect::<Option<Vec<_>>>();
            all.extend(processes.with_context(|| format!("the answer of `{vm}` is not valid"))?);
        }
        Ok(all)
    }
}
