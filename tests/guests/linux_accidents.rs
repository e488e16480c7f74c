//! Tests that a program's stray pointers miss the kernel, and that the kernel's patches miss a program's data.

use support::linux::brought_or_compiled_image;
use support::recording::process::{lockstep, path, text};

fn passes_and_replays(name: &str, code: &str) {
    let directory = tempfile::tempdir().unwrap();
    let code = [include_str!("programs/ageing/prelude.h"), code].concat();
    let image = brought_or_compiled_image(directory.path(), name, &code);
    let log = directory.path().join("log");
    let recorded = lockstep(&["record", "-m", "272", "--log", path(&log), "--root", &image, "--", "/program"]);
    assert!(recorded.status.success(), "{}", text(&recorded));
    let replayed = text(&lockstep(&["replay", path(&log)]));
    assert!(replayed.contains("stdout: equivalent"), "{replayed}");
}

#[test]
fn stray_pointers_get_sigsegv() {
    passes_and_replays("stray_pointers", include_str!("programs/accidents/stray_pointers.c"));
}

#[test]
fn constants_among_generated_code_keep_their_values() {
    passes_and_replays("constants", include_str!("programs/accidents/constants.c"));
}

#[test]
fn no_page_outlives_its_mapping() {
    passes_and_replays("stale_pages", include_str!("programs/accidents/stale_pages.c"));
}

#[test]
fn only_the_written_pages_of_a_code_buffer_are_checked_again() {
    passes_and_replays("code_buffer", include_str!("programs/accidents/code_buffer.c"));
}
