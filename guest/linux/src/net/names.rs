//! The machine's host name and domain name.

use alloc::vec::Vec;

use lockstep_runtime::single::Single;

/// The most bytes of a name.
pub const LONGEST: usize = 64;

/// A name that programs can set.
pub struct Name {
    default: &'static [u8],
    value: Single<Vec<u8>>,
}

/// The host name.
pub static HOST: Name = Name { default: b"lockstep", value: Single::new(Vec::new()) };
/// The domain name.
pub static DOMAIN: Name = Name { default: b"(none)", value: Single::new(Vec::new()) };

impl Name {
    /// Its value, or the default while that is empty.
    pub fn get(&self) -> Vec<u8> {
        let value = self.value.borrow_mut();
        if value.is_empty() { self.default.to_vec() } else { value.clone() }
    }

    /// Sets it to at most [`LONGEST`] of these bytes.
    pub fn set(&self, name: &[u8]) {
        *self.value.borrow_mut() = name[..name.len().min(LONGEST)].to_vec();
    }
}
