// Preloaded into Java. At its end, has the kernel check each page of generated code with an `fxsave64 [rsp]`, from an
// instruction that reaches none of them. The kernel must still recognise all of them as code, and their `pushf`.
#define _GNU_SOURCE
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>

// Executes a `ret` at this address, in a page that counts as new. A stub may continue in the next one.
static void enter(char *ret) {
    char *page = (char *)((long)ret & -4096), kept = *ret;
    *ret = 0xc3;
    mprotect(page, 8192, PROT_READ | PROT_EXEC);
    ((void (*)(void))ret)();
    mprotect(page, 8192, PROT_READ | PROT_WRITE | PROT_EXEC);
    *ret = kept;
}

__attribute__((destructor)) static void check(void) {
    FILE *maps = fopen("/proc/self/maps", "r");
    char *at, *end, rights[5];
    int all = 0, replaced = 0, pushes = 0;
    while (fscanf(maps, "%p-%p %4s%*[^\n]", &at, &end, rights) == 3) {
        for (; !strcmp(rights, "rwxp") && (at = memmem(at, end - at, "\x0f\xae\x04\x24", 4)); at++) {
            // A scratch buffer may have the rest of one that was overwritten.
            if (memcmp(at - 8, "\x48\x81\xec", 3)) continue;
            // A `ret` in the operand of the `sub rsp, SIZE` before it, or else just before that instruction.
            char *sub = at - 8;
            enter((long)sub % 4096 + 3 < 4096 ? sub + 3 : sub - 1);
            all++, replaced += at[-1] == 6;
            // sub rsp, 8; sub rsp, 128. They may be in the page before.
            char *after_pushf = memmem(at - 128, 128, "\x48\x83\xec\x08\x48\x81\xec\x80", 8);
            if (!after_pushf) continue;
            enter(after_pushf - 2);
            all++, pushes++, replaced += after_pushf[-1] == 6;
        }
    }
    printf("%d of %d are replaced\n%s", replaced, all, pushes && replaced == all ? "done\n" : "");
}
