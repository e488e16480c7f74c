//! The settings of `lockstep cluster notify`, and what its sender records.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_arbiter::zookeeper::Sessions;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use ureq::http::Uri;

const DEFAULT_INTERVAL_S: u64 = 30;
/// The longest time between two pings.
pub const MAX_INTERVAL_S: u64 = 3600;
const MAX_URL_BYTES: usize = 2000;

/// Where a cluster sends its notifications.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    /// The receiver of notifications.
    pub url: Option<SecretUrl>,
    /// The form in which the receiver takes them.
    pub format: Format,
    /// The dead man's switch.
    pub ping: Option<SecretUrl>,
    /// The time between two pings.
    pub interval_s: Option<u64>,
}

impl Settings {
    /// The settings' node at the arbiters.
    pub fn path(sessions: &Sessions) -> String {
        format!("{}/notifications", sessions.root())
    }

    /// The time between two checks of the cluster.
    pub fn interval(&self) -> Duration {
        Duration::from_secs(self.interval_s.unwrap_or(DEFAULT_INTERVAL_S).clamp(1, MAX_INTERVAL_S))
    }
}

/// The node of the senders' ledger.
pub fn ledger_path(sessions: &Sessions) -> String {
    format!("{}/notified", sessions.root())
}

/// The parent of an ephemeral node `ID-SEQUENCE` for each notifier, with the ID of its machine's keys.
pub fn queue_path(sessions: &Sessions) -> String {
    format!("{}/notifiers", sessions.root())
}

/// The fields of the ledger that tell whether it is being delivered.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct DeliveryState {
    /// The messages that are still to be sent.
    pub queue: Vec<IgnoredAny>,
    /// Why the first of them was not delivered.
    pub retry: Option<Retry>,
    /// Why the last ping has failed.
    pub ping_error: Option<String>,
}

/// The last attempt to deliver has failed.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Retry {
    /// The number of failed attempts in a row.
    pub failures: u32,
    /// How many of them were refusals of the first item by itself.
    pub refusals: u32,
    /// The rounds until the next attempt.
    pub wait: u32,
    /// Why the last attempt has failed.
    pub error: String,
}

/// What a receiver expects.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    /// Text, with ntfy's headers.
    Ntfy,
    /// The format of Slack's incoming webhooks.
    Slack,
    /// lockstep's own.
    #[default]
    #[serde(other)]
    Json,
}

impl Format {
    /// The one that the server's name suggests.
    pub fn of(url: &SecretUrl) -> Self {
        match url.0.host().unwrap_or_default().to_ascii_lowercase().as_str() {
            "hooks.slack.com" => Format::Slack,
            "discord.com" if url.0.path().ends_with("/slack") => Format::Slack,
            host if host.split('.').any(|label| label == "ntfy") => Format::Ntfy,
            _ => Format::Json,
        }
    }
}

impl FromStr for Format {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Format::Ntfy, Format::Slack, Format::Json].into_iter();
        all.find(|format| format.to_string().eq_ignore_ascii_case(text)).ok_or("write ntfy, slack or json")
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Format::Ntfy => "ntfy",
            Format::Slack => "slack",
            Format::Json => "json",
        })
    }
}

/// A URL of which only the server is ever shown. No error quotes it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SecretUrl(Uri);

impl SecretUrl {
    /// The whole URL, with its secrets.
    pub fn expose(&self) -> &Uri {
        &self.0
    }

    /// `USER:PASSWORD`, percent-encoded.
    pub fn login(&self) -> Option<&str> {
        Some(self.0.authority()?.as_str().rsplit_once('@')?.0)
    }

    /// `HOST[:PORT]`
    fn server(&self) -> &str {
        self.0.authority().and_then(|all| all.as_str().rsplit('@').next()).unwrap_or_default()
    }
}

impl TryFrom<String> for SecretUrl {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        const INVALID: &str = "the URL is invalid: check its server and port, and percent-encode special characters";
        let text = text.trim_start_matches('\u{feff}').trim();
        ensure!(text.len() <= MAX_URL_BYTES, "the URL is longer than {MAX_URL_BYTES} bytes");
        let Some(("http" | "https", _)) = text.to_ascii_lowercase().split_once("://") else {
            bail!("the URL must begin with https:// or http://")
        };
        let url = SecretUrl(text.parse().ok().filter(|_| text.is_ascii() && !text.contains('#')).context(INVALID)?);
        // With a `/` in its password, the login would pass for the server.
        let host = url.0.host().unwrap_or_default();
        ensure!(!host.is_empty() && (url.server() == host || url.0.port().is_some()), INVALID);
        Ok(url)
    }
}

impl From<SecretUrl> for String {
    fn from(url: SecretUrl) -> String {
        url.0.to_string()
    }
}

impl fmt::Display for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}://{}/***", self.0.scheme_str().unwrap_or_default(), self.server())
    }
}

impl fmt::Debug for SecretUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_is_shown_and_refused_without_its_secret() {
        for (text, shown, format) in [
            ("\u{feff}https://ntfy.sh/secret\r\n", "https://ntfy.sh/***", Format::Ntfy),
            ("HTTPS://hooks.slack.com/services/secret", "https://hooks.slack.com/***", Format::Slack),
            ("https://discord.com/api/webhooks/1/secret/slack", "https://discord.com/***", Format::Slack),
            ("http://me:secret@[::1]:81/ntfy?key=secret", "http://[::1]:81/***", Format::Json),
        ] {
            let url = SecretUrl::try_from(text.to_owned()).unwrap();
            assert_eq!((format!("{url:?}").as_str(), Format::of(&url)), (shown, format));
        }
        let long = format!("http://a/{}", "secret".repeat(400));
        for text in ["a/secret", "ftp://a/secret", "http:///secret", "http://a/se cret", "http://me:secret/@a", &long] {
            assert!(!format!("{:#}", SecretUrl::try_from(text.to_owned()).unwrap_err()).contains("cret"), "{text}");
        }
    }

    #[test]
    fn the_record_keeps_its_form() {
        let text = r#"{"url":"https://u:p@a/b?c","format":"slack","ping":"http://d/e","interval_s":5}"#;
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Settings>(text).unwrap()).unwrap(), text);
    }
}
