// A library that limits a program's `pwrite` to 50 MB/s, so that a node's disk is slower than its clients.

#define _GNU_SOURCE
#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>

ssize_t pwrite64(int file, const void *data, size_t length, off64_t at) {
    static pthread_mutex_t disk = PTHREAD_MUTEX_INITIALIZER;
    pthread_mutex_lock(&disk);
    usleep(length / 50);
    pthread_mutex_unlock(&disk);
    return syscall(SYS_pwrite64, file, data, length, at);
}
