//! A guest whose backup diverges when a test wants it to: see `diverging.c`.

use std::path::Path;

use lockstep_arbiter::register::RegisterFile;
use lockstep_testbed::pair::{Vm, words};
use lockstep_testbed::process::Process;

use crate::console::Console;
use crate::linux::{chain_length, compiled_image};
use crate::pair::Setup;

/// A pair that verifies its outputs. No digest notices a difference first.
pub fn setup(directory: &Path) -> Setup {
    Setup {
        memory_mib: 272,
        relay: false,
        options: words("--digest-interval 600000"),
        primary_options: words("--verify-outputs"),
        ..Setup::program(compiled_image(directory, include_str!("diverging.c")), words("/program"))
    }
}

/// Waits for more lines, which must continue those before.
#[track_caller]
pub fn goes_on(console: &Console) {
    let before = chain_length(&console.seen().text());
    console.sees("more lines", |seen| (chain_length(&seen.text()) > before + 3).then_some(()));
}

/// Types the `letter`, and kills the primary when its backup has diverged. Neither can win until then. Returns the
/// backup's report.
#[track_caller]
pub fn diverges_and_kills(vm: &Vm, console: &Console, letter: u8, [primary, backup]: [&Process; 2]) -> String {
    let register = RegisterFile::open(Path::new(&vm.arbiter)).and_then(|file| file.path("vm")).unwrap();
    let hidden = register.with_file_name(".hidden");
    std::fs::rename(&register, &hidden).unwrap();
    console.type_bytes(&[letter, b'\n']);
    let report = backup.hears("its divergence", |line| line.contains("diverged at entry").then(|| line.into()));
    primary.signal(nix::sys::signal::Signal::SIGKILL);
    crate::eventually("the primary's end", || primary.has_ended().then_some(()));
    std::fs::rename(hidden, register).unwrap();
    report.unwrap()
}
