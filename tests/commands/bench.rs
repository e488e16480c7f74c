//! Tests that `lockstep bench` prints each row when it has it, and that a signal ends it.

use std::io::{BufRead, BufReader, Read};
use std::process::Stdio;

use lockstep_testbed::process::{confine, lockstep};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

#[test]
fn a_row_comes_before_the_next_measurement_and_a_signal_ends_that() {
    let mut command = lockstep(["bench", "--quick", "codec", "python", "compute"]);
    confine(&mut command, None).unwrap();
    let mut bench = command.stdout(Stdio::piped()).spawn().expect("it starts");
    let mut output = BufReader::new(bench.stdout.take().expect("its output"));
    let row = output.by_ref().lines().map_while(Result::ok).skip_while(|line| !line.starts_with("what ")).nth(1);
    assert!(row.is_some());
    kill(Pid::from_raw(bench.id() as i32), Signal::SIGTERM).expect("it runs");
    assert_eq!(bench.wait().expect("its end").code(), Some(130));
}
