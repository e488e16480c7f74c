//! A batch of items, in each receiver's format.
//!
//! Sources: <https://docs.ntfy.sh/publish/> and <https://docs.slack.dev/messaging/formatting-message-text>.

use std::collections::BTreeMap;

use chrono::{DateTime, SecondsFormat};
use lockstep_cluster::records::notifications::Format;
use serde_json::{Value, json};

use super::item::{Event, Item};
use crate::Severity;

/// The line of an item that is older than this begins with its time.
const LATE_MS: u64 = 5 * 60 * 1000;
/// ntfy takes a body of 4,096 bytes for an attachment, which it refuses by default. It may get any format.
const MAX_BODY_BYTES: usize = 4095;
/// Discord takes Slack's format, but no longer text than this. Slack itself takes more.
const MAX_SLACK_CHARACTERS: usize = 2000;

pub struct Message<'a> {
    pub cluster: &'a str,
    pub sender: &'a str,
    pub now_ms: u64,
    pub items: &'a [Item],
}

/// The contents of a POST request.
pub(crate) struct Post {
    pub headers: Vec<(&'static str, String)>,
    pub body: String,
}

fn time(ms: u64) -> String {
    DateTime::from_timestamp_millis(ms as i64).unwrap_or_default().to_rfc3339_opts(SecondsFormat::Secs, true)
}

impl Message<'_> {
    fn severity(&self) -> Severity {
        self.items.iter().map(|item| item.severity).max().unwrap_or(Severity::Notice)
    }

    /// The title has no names, so it is safe in any header.
    pub fn title(&self) -> String {
        let mut counts = BTreeMap::<Event, usize>::new();
        self.items.iter().for_each(|item| *counts.entry(item.event).or_default() += 1);
        let parts = counts.into_iter().map(|(event, count)| {
            let counted = |one, many| format!("{count} {}", if count == 1 { one } else { many });
            match event {
                Event::Failover => counted("failover", "failovers"),
                Event::Crash => counted("crash", "crashes"),
                Event::Finding => counted("new problem", "new problems"),
                Event::Flapping => format!("{count} flapping"),
                Event::Resolved => format!("{count} resolved"),
                Event::Dropped => "more were dropped".into(),
                Event::Test => "test".into(),
            }
        });
        format!("lockstep: {}", Vec::from_iter(parts).join(", "))
    }

    /// A line for each item.
    pub fn text(&self) -> String {
        let line = |item: &Item| match self.now_ms.saturating_sub(item.at_ms) > LATE_MS {
            true => format!("[{}] {}", time(item.at_ms), item.text),
            false => item.text.clone(),
        };
        Vec::from_iter(self.items.iter().map(line)).join("\n")
    }

    pub fn json(&self) -> Value {
        let items = self.items.iter().map(|item| {
            let Item { key, event, severity, subject, name, kind, at_ms, text, .. } = item;
            json!({
                "id": item.id(), "key": key, "event": event, "severity": severity, "subject": subject, "name": name,
                "kind": kind, "time": time(*at_ms), "text": text,
            })
        });
        json!({
            "version": 1, "cluster": self.cluster, "sender": self.sender, "severity": self.severity(),
            "title": self.title(), "text": self.text(), "items": Value::from_iter(items),
        })
    }

    fn slack_text(&self) -> String {
        format!("{}\n{}", self.title(), self.text().replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;"))
    }

    /// Whether all known receivers of this format take it.
    pub fn fits(&self, format: Format) -> bool {
        self.post(format).body.len() <= MAX_BODY_BYTES
            && (format != Format::Slack || self.slack_text().encode_utf16().count() <= MAX_SLACK_CHARACTERS)
    }

    pub(crate) fn post(&self, format: Format) -> Post {
        let of_json =
            |body: Value| Post { headers: vec![("content-type", "application/json".into())], body: body.to_string() };
        match format {
            Format::Json => of_json(self.json()),
            Format::Slack => {
                of_json(json!({ "text": self.slack_text(), "mrkdwn": false, "parse": "none", "unfurl_links": false }))
            }
            Format::Ntfy => {
                let (priority, tag) = match self.severity() {
                    Severity::Outage => ("5", "rotating_light"),
                    Severity::Risk => ("4", "warning"),
                    Severity::Notice => ("3", "information_source"),
                };
                let headers = vec![
                    ("content-type", "text/plain; charset=utf-8".into()),
                    ("x-title", self.title()),
                    ("x-priority", priority.into()),
                    ("x-tags", tag.into()),
                ];
                Post { headers, body: self.text() }
            }
        }
    }
}
