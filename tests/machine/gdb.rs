//! Tests `lockstep replay --gdb` with the real gdb: the example in docs/guide/debugging.md, statically and dynamically
//! linked, and the way back from a crash at the end of a long run.

use std::fs;
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;

use support::recording::process::{lockstep, path, start, text};

/// The text of the first block in this language in the page, after `heading`.
fn block<'a>(page: &'a str, heading: &str, language: &str) -> &'a str {
    let (_, section) = page.split_once(heading).expect("the section");
    let (_, rest) = section.split_once(&format!("```{language}\n")).expect("a block");
    rest.split_once("```").expect("its end").0
}

fn debug_the_example(kind: &str) {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/guide/debugging.md")).expect("the page");
    debug(block(&page, "## gdb", "c"), kind, 0, block(&page, "## gdb", "console"));
}

/// Records a program that ends with `status`, and types the commands of `session` into gdb. It must answer with the
/// other lines, in their order.
fn debug(code: &str, kind: &str, status: i32, session: &str) {
    let directory = tempfile::tempdir().expect("a directory");
    let [program, source, log] = ["sum", "sum.c", "log"].map(|name| directory.path().join(name));
    fs::write(&source, code).expect("a file");
    let arguments = ["-g", "-pthread", kind, "-o", path(&program), path(&source)];
    let compiler = Command::new("gcc").args(arguments).output();
    assert!(compiler.as_ref().is_ok_and(|output| output.status.success()), "{compiler:?}");
    let record = ["record", "--digest-interval", "5", "--log", path(&log), "--", path(&program)];
    let output = lockstep(&record);
    assert_eq!(output.status.code(), Some(status), "{}", text(&output));

    // gdb tries again until the port is open. Both times are for busy hosts.
    let port = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a port").port();
    let replay = start(&["replay", path(&log), "--gdb", &port.to_string()]);
    let mut gdb = Command::new("gdb");
    gdb.args(["-nx", "-batch", "-ex", "set tcp connect-timeout 300", "-ex", "set remotetimeout 300"]);
    gdb.arg(&program).current_dir(&directory);
    let mut expected = Vec::new();
    for line in session.lines() {
        match line.strip_prefix("(gdb) ") {
            Some(command) => {
                gdb.args(["-ex", &command.replace(":1234", &format!(":{port}"))]);
            }
            None => expected.push(line),
        }
    }
    let output = gdb.output().expect("gdb is installed");
    let told = String::from_utf8_lossy(&output.stdout).into_owned();
    let mut rest = told.as_str();
    for line in expected {
        // Addresses and numbers of threads differ.
        let known = line.split("0x").next().expect("a part").trim_end();
        (_, rest) = rest.split_once(known).unwrap_or_else(|| panic!("gdb did not say `{known}`: {}", text(&output)));
    }
    // The debugged run was the recorded one, up to its end.
    let output = replay.output().expect("the replay");
    let result = text(&output);
    assert!(output.status.success() && result.contains("equivalent") && !result.contains(" 0 digests"), "{result}");
}

#[test]
fn a_static_program_is_debugged_forwards_and_backwards() {
    debug_the_example("-static");
}

#[test]
fn a_dynamic_program_is_debugged_forwards_and_backwards() {
    debug_the_example("-pie");
}

const CRASHES: &str = "
long total, *nowhere;
void early(void) {}
void add(long number) { total += number; }
int main(void) {
    early();
    for (long i = 1; i <= 50000000; i++)
        add(i);
    for (volatile long i = 0; i < 1000000; i++) {}
    *nowhere = total;
}";

/// A search that stops at each call of `add` would take hours.
#[test]
fn gdb_goes_back_from_a_crash_to_the_last_of_many_calls() {
    let session = "\
(gdb) set trust-readonly-sections on
(gdb) target remote :1234
(gdb) continue
(gdb) reverse-stepi
*nowhere = total;
(gdb) print total
$1 = 1250000025000000
(gdb) break add
(gdb) reverse-continue
add (number=50000000)
(gdb) reverse-continue
add (number=49999999)
(gdb) delete
(gdb) reverse-step
add(i);
(gdb) break early
(gdb) reverse-continue
early ()
(gdb) print total
$2 = 0
(gdb) reverse-continue
No more reverse-execution history.";
    debug(CRASHES, "-static", 139, session);
}

const SPINS_IN_GENERATED_CODE: &str = r#"
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
volatile int stop;
void stops(int signal) { stop = 1; }
void before(void) {}
void after(void) {}
int main(void) {
    void (*spin)(volatile int *) = mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    memcpy(spin, "\x83\x3f\x00\x74\xfb\xc3", 6); /* again: cmp dword [rdi], 0; je again; ret */
    signal(SIGALRM, stops);
    before();
    ualarm(200000, 0);
    spin(&stop);
    after();
}"#;

#[test]
fn gdb_crosses_preemptions_in_both_directions() {
    let session = "\
(gdb) target remote :1234
(gdb) break after
(gdb) continue
after ()
(gdb) print stop
$1 = 1
(gdb) break before
(gdb) reverse-continue
before ()
(gdb) print stop
$2 = 0
(gdb) continue
after ()
(gdb) delete";
    debug(SPINS_IN_GENERATED_CODE, "-static", 0, session);
}
