//! Tests the file system against a model, against `mke2fs`, `e2fsck` and `debugfs`, and with failures and damage.

mod damage;
mod directories;
mod discard;
mod growth;
mod operations;
mod power_failure;
mod space;
mod support;
mod tools;
