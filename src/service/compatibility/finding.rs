//! What stands in the way of a service, and what to do about it.

use std::fmt;

use lockstep_compose::shares::STAY_IN_DOCKER;
use serde::Serialize;

/// The gravest comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Severity {
    /// No VM can give the service what it needs.
    Obstacle,
    /// The service cannot run until its settings change.
    Refusal,
    /// The service runs, but not quite as in Docker.
    Caveat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Kind {
    Refused,
    SharedFolder,
    NetworkMount,
    CopiedFile,
    CopiedFolder,
    Device,
    Gpu,
    Vpn,
    HostTool,
    DockerSocket,
    Variables,
    Privileges,
    Network,
    Dependency,
    SharedVm,
    Database,
    Memory,
    Processor,
    #[serde(rename = "no-backup")]
    NoStandby,
}

#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "PascalCase")]
pub(super) struct Finding {
    pub kind: Kind,
    pub severity: Severity,
    /// A clause that can follow "because" or "but".
    pub reason: String,
    /// Whether the finding rests on names, and not on a key or an observation.
    #[serde(rename = "Guess")]
    pub is_guess: bool,
    #[serde(flatten)]
    pub advice: Advice,
}

/// What to do about a finding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Advice {
    /// A sentence, without its full stop.
    #[serde(rename = "Advice")]
    pub text: String,
    /// The line of YAML in that.
    #[serde(rename = "Line")]
    pub line: Option<String>,
}

impl Advice {
    pub fn say(text: impl Into<String>) -> Self {
        Advice { text: text.into(), line: None }
    }

    /// Advises a line of YAML, after these words.
    pub fn write(words: &str, line: impl Into<String>) -> Self {
        let line = line.into();
        Advice { text: format!("{words} `{line}`"), line: Some(line) }
    }

    /// Advises to leave the service in Docker, after these words.
    pub fn leave(words: &str) -> Self {
        Advice::write(&format!("{words} leave it in Docker with"), STAY_IN_DOCKER)
    }
}

impl Finding {
    /// The `reason` says what will happen.
    pub fn caveat(kind: Kind, reason: impl Into<String>, advice: Advice) -> Self {
        Finding { kind, severity: Severity::Caveat, reason: reason.into(), is_guess: false, advice }
    }

    pub fn refusal(kind: Kind, reason: impl Into<String>, advice: Advice) -> Self {
        Finding { severity: Severity::Refusal, ..Finding::caveat(kind, reason, advice) }
    }

    pub fn obstacle(kind: Kind, reason: impl Into<String>) -> Self {
        let advice = Advice::write("To leave it in Docker, give it", STAY_IN_DOCKER);
        Finding { severity: Severity::Obstacle, ..Finding::caveat(kind, reason, advice) }
    }

    pub fn guessed(self) -> Self {
        Finding { is_guess: true, ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.reason, if self.is_guess { " (a guess)" } else { "" })
    }
}
