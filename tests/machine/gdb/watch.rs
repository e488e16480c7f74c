//! Watchpoints.

use super::Recorded;

const WRITES: &str = r#"
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>
int total, neighbour, *shared;
char *buffer;
void ready(void) {}
int main(void) {
    int ends[2];
    pipe(ends);
    buffer = mmap(0, 1 << 20, 3, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) + (1 << 19);
    shared = mmap(0, 4096, 3, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    *shared = 1;
    ready();
    total = 7;
    neighbour = 1;
    total = 0; /* undone */
    if (!fork()) {
        total = 99;
        *shared = 2;
        write(ends[1], "from the child", 14);
        _exit(0);
    }
    read(ends[0], buffer, 14);
    wait(0);
    total = 8; /* copied */
    memset(buffer, 'x', 1 << 16);
    madvise(buffer, 4096, MADV_DONTNEED);
    abort();
}"#;

/// Also after `fork` has given the page another frame, but not those of the child.
#[test]
fn every_change_is_found_in_both_directions() {
    let recorded = Recorded::new(WRITES, "-static -w", 134);
    let variable = "\
(gdb) watch total
(gdb) reverse-continue
Old value = 8…New value = 0…total = 8; /* copied */
(gdb) reverse-continue
Old value = 0…New value = 7…total = 0; /* undone */
(gdb) reverse-continue
Old value = 7…New value = 0…total = 7;
(gdb) continue
Old value = 0…New value = 7…neighbour = 1;
(gdb) next 2
Old value = 7…New value = 0
(gdb) continue
Old value = 0…New value = 8
(gdb) continue
SIGABRT
(gdb) delete";
    let by_the_kernel = "
(gdb) watch -location buffer[5]
(gdb) reverse-continue
Old value = 0…New value = 120…madvise
(gdb) reverse-continue
Old value = 120…New value = 116…memset
(gdb) reverse-continue
Old value = 116…New value = 0…read
(gdb) backtrace
main
(gdb) continue
Old value = 0…New value = 116…read
(gdb) print buffer
\"from the child\"
(gdb) delete";
    let by_another_process = "
(gdb) watch -location *shared
(gdb) reverse-continue
Old value = 2…New value = 1
(gdb) continue
Old value = 1…New value = 2
(gdb) delete
(gdb) rwatch total
(gdb) continue
(gdb) delete";
    let said = recorded.debug(&[], &[variable, by_the_kernel, by_another_process].concat());
    assert!(said.contains("rwatch and awatch are not possible") && !said.contains("very often"), "{said}");
    recorded
        .replay("(gdb) break ready\n(gdb) continue\n(gdb) watch -location buffer[5]\n(gdb) continue\nNew value = 116");
}

const BUSY: &str = "
struct { long count, rare; } both __attribute__((aligned(16)));
void count(void) {
    for (long i = 0; i < 20000000; i++)
        both.count++;
}
int main(void) {
    count();
    both.rare = 5;
    count();
    __builtin_trap();
}";

/// A single step for each write to the page would take hours.
#[test]
fn a_change_is_found_among_millions_of_writes_to_its_page() {
    let session = "\
(gdb) watch both.rare
(gdb) monitor false-writes 100
(gdb) reverse-continue
Old value = 5…New value = 0…both.rare = 5;
(gdb) print both.count
$1 = 20000000
(gdb) reverse-continue
No more reverse-execution history
(gdb) continue
Old value = 0…New value = 5
(gdb) print both.count
$2 = 20000000";
    let said = Recorded::new(BUSY, "-static", 132).debug(&[], session);
    assert!(said.contains("written very often"), "{said}");
}

const WRITES_IN_GENERATED_CODE: &str = r#"
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>
volatile int stop, written;
void stops(int signal) { stop = 1; }
int main(void) {
    void (*spin)(volatile int *, volatile int *) = mmap(0, 4096, 7, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    memcpy(spin, "\xff\x06\x83\x3f\x00\x74\xfb\xc3", 8); /* inc dword [rsi]; again: cmp dword [rdi], 0; je again; ret */
    signal(SIGALRM, stops);
    ualarm(100000, 0);
    spin(&stop, &written);
    __builtin_trap();
}"#;

/// A replay does not execute the stretch before a preemption.
#[test]
fn a_change_in_skipped_code_is_found() {
    let session = "\
(gdb) watch written
(gdb) reverse-continue
Old value = 1…New value = 0
(gdb) continue
Old value = 0…New value = 1
(gdb) delete
(gdb) continue
SIGILL";
    Recorded::new(WRITES_IN_GENERATED_CODE, "-static", 132).debug(&[], session);
}
