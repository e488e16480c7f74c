//! The events of a VM that matter to people: which host runs it, which one protects it, and what changed that.
//!
//! Most events are derived from the status: a change of a replica's phase is one event or none.

use std::fmt;

use lockstep_replication::phase::Phase;
use serde::{Deserialize, Serialize};

use super::control::Summary;
use crate::status::services::ServiceStatus;
use crate::status::{Health, VolumeStatus};

/// An event of a VM, as one of its hosts has seen it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// When, by that host's wall clock, in milliseconds since 1970 UTC.
    pub at_ms: u64,
    /// The host.
    pub host: String,
    /// The VM's generation at that time.
    pub generation: u64,
    /// The kind of event.
    pub what: What,
    /// The other host.
    pub peer: Option<String>,
    /// The volume that the event is about.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeStatus>,
    /// The name of the recording that this host has saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recording: Option<String>,
    /// Why the VM has ended, was lost or has diverged, or why a recording was saved.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The last lines of a guest that has ended: its console and its kernel's reports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub output: Vec<String>,
}

/// The kind of event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum What {
    /// The guest has started on this host, without a backup.
    Started,
    /// The VM runs on this host, and from now on the other host protects it.
    Protected,
    /// This host has given up the other one, and asks the arbiter. With a `reason`: the other one has diverged.
    PeerLost,
    /// The VM continues on this host without its backup.
    Alone,
    /// This host was the backup, and now runs the VM. Without a `peer`: it has restored the VM from its log.
    TookOver,
    /// This host has taken over on an operator's request, and the other one is now its backup.
    Switched,
    /// The volume that is the VM's disk has fewer copies than it shall have, and not as many as before.
    DiskDegraded,
    /// It has all its copies again.
    DiskProtected,
    /// The guest has ended: successfully, or because it was asked to.
    Ended,
    /// The guest has failed although nobody had asked it to end.
    Crashed,
    /// No replica of the VM is left. An agent reports this for the host that ran it last.
    Lost,
    /// The guest's health check has failed as often in a row as it may.
    Unhealthy,
    /// It passes: for the first time, or again.
    Healthy,
    /// This host has saved a recording.
    Recorded,
    /// Any other event, such as a new lease, which its `reason` describes; or one of a later version of this program.
    #[default]
    #[serde(other)]
    Unknown,
}

impl What {
    /// The event for a change of phase from `before` to `now`, if there is one.
    pub fn between(before: Phase, now: Phase) -> Option<Self> {
        use Phase::{Asking, Claiming, GoingLive, Live, TakingOver};
        match (before, now) {
            (before, now) if before == now => None,
            // All its hosts were lost, and this one restores it.
            (Phase::Unknown, Asking) => None,
            (Live | GoingLive | TakingOver, Phase::Protected) => Some(What::Switched),
            (_, Phase::Protected) => Some(What::Protected),
            (_, Asking) => Some(What::PeerLost),
            (Claiming | Phase::Waiting, Phase::Unprotected) => Some(What::Started),
            (Asking, Phase::Unprotected) => Some(What::Alone),
            (Live | GoingLive, Phase::Unprotected) => Some(What::TookOver),
            _ => None,
        }
    }
}

impl Event {
    /// The event for a change from `before` to `now`, on `host` at `at_ms`.
    pub fn between(before: &Summary, now: &Summary, host: &str, at_ms: u64) -> Option<Self> {
        let what = What::between(before.state, now.state)?;
        let peer = now.peer.clone().or_else(|| before.peer.clone());
        Some(Event { at_ms, host: host.into(), generation: now.generation, what, peer, ..Event::default() })
    }

    /// The same for a change of the copies of the VM's volume.
    pub(crate) fn of_volume(before: &Summary, now: &Summary, host: &str, at_ms: u64) -> Option<Self> {
        let volume = now.volume.as_ref().filter(|_| now.volume != before.volume)?;
        let what = match volume.is_degraded() {
            true => What::DiskDegraded,
            false => before.volume.as_ref().map(|_| What::DiskProtected)?,
        };
        let (host, volume) = (host.into(), Some(volume.clone()));
        Some(Event { at_ms, host, generation: now.generation, what, volume, ..Event::default() })
    }

    /// What a service in a shared VM would report in a VM of its own. The reason names it.
    pub(super) fn of_service(ServiceStatus { name, end, has_crashed, health, .. }: &ServiceStatus) -> Self {
        let what = match end {
            Some(_) if *has_crashed => What::Crashed,
            Some(_) => What::Ended,
            None if *health == Some(Health::Healthy) => What::Healthy,
            None => What::Unhealthy,
        };
        let end = end.as_ref().map(|end| format!(" {end}")).unwrap_or_default();
        Event { what, reason: Some(format!("service `{name}`{end}")), ..Event::default() }
    }

    /// The service of a shared VM that the event is about, and how it has ended. Records have both only as text.
    pub fn service(&self) -> Option<(&str, &str)> {
        let (name, end) = self.reason.as_ref()?.strip_prefix("service `")?.split_once('`')?;
        Some((name, end.trim_start()))
    }

    /// Whether the VM would be lost if this host failed after this event.
    pub fn leaves_unprotected(&self) -> bool {
        matches!(self.what, What::Started | What::Alone | What::TookOver)
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let peer = self.peer.as_deref().unwrap_or("the other host");
        let volume = self.volume.as_ref().map(|volume| format!(": {volume}")).unwrap_or_default();
        let reason = self.reason.as_deref().unwrap_or("for an unknown reason");
        match self.what {
            What::Started => f.write_str("started, unprotected"),
            What::Protected => write!(f, "protected by {peer}"),
            What::PeerLost if self.reason.is_some() => write!(f, "diverged on {peer}: {reason}"),
            What::PeerLost => write!(f, "lost {peer}; asking the arbiter for permission to continue"),
            What::Alone => write!(f, "continues without {peer}, unprotected"),
            What::TookOver if self.peer.is_none() => f.write_str("restored from its log, unprotected"),
            What::TookOver => write!(f, "took over from {peer}, unprotected"),
            What::Switched => write!(f, "took over from {peer} as asked, protected by it"),
            What::DiskDegraded => write!(f, "has a degraded disk{volume}"),
            What::DiskProtected => write!(f, "has a protected disk again{volume}"),
            What::Ended => write!(f, "ended: {reason}"),
            What::Crashed => write!(f, "crashed: {reason}"),
            What::Lost => write!(f, "lost: {reason}"),
            What::Unhealthy if self.reason.is_some() => write!(f, "unhealthy: {reason}"),
            What::Healthy if self.reason.is_some() => write!(f, "healthy: {reason}"),
            What::Unhealthy => f.write_str("unhealthy: its health check fails"),
            What::Healthy => f.write_str("healthy"),
            What::Recorded => write!(f, "saved {}: {reason}", self.recording.as_deref().unwrap_or("a recording")),
            What::Unknown if self.reason.is_some() => f.write_str(reason),
            What::Unknown => f.write_str("an event that this version of lockstep does not know"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The events of a replica that goes through these phases.
    fn events_of(phases: &[Phase]) -> Vec<What> {
        phases.windows(2).filter_map(|pair| What::between(pair[0], pair[1])).collect()
    }

    #[test]
    fn every_way_that_a_side_goes_is_told_once() {
        use Phase::*;
        let first =
            [Unknown, Waiting, Claiming, Preparing, Protected, Asking, Unprotected, Transferring, Joining, Protected];
        assert_eq!(events_of(&first), [What::Protected, What::PeerLost, What::Alone, What::Protected]);
        assert_eq!(events_of(&[Unknown, Claiming, Unprotected]), [What::Started]);
        let survivor = [Connecting, Loading, Ready, Following, Asking, GoingLive, Live, Unprotected];
        assert_eq!(events_of(&survivor), [What::PeerLost, What::TookOver]);
        assert_eq!(events_of(&[Unknown, Asking, GoingLive, Live, Unprotected]), [What::TookOver], "from its log");
        let old = [Protected, HandingOver, HandedOver, Following];
        assert_eq!(events_of(&old), []);
        assert_eq!(events_of(&[Following, TakingOver, GoingLive, Live, Protected]), [What::Switched]);
        assert_eq!(
            events_of(&[Transferring, Unprotected, Joining, Unprotected]),
            [],
            "a standby that did not count yet"
        );
    }
}
