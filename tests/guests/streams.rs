//! Tests a Linux program's standard streams: every byte arrives unchanged, once, and on its own stream.

use std::io::{Read, Write};
use std::process::{Child, Command, Output, Stdio};

use lockstep_kernels::random::Random;
use lockstep_testbed::process;
use support::eventually;
use support::linux::busybox_image;
use support::pair::{Pair, Setup};
use xxhash_rust::xxh3::xxh3_64;

/// More than a host keeps of the output.
const MUCH: usize = 12 << 20;

fn noise(bytes: usize) -> Vec<u8> {
    let mut random = Random::new(31);
    (0..bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

/// Starts a command, and feeds it `input` from another thread.
fn fed(mut command: Command, input: Vec<u8>) -> Child {
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut stdin = child.stdin.take().unwrap();
    std::thread::spawn(move || stdin.write_all(&input));
    child
}

/// The program's part of standard error.
fn errors(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    text.lines().filter(|line| line.starts_with("error")).collect()
}

#[test]
fn pipes_carry_bytes_unchanged_and_every_reader_finds_their_end() {
    let directory = tempfile::tempdir().unwrap();
    let (image, log) = (busybox_image(directory.path(), "root", &[]), directory.path().join("log"));
    let script = "echo error 1 >&2; busybox cat; busybox cat; [ -p /dev/stdin -a ! -t 1 ] && echo error 2 >/dev/stderr";
    let mut record = process::lockstep(["record", "--digest-interval", "10", "--root", &image, "--log"]);
    record.arg(&log).args(["--user", "7:7", "--", "/bin/sh", "-c", script]);
    let input = [b"a\x04b\r\n\x03", &noise(1 << 20)[..], b"no newline"].concat();
    let output = fed(record, input.clone()).wait_with_output().unwrap();
    assert_eq!(errors(&output), "error 1error 2", "{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success() && output.stdout == input, "{} bytes", output.stdout.len());
    let replayed = process::lockstep(["replay", "--root", &image]).arg(&log).output().unwrap();
    assert!(replayed.stdout.starts_with(b"equivalent"), "{replayed:?}");
}

#[test]
fn a_slow_reader_gets_all_output() {
    let directory = tempfile::tempdir().unwrap();
    let image = busybox_image(directory.path(), "root", &[]);
    let script = format!("busybox dd if=/dev/zero bs=1M count={} status=none", (2 * MUCH) >> 20);
    let mut child = fed(process::lockstep(["run", "--root", &image, "--", "/bin/sh", "-c", &script]), Vec::new());
    child.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    std::thread::sleep(std::time::Duration::from_secs(1));
    assert_eq!(child.wait_with_output().unwrap().stdout.len(), 2 * MUCH - 1);
}

#[test]
fn the_previous_machine_still_ends_its_input_with_ctrl_d() {
    let directory = tempfile::tempdir().unwrap();
    let image = busybox_image(directory.path(), "root", &[]);
    let script = "busybox cat; busybox cat; echo ended >&2";
    let run = process::lockstep(["run", "--previous-machine", "--root", &image, "--", "/bin/sh", "-c", script]);
    assert_eq!(fed(run, b"line\n".into()).wait_with_output().unwrap().stdout, b"line\nended\n");
}

#[test]
fn ctrl_d_through_the_console_ends_text_but_no_binary_input() {
    let directory = tempfile::tempdir().unwrap();
    let image = busybox_image(directory.path(), "root", &[]);
    for (option, input, expected) in [
        ("--quiet", &b"hi\n\x04"[..], &b"hi\nend\n"[..]),
        ("--eof-quit", b"\x04", b"end\n"),
        ("--send-eof", b"hi\n\x04", b"hi\n\x04end\n"),
    ] {
        // The guest outlives its input, so that its output can be read by a second console.
        let script = "busybox cat; echo end; busybox sleep 1000";
        let words = ["run", "--detached", "--control", "127.0.0.1:0", "--root", &image, "--", "/bin/sh", "-c", script];
        let vm = process::Process::lockstep("vm", None, words).unwrap();
        let address = vm.control().unwrap();
        let mut typing = fed(process::lockstep(["console", option, &address]), input.into());
        eventually("the input ends", || {
            let shown = fed(process::lockstep(["console", "--eof-quit", &address]), Vec::new()).wait_with_output();
            (shown.unwrap().stdout == expected).then_some(())
        });
        drop(vm);
        typing.kill().and_then(|()| typing.wait()).unwrap();
    }
}

#[test]
fn all_three_streams_continue_after_a_failover() {
    let directory = tempfile::tempdir().unwrap();
    let script = "echo error 1 >&2; busybox cat; echo error 2 >&2; exit 5";
    let arguments = ["/bin/sh", "-c", script].map(str::to_owned).to_vec();
    let mut pair = Pair::start(&Setup::program(busybox_image(directory.path(), "root", &[]), arguments));
    let input = noise(MUCH);
    let mut console = process::lockstep(["console", "--send-eof"]);
    console.arg(pair.consoles.join(","));
    let mut console = fed(console, input.clone());
    let mut first = vec![0; MUCH / 3];
    console.stdout.as_mut().unwrap().read_exact(&mut first).unwrap();
    pair.kill(0);
    let rest = console.wait_with_output().unwrap();
    let (said, output) = (String::from_utf8_lossy(&rest.stderr), [first, rest.stdout.clone()].concat());
    assert_eq!((output.len(), xxh3_64(&output)), (MUCH, xxh3_64(&input)), "{said}");
    assert_eq!((rest.status.code(), errors(&rest).as_str()), (Some(5), "error 1error 2"), "{said}");
}
