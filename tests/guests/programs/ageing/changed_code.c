// Maps the code of a copy of itself, as a loader does, and changes that copy through a shared mapping.
#include <elf.h>
#include <sys/sendfile.h>

// The loop gets a safepoint, so the rewritten code has its own copy of this page.
asm(".text; .balign 64; .cfi_startproc; mov $0, %eax; constant = . - 4; .fill 16, 1, 0x90;"
    "1: add $1000, %ecx; jne 1b; ret; .cfi_endproc");
extern char constant[];
extern Elf64_Ehdr __ehdr_start;

static char in_code(int file, long offset) {
    Elf64_Phdr *segment = (void *)((long)&__ehdr_start + __ehdr_start.e_phoff);
    while (!(segment->p_flags & PF_X)) segment++;
    char *code = mmap(0, segment->p_filesz, PROT_READ | PROT_EXEC, MAP_PRIVATE, file, segment->p_offset);
    assert(code != MAP_FAILED);
    char value = code[offset - segment->p_offset];
    assert(!munmap(code, segment->p_filesz));
    return value;
}

static void change(const char *directory) {
    int file = open(directory, O_TMPFILE | O_RDWR, 0700), own = open("/proc/self/exe", O_RDONLY);
    while (sendfile(file, own, 0, MIB) > 0) {}
    long offset = (long)constant - (long)&__ehdr_start;
    assert(in_code(file, offset) == 0);
    volatile char *bytes = map(0, offset + 1, MAP_SHARED, file);
    // First a read maps the page. Later it is already writable when the code is loaded.
    for (int value = 1; value <= 3; value++) {
        assert(bytes[offset] == value - 1);
        bytes[offset] = value;
        assert(in_code(file, offset) == value);
    }
}

int main(void) { change("/tmp"), change("/data"); }
