//! Tests `lockstep debug` and `lockstep replay --gdb` with the real gdb: the example in docs/advanced/debugging.md, and the
//! way back through long runs and preemptions.

mod command;
mod view;
mod watch;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use lockstep_testbed::ensemble::Port;
use support::recording::process::{lockstep, path, start, text};
use tempfile::TempDir;

/// A C program, and a recording of it.
struct Recorded {
    directory: TempDir,
    program: PathBuf,
    log: PathBuf,
}

impl Recorded {
    fn compile(code: &str, flags: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory");
        let [program, source, log] = ["sum", "sum.c", "log"].map(|name| directory.path().join(name));
        fs::write(&source, code).expect("a file");
        let mut gcc = Command::new("gcc");
        let compiler =
            gcc.args(["-g", "-pthread", "-o", path(&program), path(&source)]).args(flags.split(' ')).output();
        assert!(compiler.as_ref().is_ok_and(|output| output.status.success()), "{compiler:?}");
        Recorded { directory, program, log }
    }

    /// Records a guest that ends with `status`. Frequent digests show whether a debugger changes the run.
    fn record(&self, arguments: &[&str], status: i32) {
        let output = lockstep(&[&["record", "--digest-interval", "5", "--log", path(&self.log)], arguments].concat());
        assert_eq!(output.status.code(), Some(status), "{}", text(&output));
    }

    fn new(code: &str, flags: &str, status: i32) -> Self {
        let recorded = Self::compile(code, flags);
        recorded.record(&["--", path(&recorded.program)], status);
        recorded
    }

    /// Runs `lockstep debug` with these options, and a session as for [`check`]. Returns all that was printed.
    fn debug(&self, options: &[&str], session: &str) -> String {
        let commands: Vec<&str> = commands(session).collect();
        let output = lockstep(&[&["debug", path(&self.log)], options, &["--", "-nx", "-batch"], &commands].concat());
        assert!(output.status.success(), "{}", text(&output));
        check(session, &output)
    }

    /// The same with `lockstep replay --gdb`, which then checks that the run was the recorded one up to its end.
    fn replay(&self, session: &str) -> String {
        // gdb tries again until the port is open. Both times are for busy hosts.
        let reserved = Port::reserve().expect("a port");
        let port = reserved.number;
        let replay = start(&["replay", path(&self.log), "--gdb", &port.to_string()]);
        let mut gdb = Command::new("gdb");
        gdb.args(["-nx", "-batch", "-ex", "set tcp connect-timeout 300", "-ex", "set remotetimeout 300"]);
        gdb.args(["-ex", &format!("target remote :{port}")]).args(commands(session)).arg(&self.program);
        let told = gdb.output().expect("gdb is installed");
        let output = replay.output().expect("the replay");
        let result = text(&output);
        assert!(output.status.success() && result.contains("equivalent") && !result.contains(" 0 digests"), "{result}");
        check(session, &told)
    }
}

/// The lines of a session that the user types, as arguments of gdb.
fn commands(session: &str) -> impl Iterator<Item = &str> {
    session.lines().filter_map(|line| line.strip_prefix("(gdb) ")).flat_map(|command| ["-ex", command])
}

/// gdb must have answered with the other lines of a session, in their order. `…` stands for any text.
fn check(session: &str, output: &Output) -> String {
    let told = String::from_utf8_lossy(&output.stdout);
    let mut rest = &*told;
    for line in session.lines().filter(|line| !line.starts_with("(gdb) ")) {
        for part in line.split('…') {
            (_, rest) = rest.split_once(part).unwrap_or_else(|| panic!("gdb did not say `{line}`: {}", text(output)));
        }
    }
    text(output)
}

/// The text of the first block in this language in the page, after `heading`.
fn block<'a>(page: &'a str, heading: &str, language: &str) -> &'a str {
    let (_, section) = page.split_once(heading).expect("the section");
    let (_, rest) = section.split_once(&format!("```{language}\n")).expect("a block");
    rest.split_once("```").expect("its end").0
}

#[test]
fn the_example_of_the_guide_is_debugged_forwards_and_backwards() {
    let page =
        fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/advanced/debugging.md")).expect("the page");
    let recorded = Recorded::new(block(&page, "## gdb", "c"), "-pie", 139);
    let said = recorded.debug(&[], block(&page, "## gdb", "console"));
    assert!(said.contains("sum[1] died of SIGSEGV"), "{said}");
}

const ADDS_IN_A_THREAD: &str = "
#include <pthread.h>
int total;
void add(int number) { total += number; }
void *work(void *unused) {
    for (int i = 1; i <= 5; i++)
        add(i);
    return unused;
}
int main(void) {
    pthread_t worker;
    pthread_create(&worker, NULL, work, NULL);
    pthread_join(worker, NULL);
}";

const BACK_TO_THE_THIRD_CALL: &str = "\
(gdb) break add if number == 4
(gdb) continue
(gdb) print total
$1 = 6
(gdb) backtrace
#0  add (number=4) at
(gdb) info threads
  Id   Target Id
(gdb) delete
(gdb) break add
(gdb) reverse-continue
add (number=3)
(gdb) print total
$2 = 3
(gdb) next
(gdb) delete";

#[test]
fn a_debugged_replay_stays_equivalent() {
    Recorded::new(ADDS_IN_A_THREAD, "-static", 0).replay(&format!("{BACK_TO_THE_THIRD_CALL}\n(gdb) continue\nNo more"));
}

#[test]
fn a_program_is_debugged_where_earlier_kernels_had_their_image() {
    Recorded::new(ADDS_IN_A_THREAD, "-static -Wl,-Ttext-segment=0x10000000", 0).replay(BACK_TO_THE_THIRD_CALL);
}

/// The kernels of earlier releases answer no inquiries. This one seems not to.
#[test]
fn the_first_program_of_an_earlier_kernel_is_debugged() {
    let recorded = Recorded::compile(ADDS_IN_A_THREAD, "-static");
    let images = tempfile::tempdir().expect("a directory");
    let image = images.path().join("root");
    assert!(lockstep(&["image", "make", path(&image), path(recorded.directory.path())]).status.success());
    let mut kernel = lockstep_guests::LINUX.to_vec();
    let mark = kernel.windows(16).position(|bytes| bytes == lockstep_abi::inquiry::MARK).expect("the mark");
    kernel[mark] = 0;
    let file = recorded.directory.path().join("kernel");
    fs::write(&file, kernel).expect("a file");
    recorded.record(&["--guest", path(&file), "--root", path(&image), "--", "/sum"], 0);
    recorded.replay(&format!("(gdb) set trust-readonly-sections on\n{BACK_TO_THE_THIRD_CALL}"));
    let refused = lockstep(&["debug", path(&recorded.log)]);
    assert!(refused.status.code() == Some(1) && text(&refused).contains("replay --gdb"), "{}", text(&refused));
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
(gdb) continue
Program received signal SIGSEGV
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
    Recorded::new(CRASHES, "-static", 139).replay(session);
}

#[test]
fn gdb_steps_across_rdtsc_in_both_directions() {
    let code = r#"int main(void) { asm("nop; reads: rdtsc; shifts: shl $32, %%rdx; ends: nop" ::: "rax", "rdx"); }"#;
    let session = "\
(gdb) break *reads
(gdb) continue
(gdb) stepi
(gdb) print $pc == &shifts
$1 = 1
(gdb) stepi
(gdb) print $pc == &ends
$2 = 1
(gdb) reverse-stepi 2
(gdb) print $pc == &reads
$3 = 1";
    Recorded::new(code, "-static", 0).replay(session);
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
    Recorded::new(SPINS_IN_GENERATED_CODE, "-static", 0).replay(session);
}

/// Two exits for each call would take a quarter of an hour.
#[test]
fn strace_stops_only_for_the_named_calls() {
    let code = "#include <unistd.h>\nint main(void) { for (int i = 0; i < 20000000; i++) getppid(); return getpid(); }";
    let recorded = Recorded::new(code, "-static", 1);
    let said = text(&lockstep(&["replay", "--strace=getpid", path(&recorded.log)]));
    assert!(said.contains("equivalent") && said.contains("[1] getpid() = 1") && !said.contains("getppid"), "{said}");
}

const CALLS_NEW_PAGES: &str = r#"
#include <sys/mman.h>
__attribute__((aligned(1 << 18))) void distant(void) {}
__attribute__((aligned(1 << 18))) int main(void) {
    char *generated = mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    *generated = 0xc3; /* ret */
    __asm__ volatile("first: call distant; call *%0; ud2" :: "b"(generated) : "memory");
}"#;

/// The first fetch from a page faults, and no breakpoint can stop the guest before that.
#[test]
fn gdb_steps_into_new_pages_and_back() {
    let session = "\
(gdb) display/i $pc
(gdb) reverse-stepi
ud2
(gdb) reverse-stepi
ret
(gdb) reverse-stepi
call   *%rbx
(gdb) break *first
(gdb) reverse-continue
call…<distant>
(gdb) stepi
<distant>:
(gdb) reverse-stepi
call…<distant>";
    Recorded::new(CALLS_NEW_PAGES, "-static", 132).debug(&[], session);
}
