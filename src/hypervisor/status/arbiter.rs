//! The status of the arbiter, and of the VM's register there.

use super::duration;
use serde::{Deserialize, Serialize};
use std::fmt;

/// The content of the VM's register at the arbiter, compared with what this host expects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RegisterStatus {
    /// It has not been read, or nothing is expected in it yet.
    #[default]
    Unknown,
    /// It holds the generation of this pair.
    Held,
    /// It has lost its content. No host can win the next generation until the content is back.
    Gone {
        /// The generation that it should hold.
        expected: u64,
        /// What it holds instead.
        held: Option<u64>,
    },
    /// It holds another host's generation: another VM was started under the same name, or the other host has taken
    /// over.
    Taken {
        /// That generation.
        generation: u64,
        /// The host that has won it.
        host: String,
    },
}

impl RegisterStatus {
    /// Whether a failover is impossible now.
    pub fn forbids_failover(&self) -> bool {
        matches!(self, RegisterStatus::Gone { .. } | RegisterStatus::Taken { .. })
    }
}

impl fmt::Display for RegisterStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RegisterStatus::Unknown => f.write_str("the register has not been read yet"),
            RegisterStatus::Held => f.write_str("the register is correct"),
            RegisterStatus::Gone { expected, held } => {
                write!(f, "the VM's register is GONE: it held generation {expected}, and holds ")?;
                match held {
                    Some(held) => write!(f, "generation {held} now"),
                    None => f.write_str("nothing now"),
                }?;
                f.write_str(" (its storage is not mounted, or was emptied; `lockstep register --help`)")
            }
            RegisterStatus::Taken { generation, host } => {
                write!(f, "the VM's name is TAKEN: host {host} has won generation {generation} of it")
            }
        }
    }
}

/// The arbiter's status. Without the arbiter, no failover is possible.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ArbiterStatus {
    /// Its location.
    pub location: String,
    /// Whether the last request was answered; `None`: there was no request yet.
    pub reachable: Option<bool>,
    /// Milliseconds since its last answer; `None`: there was none.
    pub answered_ms: Option<u64>,
    /// How long that answer took, in nanoseconds.
    pub answer_ns: Option<u64>,
    /// For how many milliseconds it has been unreachable; `None`: it is reachable.
    pub unreachable_ms: Option<u64>,
    /// Why it is unreachable.
    pub trouble: Option<String>,
    /// The state of the VM's register.
    pub register: RegisterStatus,
}

impl ArbiterStatus {
    /// Whether a failover is impossible now.
    pub fn forbids_failover(&self) -> bool {
        self.reachable == Some(false) || self.register.forbids_failover()
    }
}

impl fmt::Display for ArbiterStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |ms: u64| duration(ms.saturating_mul(1_000_000));
        f.write_str(&self.location)?;
        match (self.reachable, self.answer_ns, self.answered_ms) {
            (Some(true), Some(took_ns), Some(ago_ms)) => {
                write!(f, ", answered in {}, {} ago", duration(took_ns), ms(ago_ms))?;
                let register = &self.register;
                if register.forbids_failover() {
                    write!(f, "; no failover is possible now: {register}")
                } else {
                    Ok(())
                }
            }
            (Some(false), ..) => {
                let since = ms(self.unreachable_ms.unwrap_or(0));
                write!(f, ", NOT REACHABLE for {since}: no failover is possible now")?;
                self.trouble.as_ref().map_or(Ok(()), |why| write!(f, " ({why})"))
            }
            _ => f.write_str(", not asked yet"),
        }
    }
}
