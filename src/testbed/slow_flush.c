// A library that makes each flush of a program take 2 ms longer. The flushes of several threads overlap, as on a disk
// with a queue.

#define _GNU_SOURCE
#include <errno.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static int flush(long call, int file) {
    struct timespec left = {.tv_nsec = 2000000};
    while (nanosleep(&left, &left) != 0 && errno == EINTR) {
    }
    return syscall(call, file);
}

int fsync(int file) { return flush(SYS_fsync, file); }

int fdatasync(int file) { return flush(SYS_fdatasync, file); }
