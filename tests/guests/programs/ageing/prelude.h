// Precedes each program of this directory. See linux_ageing.rs.
#define _GNU_SOURCE
#include <assert.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

static const long PAGE = 4096, MIB = 1 << 20;

// The result of a call that must succeed.
#define OK(...) ({ long result_ = (__VA_ARGS__); if (result_ < 0) perror(#__VA_ARGS__), abort(); result_; })

// The number after `key` in a file.
static long number_in(const char *path, const char *key) {
    char text[8192] = "";
    int file = open(path, O_RDONLY);
    assert(read(file, text, sizeof text - 1) > 0 && !close(file) && strstr(text, key));
    return atol(strstr(text, key) + strlen(key));
}

static long meminfo(const char *key) { return number_in("/proc/meminfo", key); }
static long kernel_kib(void) { return meminfo("SUnreclaim:"); }
static void allow_descriptors(void) { OK(setrlimit(RLIMIT_NOFILE, &(struct rlimit){1 << 20, 1 << 20})); }

static int wait_status(void) {
    int status;
    OK(wait(&status));
    return status;
}

static char *map(void *at, long bytes, int flags, int file) {
    at = mmap(at, bytes, PROT_READ | PROT_WRITE, flags | (file < 0 ? MAP_ANONYMOUS : 0), file, 0);
    assert(at != MAP_FAILED);
    return at;
}
