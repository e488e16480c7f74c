//! Tries every order of the file operations of several hosts that share a directory.
#![allow(clippy::disallowed_methods, reason = "tests use the host's clock")]

mod register;
mod versioned_file;
