//! A container's host name and domain name.

use alloc::vec::Vec;
use core::cell::RefCell;

use crate::process::namespace::{self, Namespace};

/// The most bytes of a name.
pub const LONGEST: usize = 64;

/// A name that programs can set.
pub struct Name {
    default: &'static [u8],
    value: fn(&Namespace) -> &RefCell<Vec<u8>>,
}

/// The host name.
pub static HOST: Name = Name { default: b"lockstep", value: |own| &own.host_name };
/// The domain name.
pub static DOMAIN: Name = Name { default: b"(none)", value: |own| &own.domain_name };

impl Name {
    /// Its value, or the default while that is empty.
    pub fn get(&self) -> Vec<u8> {
        let value = (self.value)(&namespace::current()).borrow().clone();
        if value.is_empty() { self.default.to_vec() } else { value }
    }

    /// Sets it to at most [`LONGEST`] of these bytes.
    pub fn set(&self, name: &[u8]) {
        (self.value)(&namespace::current()).replace(name[..name.len().min(LONGEST)].to_vec());
    }
}
