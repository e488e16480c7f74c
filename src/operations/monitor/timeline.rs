//! Turns the history of a VM into events of its services, in Docker's words where it has any.
//!
//! The history has each end, and each result of a health check. It does not say which `protected` is a boot, and lacks
//! the starts in a pod, so a timeline keeps track of which services run.

use std::collections::BTreeMap;

use lockstep_cluster::records::history::KEPT;
use lockstep_cluster::records::placement::exit_code;
use lockstep_docker::client::ServiceEvent;
use lockstep_hypervisor::host::events::{Event, What};
use lockstep_hypervisor::status::Status;

/// What one poll has seen of a VM.
pub(super) struct Observed {
    /// The image of each watched service.
    pub images: BTreeMap<String, String>,
    pub is_pod: bool,
    pub history: Vec<Event>,
    /// That of a pod's replica. It is newer than the history.
    pub status: Option<Status>,
}

/// A service.
struct Member {
    image: String,
    is_running: bool,
    /// The time of its last event. No later one has an earlier time, although the hosts' clocks differ.
    last_ns: u64,
}

/// See the module.
pub(super) struct Timeline {
    vm: String,
    members: BTreeMap<String, Member>,
    /// The history at the last poll.
    seen: Vec<Event>,
    /// The generation in which the guest has last ended. Only a later one is a new boot.
    ended_in: Option<u64>,
    /// Whether the VM was there before the first poll, which has yet to be taken.
    is_catching_up: bool,
    events: Vec<ServiceEvent>,
}

fn time_ns(event: &Event) -> u64 {
    event.at_ms.saturating_mul(1_000_000)
}

/// The action for an event that Docker has no word for. The names are those of `lockstep events --json`.
fn own_action(what: What) -> Option<&'static str> {
    match what {
        What::Protected => Some("protected"),
        What::PeerLost => Some("peer-lost"),
        What::Alone => Some("alone"),
        What::TookOver => Some("took-over"),
        What::Switched => Some("switched"),
        What::DiskDegraded => Some("disk-degraded"),
        What::DiskProtected => Some("disk-protected"),
        What::Lost => Some("lost"),
        What::Recorded => Some("recorded"),
        What::Unknown => Some("notice"),
        What::Started | What::Ended | What::Crashed | What::Healthy | What::Unhealthy => None,
    }
}

impl Timeline {
    /// `is_old`: the VM was created before anybody watched.
    pub fn new(vm: &str, is_old: bool) -> Self {
        let (members, seen, ended_in, events) = Default::default();
        Timeline { vm: vm.into(), members, seen, ended_in, is_catching_up: is_old, events }
    }

    /// The events since the last poll.
    pub fn advance(
        &mut self,
        Observed { images, is_pod, history, status }: Observed,
        now_ns: u64,
    ) -> Vec<ServiceEvent> {
        let news = Vec::from_iter(history.iter().filter(|event| !self.seen.contains(event)));
        for (service, image) in &images {
            if let Some(member) = self.members.get_mut(service) {
                member.image.clone_from(image);
                continue;
            }
            // A full history may have lost the boot.
            let is_running = self.is_catching_up && !is_pod && history.len() >= KEPT;
            self.members.insert(service.clone(), Member { image: image.clone(), is_running, last_ns: 0 });
            if !self.is_catching_up {
                self.emit(service, "create", news.first().map_or(now_ns, |first| time_ns(first).min(now_ns)), []);
            }
        }
        for event in news {
            self.take(event, is_pod, status.as_ref());
        }
        if let Some(status) = status.filter(|status| Some(status.generation) > self.ended_in) {
            for service in status.services.iter().filter(|service| service.is_running) {
                self.start(&service.name, service.started_ns, now_ns, &status.host);
            }
        }
        for service in Vec::from_iter(self.members.keys().filter(|it| !images.contains_key(*it)).cloned()) {
            self.destroy(&service, now_ns);
        }
        (self.seen, self.is_catching_up) = (history, false);
        std::mem::take(&mut self.events)
    }

    /// The last events of a VM that is gone, together with its history.
    pub fn remove(mut self, now_ns: u64) -> Vec<ServiceEvent> {
        for service in Vec::from_iter(self.members.keys().cloned()) {
            self.destroy(&service, now_ns);
        }
        self.events
    }

    fn take(&mut self, event: &Event, is_pod: bool, status: Option<&Status>) {
        let (at_ns, host, own) = (time_ns(event), &event.host, event.service());
        let is_end = matches!(event.what, What::Ended | What::Crashed | What::Lost);
        let is_alive = Some(event.generation) > self.ended_in;
        // A pod's own boot, health and exit code are not those of each service.
        let is_about_services = own.is_some() || !is_pod;
        let services = own.map_or_else(|| self.members.keys().cloned().collect(), |(name, _)| vec![name.to_owned()]);
        for service in &services {
            if is_about_services && is_alive && event.what != What::Lost {
                let shown = status.and_then(|status| status.services.iter().find(|it| it.name == *service));
                let started_ns = if is_pod { shown.and_then(|it| it.started_ns) } else { Some(at_ns) };
                self.start(service, started_ns, at_ns, host);
            }
            let with_host = [("host", host.clone())];
            match (event.what, own_action(event.what)) {
                (_, Some(action)) => {
                    self.emit(service, action, at_ns, with_host.into_iter().chain([("message", event.to_string())]))
                }
                (What::Healthy, _) if is_about_services => {
                    self.emit(service, "health_status: healthy", at_ns, with_host)
                }
                (What::Unhealthy, _) if is_about_services => {
                    self.emit(service, "health_status: unhealthy", at_ns, with_host)
                }
                (_, None) => {}
            }
            if is_end {
                let end = own.map(|(_, end)| end).or(event.reason.as_deref()).filter(|_| is_about_services);
                let code = end.and_then(exit_code).map(|code| ("exitCode", code.to_string()));
                self.die(service, at_ns, code.into_iter().chain([("host", host.clone())]));
            }
        }
        if is_end && own.is_none() {
            self.ended_in = self.ended_in.max(Some(event.generation));
        }
    }

    /// Notes that a service ran at `seen_ns`. `started_ns` is its newest start, which may be of a later run.
    fn start(&mut self, service: &str, started_ns: Option<u64>, seen_ns: u64, host: &str) {
        let Some(member) = self.members.get_mut(service).filter(|member| !member.is_running) else { return };
        member.is_running = true;
        // The history's times are cut to milliseconds.
        let started_ns = started_ns.filter(|ns| ns / 1_000_000 <= seen_ns / 1_000_000);
        // Between two polls, the time at which it was seen is near enough.
        if let Some(at_ns) = started_ns.or((!self.is_catching_up).then_some(seen_ns)) {
            self.emit(service, "start", at_ns, [("host", host.to_owned())]);
        }
    }

    fn die(&mut self, service: &str, at_ns: u64, attributes: impl IntoIterator<Item = (&'static str, String)>) {
        if self.members.get_mut(service).is_some_and(|member| std::mem::take(&mut member.is_running)) {
            self.emit(service, "die", at_ns, attributes);
        }
    }

    fn destroy(&mut self, service: &str, at_ns: u64) {
        self.die(service, at_ns, []);
        self.emit(service, "destroy", at_ns, []);
        self.members.remove(service);
    }

    fn emit(
        &mut self,
        service: &str,
        action: &str,
        at_ns: u64,
        more: impl IntoIterator<Item = (&'static str, String)>,
    ) {
        let Some(member) = self.members.get_mut(service) else { return };
        member.last_ns = member.last_ns.max(at_ns);
        let attributes = [("name", self.vm.clone()), ("image", member.image.clone())].into_iter().chain(more);
        self.events.push(ServiceEvent {
            at_ns: member.last_ns,
            service: service.into(),
            id: self.vm.clone(),
            action: action.into(),
            attributes: attributes.map(|(name, value)| (name.into(), value)).collect(),
        });
    }
}

#[cfg(test)]
mod tests {
    use lockstep_hypervisor::status::services::ServiceStatus;

    use super::*;

    fn event(at_ms: u64, generation: u64, what: What, reason: &str) -> Event {
        Event { at_ms, generation, what, reason: Some(reason.into()), ..Event::default() }
    }

    /// Polls a VM with these services, of which some are `running` since a time in milliseconds.
    fn poll(timeline: &mut Timeline, services: &[&str], history: &[Event], running: &[(&str, u64)]) -> String {
        let shown = running.iter().map(|&(name, ms)| ServiceStatus {
            name: name.into(),
            is_running: true,
            started_ns: Some(ms * 1_000_000),
            ..ServiceStatus::default()
        });
        let status = Some(Status { generation: 1, services: shown.collect(), ..Status::default() });
        let images = services.iter().map(|name| (name.to_string(), "x".into())).collect();
        let observed = Observed { images, is_pod: services.len() > 1, history: history.into(), status };
        let text = |it: ServiceEvent| {
            let code = it.attributes.get("exitCode").map(|code| format!("={code}")).unwrap_or_default();
            format!("{} {} {}{code}", it.at_ns / 1_000_000, it.service, it.action)
        };
        Vec::from_iter(timeline.advance(observed, 99_000_000).into_iter().map(text)).join(", ")
    }

    #[test]
    fn a_failover_is_no_start_and_a_boot_is_one() {
        let history = [
            event(1, 1, What::Protected, ""),
            event(2, 2, What::TookOver, ""),
            event(3, 2, What::Protected, ""),
            event(4, 2, What::Crashed, "the guest ended with code 7"),
            event(5, 2, What::Recorded, ""),
            event(6, 3, What::Started, ""),
            event(7, 3, What::Lost, ""),
        ];
        let timeline = &mut Timeline::new("vm", false);
        let first = "1 a create, 1 a start, 1 a protected, 2 a took-over, 3 a protected";
        assert_eq!(poll(timeline, &["a"], &history[..3], &[]), first);
        assert_eq!(poll(timeline, &["a"], &history[1..], &[]), "4 a die=7, 5 a recorded, 6 a start, 7 a lost, 7 a die");
        assert_eq!(poll(timeline, &["a"], &history[1..], &[]), "");
    }

    #[test]
    fn each_service_of_a_pod_has_its_own_starts_and_ends() {
        let crash = |at_ms| event(at_ms, 1, What::Crashed, "service `a` exited with status 3");
        let history = [
            event(1, 1, What::Started, ""),
            crash(3),
            crash(10),
            crash(12),
            event(14, 1, What::Healthy, "service `b`"),
            event(20, 1, What::Ended, "the guest ended with code 0"),
        ];
        let (timeline, both) = (&mut Timeline::new("vm", true), &["a", "b"]);
        assert_eq!(poll(timeline, both, &history[..2], &[("a", 4), ("b", 2)]), "3 a die=3, 4 a start, 2 b start");
        let running = [("a", 13), ("b", 2)];
        let crashes = "10 a die=3, 12 a start, 12 a die=3, 14 b health_status: healthy, 13 a start";
        assert_eq!(poll(timeline, both, &history[..5], &running), crashes);
        assert_eq!(poll(timeline, both, &history, &running), "20 a die, 20 b die");
        assert_eq!(poll(timeline, &["a", "c"], &history, &running), "99 c create, 99 b destroy");
    }
}
