//! Programs' code: loading it, rewriting it, and the vDSO.

pub mod emulate;
pub mod generated;
pub mod load;
pub mod text;
pub mod vdso;
