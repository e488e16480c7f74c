// A library that limits each thread's `pwrite` to 50 MB/s, so that a node's disk is slower than its clients.

#define _GNU_SOURCE
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pwrite64(int file, const void *data, size_t length, off64_t at) {
    usleep(length / 50);
    return syscall(SYS_pwrite64, file, data, length, at);
}
