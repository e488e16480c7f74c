/* Programs for backends.rs: `program NAME [PATH]`. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* The code of a stub, and its mailbox. */
#define STUB ((char *)0x7f00e0000000)
#define MAILBOX (STUB + 4096)

static sigjmp_buf back;
static void on_signal(int number) { siglongjmp(back, number); }

/* Code that the guest's kernel has not rewritten. */
static void *generated(const char *code, size_t bytes) {
    return memcpy(mmap(0, 4096, PROT_READ | PROT_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0), code, bytes);
}
#define GENERATED(code) ((long (*)(long, long, long, long))generated(code, sizeof code - 1))

/* The instructions that enter a kernel. Each would create a file on the host. */
static void enter(const char *path) {
    for (int number = 1; number < 32; number++) signal(number, on_signal);
    char *low = strcpy(mmap(0, 4096, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_32BIT, -1, 0), path);
    /* mov rax, rcx; syscall; ret */
    long (*call)(long, long, long, long) = GENERATED("\x48\x89\xc8\x0f\x05\xc3");
    printf("syscall: process %ld, file %ld\n", call(0, 0, 0, SYS_getpid), call((long)low, 0644, 0, SYS_creat));
    printf("x32: %ld\n", call((long)low, 0644, 0, 1 << 30 | SYS_creat));
    /* mov ebx, edi; mov ecx, esi; mov eax, 8; int 0x80; ret */
    int caught = sigsetjmp(back, 1);
    if (!caught) GENERATED("\x89\xfb\x89\xf1\xb8\x08\0\0\0\xcd\x80\xc3")((long)low, 0644, 0, 0);
    printf("int 0x80: signal %d\n", caught);
    if (!(caught = sigsetjmp(back, 1))) ((long (*)(long))0xffffffffff600400)(0);
    printf("vsyscall: signal %d\n", caught);
}

/* Jumps to a `syscall` of the stub itself. */
static void call_from_stub(long number, long first, long second, long third, long fourth) {
    register long r10 __asm__("r10") = fourth;
    void *place = memmem(STUB, 2048, "\x0f\x05", 2);
    __asm__ volatile("jmp *%0" : : "b"(place), "a"(number), "D"(first), "S"(second), "d"(third), "r"(r10) : "memory");
}

/* Returns from the stub's last signal once more: into an endless loop, and with all signals blocked. */
static void block_signals(void) {
    /* mov rsp, rdi; mov qword [rdi + 296], -1 (the mask); lea rax, [loop]; mov [rdi + 168], rax (rip);
       mov eax, 15; jmp rsi; loop: jmp loop */
    GENERATED("\x48\x89\xfc\x48\xc7\x87\x28\x01\0\0\xff\xff\xff\xff\x48\x8d\x05\x0e\0\0\0\x48\x89\x87\xa8\0\0\0"
              "\xb8\x0f\0\0\0\xff\xe6\xeb\xfe")(*(long *)(MAILBOX + 16), (long)memmem(STUB, 2048, "\x0f\x05", 2), 0, 0);
}

/* Writes every other page, so that no two mapped pages are neighbours. */
static void scatter(void) {
    long pages = 2 * 70000, sum = 0;
    char *memory = mmap(0, pages << 12, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_POPULATE, -1, 0);
    for (long page = 0; page < pages; page += 2) madvise(memory + ((page + 1) << 12), 4096, MADV_DONTNEED);
    for (long page = 0; page < pages; page += 2) memory[page << 12] = page % 7;
    for (long page = 0; page < pages; page += 2) sum += memory[page << 12];
    printf("sum %ld\n", sum);
}

/* Passes a number along a chain of processes that all live at once. */
static void chain(int count) {
    int from = -1, ends[2], number = 0;
    for (int index = 0; index < count; index++, from = ends[0]) {
        if (pipe(ends)) exit(1);
        if (!fork()) {
            if (from >= 0 && read(from, &number, sizeof number) != sizeof number) _exit(1);
            number++;
            _exit(write(ends[1], &number, sizeof number) < 0 || pause());
        }
        close(ends[1]);
        close(from);
    }
    if (read(from, &number, sizeof number) == sizeof number) printf("%d processes\n", number);
}

int main(int count, char **words) {
    setvbuf(stdout, 0, _IOLBF, 0);
    const char *name = words[1], *argument = words[count - 1];
    if (!strcmp(name, "enter")) enter(argument);
    if (!strcmp(name, "create")) call_from_stub(SYS_creat, (long)argument, 0644, 0, 0);
    if (!strcmp(name, "allocate")) call_from_stub(SYS_mmap, 0, 1 << 30, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS);
    if (!strcmp(name, "unmap")) call_from_stub(SYS_munmap, (long)STUB, 1 << 20, 0, 0);
    /* Keeps giving the turn back, with a frame that is not there: mov [rdi + 16], rsi; mov dword [rdi], 0; jmp back */
    if (!strcmp(name, "lie")) GENERATED("\x48\x89\x77\x10\xc7\x07\0\0\0\0\xeb\xf4")((long)MAILBOX, 0x7e7e7e7e7e7e, 0, 0);
    if (!strcmp(name, "block")) block_signals();
    if (!strcmp(name, "scatter")) scatter();
    if (!strcmp(name, "chain")) chain(atoi(argument));
    if (!strcmp(name, "wait")) chain(3), puts("waiting"), pause();
}
