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

// Shared code gets no patch, so only faults show its checks.
static long faults_of_calls(char *code) {
    long before = faults();
    for (int page = 0; page < PAGES; page++) ((void (*)(void))(code + page * PAGE))();
    return faults() - before;
}

// As in php-fpm. The worker keeps its pages between its writes, and this process need not call mprotect.
static void compile_in_a_worker(int rights) {
    char returns[PAGES * PAGE];
    char *code = memset(map(0, PAGES * PAGE, MAP_SHARED, -1), 0xc3, PAGES * PAGE), pages;
    int orders[2], answers[2], file = OK(memfd_create("returns", 0));
    OK(write(file, memset(returns, 0xc3, sizeof returns), sizeof returns));
    OK(pipe(orders)), OK(pipe(answers));
    if (!OK(fork())) {
        close(orders[1]);
        for (int round = 0; OK(read(orders[0], &pages, 1)); round++) {
            if (round % 2) memset(code, 0xc3, pages * PAGE);
            else assert(pread(file, code, pages * PAGE, 0) == pages * PAGE);
            OK(write(answers[1], &pages, 1));
        }
        _exit(0);
    }
    OK(mprotect(code, PAGES * PAGE, rights));
    for (int round = 0; round < 12; round++) {
        pages = round % 3 == 2 ? 1 : PAGES;
        OK(write(orders[1], &pages, 1)), OK(read(answers[0], &pages, 1));
        if (round >= 6) OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_WRITE)), OK(mprotect(code, PAGES * PAGE, rights));
        long count = faults_of_calls(code);
        assert(count >= pages && count <= pages + 8);
    }
    close(orders[1]);
    assert(wait_status() == 0);
}

static void write_through_an_alias(void) {
    // inc dword [rdi]; ret
    static const char INCREMENT[] = "\xff\x07\xc3";
    char *code = memset(map(0, PAGES * PAGE, MAP_SHARED, -1), 0xc3, PAGES * PAGE);
    char *alias = mremap(code, 0, PAGES * PAGE, MREMAP_MAYMOVE);
    assert(alias != MAP_FAILED);
    for (int round = 0; round < 3; round++) {
        OK(mprotect(code, PAGES * PAGE, PROT_READ));
        memset(alias, 0xc3, PAGES * PAGE);
        OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_EXEC));
        assert(faults_of_calls(code) >= PAGES);
    }
    // An instruction that writes to its own page and the next one completes.
    memcpy(alias, INCREMENT, sizeof INCREMENT);
    OK(mprotect(code, PAGES * PAGE, PROT_READ | PROT_WRITE | PROT_EXEC));
    ((void (*)(char *))code)(alias + PAGE - 2);
    ((void (*)(char *))code)(code + PAGE - 2);
    assert(code[PAGE - 2] == '\xc5');
}

int main(void) {
    compile(MAP_PRIVATE, PROT_READ | PROT_WRITE);
    compile(MAP_PRIVATE, PROT_READ | PROT_WRITE | PROT_EXEC);
    compile(MAP_SHARED, PROT_READ | PROT_WRITE);
    compile_in_a_worker(PROT_READ | PROT_EXEC);
    compile_in_a_worker(PROT_READ | PROT_WRITE | PROT_EXEC);
    write_through_an_alias();
}
