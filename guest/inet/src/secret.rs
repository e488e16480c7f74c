//! Numbers that strangers cannot predict: sequence numbers, ports, SYN cookies and identifiers.

use core::hash::{Hash, Hasher};

use siphasher::sip::SipHasher24;

/// What a number is for. Numbers for one purpose tell nothing about those for another.
#[derive(Clone, Copy, Hash)]
pub(crate) enum Purpose {
    Sequence,
    Cookie,
    Timestamp,
    Balance,
    Identifier,
    Random,
}

/// The key of all these numbers.
pub(crate) struct Secret {
    hasher: SipHasher24,
    drawn: u64,
}

impl Secret {
    pub fn new(key: &[u8; 16]) -> Self {
        Secret { hasher: SipHasher24::new_with_key(key), drawn: 0 }
    }

    /// The same number for the same input.
    pub fn hash(&self, purpose: Purpose, input: impl Hash) -> u64 {
        let mut hasher = self.hasher;
        (purpose, input).hash(&mut hasher);
        hasher.finish()
    }

    /// A new number.
    pub fn random(&mut self) -> u64 {
        self.drawn += 1;
        self.hash(Purpose::Random, self.drawn)
    }
}
