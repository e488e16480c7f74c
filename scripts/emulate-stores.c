/* Preloaded into QEMU by scripts/emulate, so that a vector store which faults has written nothing, as on a processor.
 *
 * QEMU 7 stores 8 bytes at a time. If the vector spans two pages and the second one faults, the first has changed
 * already, and a digest before the retry differs from a real processor's. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>

/* What Debian's QEMU 7.2 exports. A variable of translated code is an offset from `tcg_ctx`. */
#define OF_QEMU __attribute__((weak))
typedef void Store(uintptr_t value, uintptr_t address, uintptr_t mmu, int operation);
OF_QEMU Store tcg_gen_qemu_st_i64;
OF_QEMU void tcg_gen_callN(void *helper, void *result, int count, void **arguments);
OF_QEMU void *tcg_constant_internal(int type, int64_t value);
OF_QEMU void *probe_access(void *state, uint64_t address, int bytes, int access, int mmu, void *return_address);
OF_QEMU extern __thread char *tcg_ctx;
OF_QEMU extern uintptr_t cpu_env;
enum { TCG_TYPE_I64 = 1, MMU_DATA_STORE = 1, FOUR_I64_ARGUMENTS = 044440, PAGE = 4096 };

/* Translated code calls this before a vector's first part. It does not return from a fault. */
static void probe(void *state, uint64_t address, const int *bytes, uint64_t mmu) {
    if (address % PAGE + *bytes <= PAGE) return;
    probe_access(state, address, 0, MMU_DATA_STORE, mmu, __builtin_return_address(0));
    probe_access(state, (address | (PAGE - 1)) + 1, 0, MMU_DATA_STORE, mmu, __builtin_return_address(0));
}

/* Adds `probe` to QEMU's table of helpers. */
void *g_hash_table_lookup(void *table, const void *key) {
    static struct { void *function, *name; unsigned flags, types; } helper = {probe, "probe", 0, FOUR_I64_ARGUMENTS};
    static void *(*lookup)(void *, const void *);
    if (!lookup) lookup = dlsym(RTLD_NEXT, __func__);
    return key == probe ? &helper : lookup(table, key);
}

static unsigned char original[32];

/* Replaces tcg_gen_qemu_st_i64. The callers for vectors have no symbols, but go on to compute the next part's address. */
static void translate_store(uintptr_t value, uintptr_t address, uintptr_t mmu, int operation) {
    /* The size is only known at the later parts. Translated code keeps the pointer. */
    static int *bytes;
    const unsigned char *caller = __builtin_return_address(0);
    /* mov 0xa0(%rbx), %rsi; mov $next, %edx */
    int next = memcmp(caller, "\x48\x8b\xb3\xa0\0\0\0\xba", 8) ? 0 : caller[8];
    if (next == 8) {
        bytes = malloc(sizeof *bytes);
        void *size = tcg_constant_internal(TCG_TYPE_I64, (intptr_t)bytes);
        void *arguments[] = {tcg_ctx + cpu_env, tcg_ctx + address, size, tcg_constant_internal(TCG_TYPE_I64, mmu)};
        tcg_gen_callN(probe, NULL, 4, arguments);
    }
    if (next) *bytes = next + 8;
    ((Store *)original)(value, address, mmu, operation);
}

/* Writes `movabs $to, %rax; jmp *%rax` at an offset in some code. */
static void write_jump(unsigned char *code, int offset, void *to) {
    unsigned char jump[12] = {0x48, 0xb8, [10] = 0xff, 0xe0}, *page = code - (uintptr_t)code % PAGE;
    memcpy(jump + 2, &to, sizeof to);
    if (mprotect(page, code + offset + sizeof jump - page, PROT_READ | PROT_WRITE | PROT_EXEC)) {
        perror("amd-v: cannot patch QEMU");
        exit(1);
    }
    memcpy(code + offset, jump, sizeof jump);
}

__attribute__((constructor)) static void replace(void) {
    /* push %r15; push %r14; push %r13; mov %rdx, %r13; mov $1, %edx */
    static const unsigned char start[] = {0x41, 0x57, 0x41, 0x56, 0x41, 0x55, 0x49, 0x89, 0xd5, 0xba, 1, 0, 0, 0};
    unsigned char *store = (unsigned char *)tcg_gen_qemu_st_i64;
    if (!(store && tcg_gen_callN && tcg_constant_internal && probe_access) || memcmp(store, start, sizeof start)) {
        fputs("amd-v: warning: this QEMU is not Debian 12's, and may store a part of a vector before a fault\n", stderr);
        return;
    }
    write_jump(memcpy(original, start, sizeof start), sizeof start, store + sizeof start);
    write_jump(store, 0, translate_store);
}
