// `hang HOW SECONDS` sets the watchdog's threshold, and waits for a line. Then it keeps the kernel busy. See watchdog.rs.
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

// Functions of the gate into ring 0, as in guest/runtime/src/gate.rs.
enum { SPIN = 6, DIE = 8, ENDLESS_LOOP = 2 };
typedef void Gate(long, long, long function);

static sigjmp_buf unmapped;
static void skip_page(int signal) { siglongjmp(unmapped, signal); }

// Finds the kernel's own code, so that nothing there has to be writable.
static void *in_kernel(const char *code) {
    signal(SIGSEGV, skip_page);
    for (char *volatile page = (char *)(2032L << 20);; page += 4096) {
        assert(page < (char *)(2048L << 20));
        if (sigsetjmp(unmapped, 1)) continue;
        char *found = memmem(page, 4096, code, strlen(code));
        if (found) return found;
    }
}

// Nothing of this is a hang.
static void work(void) {
    static char buffer[2 << 20];
    static struct iovec parts[1000];
    for (int part = 0; part < 1000; part++) parts[part] = (struct iovec){buffer, sizeof buffer};
    assert(readv(open("/dev/urandom", O_RDONLY), parts, 1000) == 1000L * sizeof buffer);
    for (time_t end = time(0) + 10; time(0) < end;) {}
    char *loop = mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    signal(SIGALRM, _exit);
    alarm(10);
    ((void (*)(void))memcpy(loop, "\xeb\xfe", 2))();
}

int main(int count, char **words) {
    // Older kernels lack the setting.
    if (count > 2) assert(dprintf(open("/proc/sys/kernel/watchdog_thresh", O_WRONLY), "%s", words[2]) > 0);
    Gate *gate = in_kernel("\x89\xd0\xcc\xc3");
    void (*jump_to_itself)(void) = in_kernel("\xf4\xeb\xfd\xeb\xfe") + 3;
    getchar();
    dprintf(1, "it begins\n");
    usleep(1000);
    dprintf(1, "last words\n");
    if (!strcmp(words[1], "hard")) jump_to_itself();
    if (!strcmp(words[1], "ring0")) gate(ENDLESS_LOOP, 0, DIE);
    if (!strcmp(words[1], "soft")) gate(1L << 62, 1000, SPIN);
    if (!strcmp(words[1], "deadlock")) assert(dprintf(open("/proc/provoke-crash", O_WRONLY), "DEADLOCK") > 0);
    work();
}
