//! What the user sees: the program's own instructions, all registers, all memory, and threads.

use std::collections::BTreeSet;

use super::Recorded;

const LOOPS: &str = "
int total;
void add(int n) { total += n; }
int main(void) {
    for (int i = 1; i <= 5; i++) {
        add(i);
        total++;
    }
    for (int i = 0; i < 20; i++)
        total += 2;
    __builtin_trap();
}";

#[test]
fn the_rewriter_is_invisible() {
    let recorded = Recorded::new(LOOPS, "-static", 132);
    let session = "\
(gdb) break 10 if i == 11
(gdb) reverse-continue
(gdb) print total
$1 = 42
(gdb) delete
(gdb) break 7 if i == 3
(gdb) reverse-continue
(gdb) delete
(gdb) reverse-next
add(i);
(gdb) reverse-next
for (int i = 1;
(gdb) reverse-next
total++;
(gdb) print i
$2 = 2
(gdb) compare-sections .text
matched";
    assert!(!recorded.debug(&[], session).contains("MIS-MATCHED"));

    // A breakpoint on each instruction of `main` stops where single steps do, and these lead only to such instructions.
    let script = recorded.directory.path().join("script.py");
    std::fs::write(&script, COMPARES_STEPS_AND_BREAKPOINTS).expect("a file");
    let said = recorded.debug(&["--start"], &format!("(gdb) source {}", script.display()));
    let list = |name: &str| said.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_else(|| panic!("{said}"));
    assert_eq!(list("stepped"), list("stopped"));
    assert_eq!(list("stepped"), list("reversed"));
    let set = |name| list(name).split_whitespace().collect::<BTreeSet<_>>();
    assert_eq!(set("stepped"), set("listed"));
}

const COMPARES_STEPS_AND_BREAKPOINTS: &str = r#"
def pc() -> int:
    return gdb.selected_frame().pc()
def walk(command: str, goal: int) -> list[int]:
    seen = [pc()]
    while pc() != goal:
        gdb.execute(command, to_string=True)
        seen.append(pc())
    return seen
gdb.execute("tbreak *main")
gdb.execute("continue")
block = gdb.block_for_pc(pc())
listed = [it["addr"] for it in gdb.selected_frame().architecture().disassemble(block.start, block.end - 1)]
stepped = [address for address in walk("stepi", listed[-1]) if address in listed or gdb.block_for_pc(address) is None]
backwards = [address for address in walk("reverse-stepi", listed[0]) if address in listed]
gdb.execute("set breakpoint always-inserted on")
for address in listed:
    gdb.Breakpoint(f"*{address}", internal=True)
stopped = walk("continue", listed[-1])
for name, addresses in dict(listed=listed, stepped=stepped, reversed=backwards[::-1], stopped=stopped).items():
    print(name, *addresses)
"#;

const HOLDS_VALUES: &str = r#"
#include <fcntl.h>
#include <pthread.h>
#include <sys/mman.h>
#include <unistd.h>
const char far[4 << 20] = {[3 << 20] = 42};
char zeros[64 << 20], *mapped;
int ends[2];
void *waits(void *unused) {
    double value = 2.25;
    long double wide = 6.5;
    char byte;
    long call = 0;
    __asm__ volatile("movsd %1, %%xmm7; fldt %2; syscall" : "+a"(call) : "m"(value), "m"(wide), "D"(ends[0]), "S"(&byte), "d"(1));
}
int main(int count, char **arguments) {
    pthread_t other;
    double values[4] = {1.5, 2.5, 3.5, 4.5};
    long double wide = 7.5;
    pipe(ends);
    mapped = mmap(0, 4096, PROT_READ, MAP_PRIVATE, open(arguments[0], O_RDONLY), 0);
    pthread_create(&other, 0, waits, 0);
    usleep(1000);
    if (__builtin_cpu_supports("avx"))
        __asm__ volatile("vmovupd %0, %%ymm3" :: "m"(values));
    __asm__ volatile("movupd %0, %%xmm3; fldt %1; ud2" :: "m"(values), "m"(wide));
}"#;

#[test]
fn all_registers_and_untouched_memory_can_be_read() {
    let recorded = Recorded::new(HOLDS_VALUES, "-static -w", 132);
    let mut session = "\
(gdb) print $xmm3.v2_double
{1.5, 2.5}
(gdb) print $st0
= 7.5
(gdb) print/x $mxcsr
= 0x1f80
(gdb) print *(long *) $fs_base == $fs_base
= 1
(gdb) print/d far[3 << 20]
= 42
(gdb) print/d zeros[60 << 20]
= 0
(gdb) print mapped
ELF
(gdb) print *(char *) 4096
(gdb) print *(char *) 0x7f001000
(gdb) info proc mappings
[stack]
(gdb) thread 2
(gdb) print $xmm7.v2_double[0]
= 2.25
(gdb) print $st0
= 6.5
(gdb) thread 1"
        .to_owned();
    if is_x86_feature_detected!("avx2") {
        session += "\n(gdb) print $ymm3.v4_double\n{1.5, 2.5, 3.5, 4.5}";
    }
    let said = recorded.debug(&[], &session);
    for address in ["0x1000", "0x7f001000"] {
        assert!(said.contains(&format!("Cannot access memory at address {address}")), "{said}");
    }
}

const WAITS_FOR_A_THREAD: &str = r#"
#include <pthread.h>
#include <unistd.h>
int ends[2];
void passes(void) {}
void *work(void *unused) {
    usleep(2000);
    passes();
    write(ends[1], "x", 1);
    return unused;
}
int main(void) {
    pthread_t worker;
    char byte;
    long call = 0;
    pipe(ends);
    pthread_create(&worker, 0, work, 0);
    __asm__ volatile(".globl waits; waits: syscall" : "+a"(call) : "D"(ends[0]), "S"(&byte), "d"(1) : "rcx", "r11", "memory");
    __builtin_trap();
}"#;

#[test]
fn other_threads_stop_while_one_steps_over_a_call_that_waits() {
    let recorded = Recorded::new(WAITS_FOR_A_THREAD, "-static -w", 132);
    let session = "\
(gdb) break *waits
(gdb) break passes
(gdb) continue
Breakpoint 1
(gdb) continue
Breakpoint 2, passes ()
(gdb) reverse-continue
Breakpoint 1
(gdb) delete 1
(gdb) stepi
Breakpoint 2, passes ()
(gdb) delete
(gdb) continue
SIGILL";
    recorded.debug(&["--start"], session);
}
