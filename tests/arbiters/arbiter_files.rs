//! Tests register files, opened by their URI, with the tests for all kinds of arbiters.
//! `tests/arbiters/arbiter_register.rs` has the tests that are specific to files.

use std::fs;
use std::path::PathBuf;

use lockstep_arbiter::register::RegisterFile;
use tempfile::TempDir;

use crate::kinds::{self, Place};

/// A new directory for registers.
struct Directory(TempDir);

impl Place for Directory {
    fn uri(&self) -> String {
        format!("file://{}", self.0.path().display())
    }

    fn raw(&self, vm: &str) -> Option<Vec<u8>> {
        fs::read(self.file(vm)).ok()
    }

    fn put_raw(&self, vm: &str, bytes: &[u8]) {
        fs::write(self.file(vm), bytes).unwrap();
    }
}

impl Directory {
    fn new() -> Self {
        Directory(tempfile::tempdir().unwrap())
    }

    fn file(&self, vm: &str) -> PathBuf {
        RegisterFile::open(self.0.path()).and_then(|register| register.path(vm)).unwrap()
    }
}

#[test]
fn one_thread_wins_each_generation() {
    kinds::one_thread_wins_each_generation(&Directory::new());
}

#[test]
fn one_process_wins_each_generation() {
    kinds::one_process_wins_each_generation(&Directory::new());
}

#[test]
fn a_claimant_killed_at_any_moment_leaves_a_register_that_works() {
    // The contenders of all tests begin here.
    if let Ok(uri) = std::env::var("CONTENDER_URI") {
        return kinds::contend_at(&uri);
    }
    kinds::a_claimant_killed_at_any_moment_leaves_a_register_that_works(&Directory::new(), 30);
}

#[test]
fn the_same_claim_again_has_won_and_another_has_lost() {
    kinds::the_same_claim_again_has_won_and_another_has_lost(&Directory::new());
}

#[test]
fn a_generation_won_for_two_is_told_from_one_won_alone() {
    kinds::a_generation_won_for_two_is_told_from_one_won_alone(&Directory::new());
}

#[test]
fn a_damaged_register_is_a_named_error_and_stays_as_it_is() {
    kinds::a_damaged_register_is_a_named_error_and_stays_as_it_is(&Directory::new(), 7);
}

#[test]
fn names_are_kept_apart_and_those_that_are_none_are_errors() {
    kinds::names_are_kept_apart_and_those_that_are_none_are_errors(&Directory::new());
}

#[test]
fn events_of_all_hosts_are_kept() {
    kinds::events_of_all_hosts_are_kept(&Directory::new());
}

#[test]
fn marks_rise_beside_the_catalogue() {
    kinds::marks_rise_beside_the_catalogue(&Directory::new());
}
