//! Chooses what runs the deterministic machine's processor. The choice holds for a whole process.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

use super::vcpu::{self, KvmError};

/// The environment variable that names a back end.
pub const VARIABLE: &str = "LOCKSTEP_BACKEND";

/// What runs a guest's instructions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Backend {
    /// `/dev/kvm`.
    Kvm,
    /// Ordinary processes run ring 3, and an interpreter runs ring 0.
    Process,
}

/// `None`: [`VARIABLE`] names none.
static CHOSEN: OnceLock<Option<Backend>> = OnceLock::new();

/// Why KVM is not the default here.
static NO_KVM: OnceLock<String> = OnceLock::new();

impl Backend {
    /// The back end of this process: the one that it has [chosen](Self::choose), or that `LOCKSTEP_BACKEND` names. Otherwise it
    /// is KVM if that is usable.
    pub fn current() -> Backend {
        Self::checked().unwrap_or(Backend::Kvm)
    }

    /// The same, or an error if [`VARIABLE`] names none.
    pub(crate) fn checked() -> Result<Backend, KvmError> {
        let chosen = CHOSEN.get_or_init(|| match std::env::var_os(VARIABLE).filter(|name| !name.is_empty()) {
            Some(name) => name.to_str()?.parse().ok(),
            None => Some(vcpu::usable_kvm().map_or_else(
                |error| {
                    NO_KVM.get_or_init(|| match error {
                        KvmError::Open(cause) => format!("/dev/kvm: {cause}"),
                        other => other.to_string(),
                    });
                    Backend::Process
                },
                |()| Backend::Kvm,
            )),
        });
        chosen.ok_or(KvmError::Missing("the back end in LOCKSTEP_BACKEND (use kvm or process)"))
    }

    /// Makes this the back end of this process. Returns false if it uses another one already.
    pub fn choose(self) -> bool {
        *CHOSEN.get_or_init(|| Some(self)) == Some(self)
    }

    /// What to tell the user if the back end is `process` only because KVM is not usable.
    pub fn fallback() -> Option<String> {
        Self::current();
        NO_KVM.get().map(|why| format!("guests run on the back end `process`, because KVM is not usable ({why})"))
    }

    /// Its name, as `--backend` takes it.
    pub fn name(self) -> &'static str {
        match self {
            Backend::Kvm => "kvm",
            Backend::Process => "process",
        }
    }

    /// What messages call the back end of this process.
    pub(super) fn title() -> &'static str {
        match CHOSEN.get() {
            Some(Some(Backend::Process)) => "back end `process`",
            Some(Some(Backend::Kvm)) | None => "KVM",
            Some(None) => "program",
        }
    }
}

impl fmt::Display for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A text names no back end.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no back end: use kvm or process")]
pub struct UnknownBackend(String);

impl FromStr for Backend {
    type Err = UnknownBackend;

    fn from_str(text: &str) -> Result<Self, UnknownBackend> {
        let known = [Backend::Kvm, Backend::Process].into_iter().find(|it| it.name().eq_ignore_ascii_case(text.trim()));
        known.ok_or_else(|| UnknownBackend(text.into()))
    }
}
