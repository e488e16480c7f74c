// Uses damaged pointers.
#include <setjmp.h>

enum access { READ, WRITE, CALL };
static sigjmp_buf back;
static void *fault_address;
static void on_fault(int signal, siginfo_t *info, void *context) { fault_address = info->si_addr, siglongjmp(back, 1); }

static int faults(enum access access, long at) {
    if (sigsetjmp(back, 1)) return fault_address == (void *)at;
    if (access == READ) *(volatile char *)at;
    if (access == WRITE) *(volatile char *)at = *(volatile char *)at;
    if (access == CALL) ((void (*)(void))at)();
    return 0;
}

int main(void) {
    sigaction(SIGSEGV, &(struct sigaction){.sa_sigaction = on_fault, .sa_flags = SA_SIGINFO}, 0);

    // The low half is an offset in RAM, and one byte of the high half has any value.
    long local, pointers[] = {(long)&local, (long)map(0, PAGE, MAP_PRIVATE, -1), 0x555555554000, 0};
    for (int index = 0; index < 4; index++)
        for (int shift = 32; shift <= 40; shift += 8)
            for (long byte = 0; byte < (shift == 32 ? 256 : 128); byte++) {
                long at = pointers[index] & ~(0xffL << shift | 0xffffffff) | byte << shift | 200 * MIB;
                assert(!msync((void *)at, 1, MS_ASYNC) || faults(READ, at));
            }

    // Around the devices' pages.
    for (long at = 3072 * MIB + PAGE; at < 4096 * MIB; at += MIB) assert(faults(READ, at));
    assert(faults(CALL, 0xd0000000) && faults(CALL, 0xfeb00000));

    // The kernel's window. Its code is most of what is mapped.
    long readable = 0, writable = 0;
    for (long at = 2032 * MIB + PAGE / 2; at < 2048 * MIB; at += PAGE) {
        if (faults(READ, at)) continue;
        readable += PAGE;
        if (faults(WRITE, at)) continue;
        writable += PAGE;
        assert(faults(CALL, at));
    }
    printf("%ld KiB readable, %ld KiB writable\n", readable >> 10, writable >> 10);
    assert(readable < 4 * MIB && writable < MIB / 2);
}
