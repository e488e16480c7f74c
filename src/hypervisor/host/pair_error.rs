//! Why a host of a pair cannot go on.

use lockstep_machine::any::AnyError;

use super::HostError;

/// The errors of a host that may run a machine of either kind.
#[derive(Debug, thiserror::Error)]
pub enum PairError {
    /// What any host can fail with.
    #[error(transparent)]
    Host(HostError),
    /// The machine cannot be created, or refuses a state.
    #[error(transparent)]
    Machine(AnyError),
    /// The machine that is to receive a state cannot be created.
    #[error(transparent)]
    Target(AnyError),
    /// This option does not go with the guest's stock kernel.
    #[error("cannot run a stock kernel (--kernel): {0}")]
    StockKernel(NeedsReplay),
    /// No backup can verify this guest's outputs.
    #[error(
        "--verify-outputs needs a guest that was booted with it or with --any-cpu, and excludes --release-on quorum"
    )]
    CannotVerify,
}

/// An option that needs the deterministic machine.
#[derive(Debug, thiserror::Error)]
#[error("{0} needs replay, and such a kernel cannot be replayed")]
pub struct NeedsReplay(pub(super) &'static str);

impl<E: Into<HostError>> From<E> for PairError {
    fn from(error: E) -> Self {
        PairError::Host(error.into())
    }
}
