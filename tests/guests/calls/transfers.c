// Moving bytes: large and scattered buffers, limits, holes, and between pipes.
#include "case.h"
#include <poll.h>
#include <sys/resource.h>
#include <sys/select.h>
#include <sys/sendfile.h>
#include <sys/socket.h>
#include <sys/uio.h>

static char large[3 << 20];

static void regular(void) {
    int file = open("file", O_CREAT | O_RDWR, 0644);
    struct iovec parts[] = {{"ab", 2}, {"cd", 2}};
    memset(large, 'x', sizeof large);
    CASE(write(file, large, sizeof large));
    CASE(pread(file, large, sizeof large, 1));
    CASE(pread(file, large, 2, 0x7fffffffffffffff));
    CASE(fallocate(file, FALLOC_FL_PUNCH_HOLE, 0, 1));
    CASE(fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 4000, 20000));
    CASE(pread(file, large, 30000, 0));
    CASE(strlen(large));
    CASE((char *)memchr(large + 4000, 'x', 30000) - large);
    CASE(lseek(file, 0, SEEK_HOLE));
    CASE(lseek(file, 4096, SEEK_DATA));
    CASE(copy_file_range(file, &(off_t){0}, file, &(off_t){5}, 10, 0));
    CASE(sendfile(open("file", O_RDONLY), file, 0, 1));
    CASE(ftruncate(file, 1) + pwritev2(file, parts, 2, 0, RWF_APPEND) + lseek(file, 0, SEEK_END));
    CASE(sync_file_range(file, 0, 0, 8));
    CASE(posix_fadvise(file, 0, 0, 9));
    CASE(fsync(open("/dev/null", O_WRONLY)));
    CHILD({
        struct rlimit limit;
        getrlimit(RLIMIT_FSIZE, &limit);
        setrlimit(RLIMIT_FSIZE, &(struct rlimit){8, limit.rlim_max});
        signal(SIGXFSZ, SIG_IGN);
        // The output may be a file too, so it waits until the limit is gone.
        long first = writev(file, parts, 2), second = write(file, "x", 1) ? errno : 0, third = ftruncate(file, 9) ? errno : 0;
        setrlimit(RLIMIT_FSIZE, &limit);
        printf("at the limit: %ld bytes, then errors %ld and %ld\n", first, second, third);
    });
    CHILD(setrlimit(RLIMIT_NOFILE, &(struct rlimit){3, 3}); CASE(open("file", O_WRONLY | O_TRUNC)));
    CASE(lseek(file, 0, SEEK_END));
}

static void streams(void) {
    char text[16] = {0}, path[32];
    struct iovec parts[] = {{"ab", 2}, {"cd", 2}}, places[] = {{text, 1}, {text + 8, 7}};
    int first[2], second[2], packets[2], datagrams[2];
    pipe(first), pipe(second), pipe2(packets, O_DIRECT), socketpair(AF_UNIX, SOCK_DGRAM, 0, datagrams);
    CASE(writev(datagrams[0], parts, 2));
    CASE(readv(datagrams[1], places, 2));
    TEXT(text + 8);
    CASE(write(packets[1], "abc", 3) + write(packets[1], "d", 1));
    CASE(read(packets[0], text, 8));
    CASE(vmsplice(first[1], parts, 2, 0));
    CASE(tee(first[0], second[1], 3, 0));
    CASE(tee(first[0], first[1], 3, 0));
    CASE(vmsplice(second[0], places, 2, 0));
    CASE(tee(second[0], first[1], 1, SPLICE_F_NONBLOCK));
    CASE(read(first[0], text, 8));
    CASE(preadv2(datagrams[1], places, 2, -1, RWF_NOWAIT));
    // Opening a pipe through /proc makes a new end, of any direction.
    sprintf(path, "/proc/self/fd/%d", first[0]);
    CASE(write(open(path, O_WRONLY), "x", 1));
    struct pollfd polled = {first[0], POLLRDNORM};
    CASE(poll(&polled, 1, 0) + polled.revents);
    // A pipe without writers is readable, but has no exception.
    fd_set set;
    struct timeval time = {0, 2000};
    close(second[1]);
    FD_ZERO(&set);
    FD_SET(second[0], &set);
    CASE(select(second[0] + 1, 0, 0, &set, &time) + time.tv_usec);
}

static int words(const char *path) {
    char text[1024] = {0};
    int file = open(path, O_RDONLY), count = 0;
    read(file, text, sizeof text - 1);
    for (char *word = strtok(text, " \n"); word; word = strtok(0, " \n")) count++;
    return close(file) ? -1 : count;
}

static void generated(void) {
    char first[40], second[40];
    int file = open("/proc/sys/kernel/random/uuid", O_RDONLY);
    CASE(pread(file, first, 40, 0) + pread(file, second, 40, 0) + !memcmp(first, second, 37));
    CASE(words("/proc/self/stat"));
    CASE(words("/proc/thread-self/statm"));
    CASE(words("/proc/self/limits"));
    CASE(words("/sys/devices/system/cpu/possible"));
    CASE(open("/proc/sys/kernel/ostype", O_WRONLY));
    CASE(access("/proc/self/fdinfo/0", R_OK));
}

void transfers(void) {
    CHILD(mkdir("transfers", 0755); chdir("transfers"); regular(); streams(); generated());
}
