//! Turns findings and events into sentences that say what to do, without anything that a guest has written.

use lockstep_ensemble::redact;
use lockstep_hypervisor::host::events::{self, What};
use lockstep_hypervisor::status::space::Shortage;
use lockstep_machine::machine::divergence::Divergence;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use xxhash_rust::xxh3::xxh3_64;

use crate::remedy::quoted;
use crate::{Assessment, Finding, Problem, Severity, Subject, remedy};

/// The maximum length of a finding's own text.
const MAX_TEXT_BYTES: usize = 600;
/// The fields that tell apart a subject's problems of one kind. The others, such as counts, change while it lasts.
const IDENTIFYING_FIELDS: [&str; 7] = ["volume", "service", "project", "node", "path", "harm", "resource"];
const SEE_STATUS: &str = "See what is wrong now: lockstep cluster status";

/// Why an item is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Event {
    Failover,
    Crash,
    Finding,
    Flapping,
    Resolved,
    /// The queue has overflowed, or the receiver has refused an item.
    Dropped,
    Test,
}

/// One piece of news.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// A key that is the same for all items about one fault.
    pub key: String,
    pub event: Event,
    pub severity: Severity,
    /// This and the next two are as in the JSON of a [`Finding`].
    pub subject: String,
    pub name: Option<String>,
    pub kind: Option<String>,
    /// In milliseconds since 1970.
    pub at_ms: u64,
    pub text: String,
    /// Whether the subject's other problems cannot be observed meanwhile.
    pub masks_subject: bool,
}

impl Item {
    /// A notice about the notifications themselves.
    pub fn notice(event: Event, at_ms: u64, text: String) -> Self {
        let (key, severity, subject) = (hash(&text), Severity::Notice, "cluster".into());
        Item { key, event, severity, subject, name: None, kind: None, at_ms, text, masks_subject: false }
    }

    /// The notice that the full queue has lost so many items.
    pub(crate) fn of_overflow(count: u64, at_ms: u64) -> Self {
        Item::notice(Event::Dropped, at_ms, format!("{count} older items were dropped. {SEE_STATUS}"))
    }

    /// The notice that the receiver refuses this item. It has none of its words.
    pub(crate) fn substitute(&self) -> Self {
        let notice =
            Item::notice(Event::Dropped, self.at_ms, format!("The receiver has refused an item. {SEE_STATUS}"));
        Item { key: hash(&self.id()), severity: self.severity, ..notice }
    }

    /// Cuts a quarter off its text. `false`: nothing is left to cut.
    pub(crate) fn shorten(&mut self) -> bool {
        let end = self.text.floor_char_boundary(self.text.len() * 3 / 4);
        let is_shorter = end + '…'.len_utf8() < self.text.len();
        if is_shorter {
            self.text.replace_range(end.., "…");
        }
        is_shorter
    }

    /// All findings, except the reminder that a VM was stopped on purpose, and the one that could arrive only after
    /// its own end.
    pub(crate) fn of_findings(health: &Assessment, at_ms: u64) -> Vec<Self> {
        let is_left_out = |finding: &Finding| match (&finding.subject, &finding.problem) {
            (Subject::Vm(vm), Problem::Advice { .. }) => health.vms.get(vm).is_some_and(|vm| vm.is_stopped),
            (_, problem) => matches!(problem, Problem::NotificationsFail { .. }),
        };
        health.findings.iter().filter(|it| !is_left_out(it)).map(|it| Item::of_finding(it, at_ms)).collect()
    }

    pub(crate) fn of_finding(finding: &Finding, at_ms: u64) -> Self {
        use Problem::{MachineDown, NotRunning, RunnerSilent};
        let fields = serde_json::to_value(finding).unwrap_or_default();
        let field = |name: &str| fields[name].as_str().map(String::from);
        let identity = ["subject", "name", "kind"].iter().chain(&IDENTIFYING_FIELDS).map(|name| fields[name].clone());
        let mut text = sanitize(without_guests_paths(finding.clone()).to_string());
        text.extend(remedy(finding).map(|remedy| format!(". {remedy}")));
        Item {
            key: hash(&Value::from_iter(identity).to_string()),
            event: Event::Finding,
            severity: finding.severity(),
            subject: field("subject").unwrap_or_default(),
            name: field("name"),
            kind: field("kind"),
            at_ms,
            text,
            masks_subject: matches!(finding.problem, MachineDown { .. } | NotRunning { .. } | RunnerSilent { .. }),
        }
    }

    /// `None`: it is routine, or a finding tells of it if it lasts.
    pub(crate) fn of_event(vm: &str, happened: &events::Event) -> Option<Self> {
        const CHECK: &str = "and check that the VM is protected again: lockstep cluster status";
        let events::Event { host, peer, reason, at_ms, .. } = happened;
        let (event, text) = match (happened.what, peer) {
            (What::TookOver, Some(peer)) => (
                Event::Failover,
                format!("it has failed over from {peer} to {host}. Find out what happened to {peer}, {CHECK}"),
            ),
            (What::TookOver, None) => (
                Event::Failover,
                format!("it was restored from its log on {host}. Find out what happened to its hosts, {CHECK}"),
            ),
            (What::Crashed, _) => {
                let reason = reason.clone().map(|reason| format!(": {}", sanitize(reason))).unwrap_or_default();
                (Event::Crash, format!("it has crashed on {host}{reason}. See why: lockstep logs {}", quoted(vm)))
            }
            (What::Lost, _) => {
                (Event::Crash, format!("all its replicas were lost. See what followed: lockstep events {}", quoted(vm)))
            }
            (What::Started | What::Protected | What::PeerLost | What::Alone | What::Switched | What::Ended, _)
            | (What::DiskDegraded | What::DiskProtected | What::Unhealthy | What::Healthy, _)
            | (What::Recorded | What::Unknown, _) => return None,
        };
        let (key, subject, name) = (hash(&format!("{event:?} {vm}")), "vm".into(), Some(vm.into()));
        let item = Item::notice(event, *at_ms, format!("VM {vm}: {text}"));
        Some(Item { key, severity: Severity::Risk, subject, name, ..item })
    }

    /// The end of this finding. It repeats the problem without the remedy.
    pub(crate) fn resolved(&self, at_ms: u64) -> Self {
        let end = [". ", " (lockstep "].iter().filter_map(|remedy| self.text.find(remedy)).min();
        let text = format!("Resolved: {}", &self.text[..end.unwrap_or(self.text.len())]);
        Item { event: Event::Resolved, severity: Severity::Notice, at_ms, text, ..self.clone() }
    }

    /// An ID that stays the same if the item is sent again. It does not depend on the wording, which another release
    /// may change.
    pub fn id(&self) -> String {
        hash(&format!("{} {:?} {}", self.key, self.event, self.at_ms))
    }
}

fn hash(text: &str) -> String {
    format!("{:016x}", xxh3_64(text.as_bytes()))
}

/// One bounded line, without a guest's last output. The details of a divergence quote its log or its programs.
fn sanitize(text: String) -> String {
    let mut text = Value::String(text);
    redact::guests_output(&mut text);
    let mut text = text.as_str().unwrap_or_default().replace(char::is_control, " ");
    for (details, summary) in [(Divergence::PREFIX, "diverged"), ("diverges (", "diverges")] {
        if let Some(at) = text.find(details) {
            text.replace_range(at.., summary);
        }
    }
    if text.len() <= MAX_TEXT_BYTES {
        text
    } else {
        format!("{}…", &text[..text.floor_char_boundary(MAX_TEXT_BYTES)])
    }
}

/// A guest chooses the names of its files and programs.
fn without_guests_paths(mut finding: Finding) -> Finding {
    match &mut finding.problem {
        Problem::NearlyFull(Shortage::Memory(memory)) => memory.largest_files.clear(),
        Problem::SafeMode { cause, .. }
        | Problem::ScheduledBackupFailed { error: cause, .. }
        | Problem::RepositoryDamaged { error: cause, .. } => {
            *cause = "`lockstep cluster status` names the cause".into()
        }
        _ => {}
    }
    finding
}

/// What to do, for the problems whose own texts may not say it.
fn remedy(finding: &Finding) -> Option<String> {
    use Problem::*;
    let remedy = match finding.problem {
        NoQuorum { .. } | StandbyUnfit { .. } | RunnerOnSickDisk { .. } => {
            "Repair the hosts that `lockstep cluster status` names"
        }
        NoStandby { .. } | Waits { .. } | Stalled { .. } | SnapshotsFail { .. } | Advice { .. } => {
            "If this lasts, look for the cause: lockstep cluster status"
        }
        _ => return remedy::remedy(finding),
    };
    Some(remedy.into())
}
