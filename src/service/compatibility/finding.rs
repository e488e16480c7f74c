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
    Device,
    Gpu,
    Vpn,
    HostTool,
    DockerSocket,
    Variables,
    Privileges,
    Network,
    Dependency,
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
    /// A sentence, without its full stop.
    pub advice: Option<String>,
    /// The line of YAML in that.
    pub line: Option<String>,
}

impl Finding {
    pub fn caveat(kind: Kind, reason: impl Into<String>) -> Self {
        Finding { kind, severity: Severity::Caveat, reason: reason.into(), is_guess: false, advice: None, line: None }
    }

    pub fn refusal(kind: Kind, reason: impl Into<String>) -> Self {
        Finding { severity: Severity::Refusal, ..Finding::caveat(kind, reason) }
    }

    pub fn obstacle(kind: Kind, reason: impl Into<String>) -> Self {
        let finding = Finding { severity: Severity::Obstacle, ..Finding::caveat(kind, reason) };
        finding.write("To leave it in Docker, give it", STAY_IN_DOCKER)
    }

    /// For a refusal that has its own advice.
    pub fn or_leave(self) -> Self {
        self.write("Change that, or leave it in Docker with", STAY_IN_DOCKER)
    }

    pub fn guessed(self) -> Self {
        Finding { is_guess: true, ..self }
    }

    /// Advises a line of YAML, after these words.
    pub fn write(self, words: &str, line: impl Into<String>) -> Self {
        let line = line.into();
        Finding { advice: Some(format!("{words} `{line}`")), line: Some(line), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.reason, if self.is_guess { " (a guess)" } else { "" })
    }
}
