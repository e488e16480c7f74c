// Ends with 0 if a signal handler and another process leave a wide register alone: one of AVX-512 if there is an argument,
// and one of AVX otherwise.
#include <signal.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int has_avx512;

static void overwrite(int signal) {
    __asm__ volatile("vzeroall");
    if (has_avx512) __asm__ volatile("vpxord %zmm31, %zmm31, %zmm31");
}

#define CALL_WITH(move, name)                                                                                  \
    __asm__ volatile(move " %2, %%" name "; xor %%r10d, %%r10d; syscall;" move " %%" name ", %1"               \
                     : "+a"(number), "=m"(after) : "m"(before), "D"(first), "S"(second), "d"(0) : "rcx", "r10", "r11", "xmm9")

static int survives(long number, long first, long second) {
    char before[64], after[64];
    memset(before, number, sizeof before);
    if (has_avx512) CALL_WITH("vmovdqu64", "zmm31"); else CALL_WITH("vmovdqu", "ymm9");
    return memcmp(before, after, has_avx512 ? 64 : 32) == 0;
}

int main(int count, char **words) {
    has_avx512 = count > 1;
    signal(SIGUSR1, overwrite);
    if (fork() == 0) {
        usleep(50000);
        overwrite(0);
        _exit(0);
    }
    return !survives(SYS_wait4, -1, 0) + 2 * !survives(SYS_kill, getpid(), SIGUSR1);
}
