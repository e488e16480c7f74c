//! The rules of a compare-and-set, for all kinds of arbiter: which claims are valid, and how a claim relates to the
//! register's value.

use super::{ArbiterError, Claim, Expected, is_name};

/// How a claim relates to the register's value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The register already holds the claim. An earlier call set it.
    Held,
    /// It holds the expected generation. The claim may replace it.
    Next,
    /// Another process has won the generation or a later one, or the register is that of another VM.
    Beaten(Claim),
    /// It holds less than the claimant has seen there before: nothing, or this older generation.
    Gone(Option<u64>),
}

impl Standing {
    /// Compares `claim`, which is to replace `expected`, with the register's value `held`.
    pub fn of(held: Option<&Claim>, expected: Expected, claim: &Claim) -> Self {
        let is_foreign = |held: &Claim| match expected {
            Expected::OwnPair { generation, peer } => {
                held.generation == generation && !held.names(claim.host) && peer != Some(held.host)
            }
            Expected::Empty | Expected::Generation(_) => false,
        };
        let key = |claim: &Claim| (claim.generation, claim.host, claim.shared_with);
        match held {
            Some(held) if key(held) == key(claim) => Standing::Held,
            Some(held) if held.generation >= claim.generation || is_foreign(held) => Standing::Beaten(held.clone()),
            held if held.map(|held| held.generation) == expected.generation() => Standing::Next,
            held => Standing::Gone(held.map(|held| held.generation)),
        }
    }
}

/// The error for [`Standing::Gone`].
pub(super) fn gone(vm: &str, location: String, expected: Expected, held: Option<u64>) -> ArbiterError {
    ArbiterError::Gone { vm: vm.into(), location, expected: expected.generation().unwrap_or(0), held }
}

/// Checks that a VM can have this name.
pub(super) fn check_vm(vm: &str) -> Result<(), ArbiterError> {
    if !is_name(vm) || vm.contains('/') {
        return Err(ArbiterError::Name { name: vm.into() });
    }
    Ok(())
}

/// Checks that `claim` is valid after `expected`.
pub(super) fn check_claim(expected: Expected, claim: &Claim) -> Result<(), ArbiterError> {
    let expected = expected.generation();
    for name in std::iter::once(&claim.host_name).chain(&claim.control) {
        if !is_name(name) {
            return Err(ArbiterError::Name { name: name.clone() });
        }
    }
    // An empty register may have been lost. Then any generation is valid, to restore it.
    let follows = match expected {
        Some(expected) => expected.checked_add(1) == Some(claim.generation),
        None => claim.generation > 0,
    };
    if !follows {
        return Err(ArbiterError::Order { expected: expected.unwrap_or(0), claimed: claim.generation });
    }
    Ok(())
}
