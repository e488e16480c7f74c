//! Programs' code: loading it, rewriting it, and the vDSO.

mod counter;
pub mod elf;
pub mod emulate;
pub mod generated;
mod layout;
pub mod load;
pub mod stubs;
pub mod text;
pub mod vdso;
pub mod x87;
