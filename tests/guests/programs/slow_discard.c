// A library for the hypervisor. It makes large discards slow and flushes free, and reports both on standard error.

#define _GNU_SOURCE
#include <fcntl.h>
#include <sys/syscall.h>
#include <unistd.h>

int fallocate(int file, int mode, off_t at, off_t length) {
    if (mode & FALLOC_FL_PUNCH_HOLE && length >= 1 << 20) write(2, "discard\n", 8), usleep(60000);
    return syscall(SYS_fallocate, file, mode, at, length);
}

int fdatasync(int file) {
    write(2, "flush\n", 6);
    return 0;
}
