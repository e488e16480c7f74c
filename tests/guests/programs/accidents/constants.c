// Generates code with constants that look like instructions which the kernel patches.

// sub rsp, 520; fxsave64 [rsp]
#define SAVE "\x48\x81\xec\x08\2\0\0\x48\x0f\xae\x04\x24"
// fxrstor64 [rsp]; add rsp, 520; ret
#define RESTORE "\x48\x0f\xae\x0c\x24\x48\x81\xc4\x08\2\0\0\xc3"
// pushf; sub rsp, 8; sub rsp, 128; 15 times mov [rsp], rax
#define PUSHF "\x9c\x48\x83\xec\x08"
#define STORES "\x48\x89\x04\x24\x48\x89\x04\x24\x48\x89\x04\x24"
#define PUSH_ALL PUSHF "\x48\x81\xec\x80\0\0\0" STORES STORES STORES STORES STORES
// add rsp, 656; popf; ret
#define POP_ALL "\x48\x81\xc4\x90\2\0\0\x9d\xc3"
// push rbx; xor eax, eax; cpuid; pop rbx; ret
#define PROBE "\x53\x31\xc0\x0f\xa2\x5b\xc3"
// mov r10, callee; call r10
#define CALL "\x49\xba" "_callee_" "\x41\xff\xd2"

static void returns(void) {}
static void *callee = returns;
static char *last_rest;

// Runs the code, and returns whether that has changed the rest, which follows it directly.
#define CHANGES(code, rest) changes(code rest, sizeof code - 1, sizeof rest - 1)
static int changes(const char *bytes, int code, int rest) {
    char *page = memcpy(map(0, PAGE, MAP_PRIVATE, -1), bytes, code + rest), before[rest];
    char *operand = memmem(page, PAGE, "_callee_", 8);
    if (operand) memcpy(operand, &callee, 8);
    memcpy(before, last_rest = page + code, rest);
    assert(!mprotect(page, PAGE, PROT_READ | PROT_EXEC));
    ((void (*)(void))page)();
    return memcmp(last_rest, before, rest) != 0;
}

int main(void) {
    assert(!CHANGES("\xc3", SAVE));
    assert(!CHANGES(PROBE, PROBE));
    // Nothing proves that a call returns, or that what would call a program is code.
    assert(!CHANGES("\x48\x85\xe4\x74\1\xc3" CALL, PROBE));
    assert(!CHANGES("\xc3", SAVE CALL RESTORE));
    assert(!CHANGES("\xc3", PUSH_ALL SAVE CALL POP_ALL));
    // The `pushf` is an operand, and only the `fxsave` is code: push rax; mov al, 0x9c
    assert(CHANGES("\x50\xb0", PUSH_ALL SAVE "\x48\x81\xc4\x98\2\0\0\xc3") && *last_rest == *PUSHF);

    int jvm = OK(open("/libjvm.so", O_RDWR | O_CREAT, 0700));
    OK(write(jvm, "\xc3", 1));
    callee = (void *)OK((long)mmap(0, PAGE, PROT_READ | PROT_EXEC, MAP_PRIVATE, jvm, 0));
    // The next function calls the JVM. The constant calls some other address.
    assert(!CHANGES("\xc3", SAVE "\x55" CALL "\x5d\xc3"));
    assert(!CHANGES("\xc3", SAVE "\xe8\0\0\0\0" RESTORE));
    // After a call that would not return: test rsp, rsp; jz 1f; ret; 1: call rax
    assert(!CHANGES("\x48\x85\xe4\x74\1\xc3\xff\xd0", "\x0f\xa2" SAVE));
    // A call that only pushes their address: pop rax; ret
    assert(!CHANGES("\xe8\2\0\0\0", "\x0f\xa2\x58\xc3"));
    // A constant just before a stub.
    assert(CHANGES("\xc3", PUSHF SAVE CALL RESTORE) && *last_rest == *PUSHF);

    // Code is patched: if it is reached, if it calls the JVM as Java's stubs do, or else when it is called.
    assert(CHANGES("", SAVE RESTORE));
    assert(CHANGES("\xe8\1\0\0\0\xc3", PROBE));
    assert(CHANGES("\xc3", SAVE CALL RESTORE));
    assert(CHANGES("", PUSH_ALL SAVE POP_ALL) && *last_rest != *PUSHF);
    assert(CHANGES("\xc3", PUSH_ALL SAVE CALL POP_ALL) && *last_rest != *PUSHF);
    assert(!CHANGES("\xc3", SAVE RESTORE));
    ((void (*)(void))last_rest)();
    assert(memcmp(last_rest, SAVE, sizeof SAVE - 1));
}
