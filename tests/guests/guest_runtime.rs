//! Tests that the guest's runtime functions behave like those of a C library. The test runs in a guest, because on a
//! host the real library is linked instead.

use lockstep_machine::machine::interface::EndReason;
use support::recording::machine::{Recording, boot, record, replay};

#[test]
fn the_runtimes_own_functions_are_right_in_a_guest() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("guest.log");
    let recorded = record(&boot("probe-runtime"), &file, Recording::default());
    assert_eq!(recorded.end.as_ref().ok(), Some(&EndReason::Exit(0)), "{}", recorded.screen);
    assert_eq!(recorded.screen.matches(": right").count(), 5, "{}", recorded.screen);
    let replayed = replay(&file);
    assert_eq!((replayed.end.as_ref().ok(), &replayed.screen), (Some(&EndReason::Exit(0)), &recorded.screen));
}
