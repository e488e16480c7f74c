// Makes a whole buffer writable for each change of its code, as PHP's JIT compiler does.
enum { PAGES = 64 };
// push rbx; xor eax, eax; cpuid; pop rbx; ret
static const char PROBE[] = "\x53\x31\xc0\x0f\xa2\x5b\xc3";

static long faults(void) {
    struct rusage usage;
    OK(getrusage(RUSAGE_SELF, &usage));
    return usage.ru_minflt;
}

static void run(char *code) {
    OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_EXEC));
    for (int page = 0; page < PAGES; page++) ((void (*)(void))(code + page * PAGE))();
}

static void compile(int sharing, int rights) {
    char *code = memset(map(0, PAGES * PAGE, sharing, -1), 0xc3, PAGES * PAGE);
    int ends[2];
    OK(pipe(ends));
    run(code);
    for (int round = 0; round < 40; round++) {
        char *changed = code + round * PAGE;
        long before = faults();
        OK(mprotect(code, PAGES * PAGE, rights));
        if (round % 2) memcpy(changed, PROBE, sizeof PROBE);
        else OK(write(ends[1], PROBE, sizeof PROBE)), OK(read(ends[0], changed, sizeof PROBE));
        run(code);
        assert(faults() - before >= 1 && faults() - before <= 8);
        // The patch shows that the kernel has checked the page again.
        assert(sharing == MAP_SHARED || memcmp(changed, PROBE, sizeof PROBE));
    }
    // Checked code is still not executable without the right.
    OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_WRITE));
    if (!OK(fork())) ((void (*)(void))code)(), _exit(0);
    assert(WTERMSIG(wait_status()) == SIGSEGV);
}

// Another process writes without a fault in this one. Shared code gets no patch, so only a fault shows the new check.
static void compile_in_another_process(void) {
    char *code = memset(map(0, PAGES * PAGE, MAP_SHARED, -1), 0xc3, PAGES * PAGE);
    run(code);
    OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_WRITE));
    if (!OK(fork())) memcpy(code, PROBE, sizeof PROBE), _exit(0);
    assert(wait_status() == 0 && !memcmp(code, PROBE, sizeof PROBE));
    OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_EXEC));
    // After a fork, the first use of the stack may fault too.
    faults();
    long before = faults();
    ((void (*)(void))code)();
    assert(faults() > before);
}

int main(void) {
    compile(MAP_PRIVATE, PROT_READ | PROT_WRITE);
    compile(MAP_PRIVATE, PROT_READ | PROT_WRITE | PROT_EXEC);
    compile(MAP_SHARED, PROT_READ | PROT_WRITE);
    compile_in_another_process();
}
