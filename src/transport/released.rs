//! Keeps released paths working. A module `in_NAME` has the names that the module `NAME` has lost.

pub(crate) mod in_accept {
    pub use crate::accept::{TimedWriter as Patient, with_write_timeout as patient};
}

#[cfg(feature = "tls")]
pub(crate) mod in_enrolment {
    pub use crate::Keys as MemberKeys;
}
