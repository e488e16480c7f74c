// A library that lets one flush of a storage node fail: the next one of a file whose name ends with `log` or `blocks`,
// if /run/fail-flush has a file of that name. It deletes that file.

#define _GNU_SOURCE
#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>

static int is_node;

__attribute__((constructor)) static void start(int count, char **words) {
    is_node = count > 1 && strcmp(words[1], "store") == 0;
}

static int fails(int file) {
    char link[32], path[PATH_MAX], order[PATH_MAX + 32];
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    ssize_t length = readlink(link, path, sizeof path - 1), start = length;
    if (length <= 0) return 0;
    path[length] = 0;
    while (start > 0 && path[start - 1] != '/' && path[start - 1] != '.') start--;
    snprintf(order, sizeof order, "/run/fail-flush/%s", path + start);
    return unlink(order) == 0;
}

static int flush(long call, int file) {
    if (!is_node || !fails(file)) return syscall(call, file);
    errno = EIO;
    return -1;
}

int fsync(int file) { return flush(SYS_fsync, file); }

int fdatasync(int file) { return flush(SYS_fdatasync, file); }
