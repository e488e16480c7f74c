//! Has no code. Cargo chooses the features of dependencies by the packages that a command names, so
//! `cargo test -p CRATE` would compile them once more. Every crate's tests depend on this one, which asks for all
//! features that the workspace uses. Other builds, such as the demo and the release, do not get them.
//!
//! `tests/commands/features.rs` names what is missing here.
