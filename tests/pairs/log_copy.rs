//! Tests that a pair does not depend on the copy of the log. If the copy cannot be written because the disk is full, it
//! is given up and the status reports it. The guest continues, backups can join, and the exit code is the guest's.

use support::pair::{Pair, Setup};

/// A file on a full disk.
const FULL: &str = "/dev/full";

#[test]
fn a_full_disk_costs_the_copy_of_the_log_and_nothing_else() {
    let mut setup = Setup::of("shell");
    setup.primary_options = ["--log", FULL].map(str::to_owned).into();
    let mut pair = Pair::start(&setup);
    let given_up = |pair: &Pair, side: usize| {
        let why = pair.says(side, "the copy of its log is given up", |status| status.log_copy_given_up.clone());
        assert!(why.contains("No space left"), "{why}");
    };
    given_up(&pair, 0);
    pair.lose_backup();
    pair.joins_with(1, &["--log", FULL]);
    pair.waits_for(0, "protected");
    given_up(&pair, 1);
    let console = pair.console();
    console.type_bytes(b"exit 7\n");
    for side in pair.sides_mut() {
        assert_eq!(side.ends().unwrap().code(), Some(7), "{:?}", side.said());
    }
}
