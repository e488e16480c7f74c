//! Follows what happens to services. The histories of their VMs and Docker's own both keep the newest events, so
//! polling them loses none.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use futures_util::future::join_all;
use lockstep_arbiter::Arbiter;
use lockstep_cluster::local_system::interruptible::on_a_thread;
use lockstep_cluster::records::history::RecentEvents;
use lockstep_docker::client::ServiceEvent;
use lockstep_machine::os::clock::wall_clock_ns;
use tokio::time::sleep;

use super::timeline::{Observed, Timeline};
use super::{Monitor, Watched};
use crate::logs::show::is_past;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The events of the watched services.
pub struct Events {
    monitor: Monitor,
    arbiter: Arc<dyn Arbiter>,
    /// `None`: only those from now on.
    since_ns: Option<u64>,
    until_ns: Option<u64>,
    /// By the name and the `id` of their VMs. `None`: before the first poll.
    timelines: Option<BTreeMap<(String, Option<u32>), Timeline>>,
    /// Docker's events before this time have been read.
    docker_ns: u64,
    is_over: bool,
}

impl Events {
    /// Those between two times, in nanoseconds since 1970. By default they begin now, and never end.
    pub fn new(monitor: Monitor, since_ns: Option<u64>, until_ns: Option<u64>) -> anyhow::Result<Self> {
        let (arbiter, _) = lockstep_arbiter::open(&monitor.managed.arbiter)?;
        let docker_ns = since_ns.unwrap_or_else(wall_clock_ns);
        Ok(Events { monitor, arbiter, since_ns, until_ns, timelines: None, docker_ns, is_over: false })
    }

    /// The events of the next poll, the oldest first. `None`: the last time has passed.
    pub async fn poll(&mut self) -> anyhow::Result<Option<Vec<ServiceEvent>>> {
        if self.is_over {
            return Ok(None);
        } else if self.timelines.is_some() {
            sleep(POLL_INTERVAL).await;
        }
        self.is_over = self.until_ns.is_some_and(is_past);
        let mut events = self.of_vms().await?;
        events.extend(self.of_containers().await?);
        events.retain(|it| (self.since_ns.unwrap_or(0)..=self.until_ns.unwrap_or(u64::MAX)).contains(&it.at_ns));
        events.sort_by_key(|event| event.at_ns);
        Ok(Some(events))
    }

    async fn observe(&self, vm: &Watched<'_>) -> anyhow::Result<Observed> {
        let (arbiter, name) = (self.arbiter.clone(), vm.name.clone());
        let history = on_a_thread(move || Ok(RecentEvents::read(&*arbiter.events(&name)?)?.1.events)).await;
        let history = history.with_context(|| format!("the events of `{}` cannot be read now", vm.name))?;
        // The status comes second, so that it is never older than an end in the history.
        let status = if vm.is_pod() || vm.vm.program().is_supervised() { vm.status().await } else { None };
        Ok(Observed { images: vm.images.clone(), is_pod: vm.is_pod(), history, status })
    }

    async fn of_vms(&mut self) -> anyhow::Result<Vec<ServiceEvent>> {
        let (view, now_ns) = (self.monitor.view()?, wall_clock_ns());
        let vms = self.monitor.vms(&view);
        let observed = join_all(vms.iter().map(|vm| self.observe(vm))).await;
        let is_first = self.timelines.is_none();
        let (mut gone, mut events) = (self.timelines.take().unwrap_or_default(), Vec::new());
        let timelines = self.timelines.insert(BTreeMap::new());
        for (vm, observed) in vms.iter().zip(observed) {
            let key = (vm.name.clone(), vm.vm.spec.as_ref().and_then(|spec| spec.is.id));
            let mut timeline = gone.remove(&key).unwrap_or_else(|| Timeline::new(vm.name, is_first));
            match observed {
                Ok(observed) => events.extend(timeline.advance(observed, now_ns)),
                Err(error) if is_first || self.is_over => return Err(error),
                // The next poll gets them.
                Err(error) => self.monitor.warn_once(format!("{error:#}")),
            }
            timelines.insert(key, timeline);
        }
        // A VM of the same name may have taken the place of one.
        events.splice(..0, gone.into_values().flat_map(|timeline| timeline.remove(now_ns)));
        Ok(if is_first && self.since_ns.is_none() { Vec::new() } else { events })
    }

    async fn of_containers(&mut self) -> anyhow::Result<Vec<ServiceEvent>> {
        let (project, since_ns) = (self.monitor.project.clone(), self.docker_ns);
        let until_ns = wall_clock_ns().min(self.until_ns.unwrap_or(u64::MAX));
        if until_ns < since_ns {
            return Ok(Vec::new());
        }
        let asked = self.monitor.ask_docker(move |engine| engine.events(&project, since_ns, until_ns));
        let Some(mut events) = asked.await? else { return Ok(Vec::new()) };
        self.docker_ns = until_ns + 1;
        events.retain(|event| self.monitor.in_docker.contains(&event.service));
        Ok(events)
    }
}
