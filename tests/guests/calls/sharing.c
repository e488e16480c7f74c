// Files that several processes use: locks, leases, seals, and reports of changes.
#include "case.h"
#include <poll.h>
#include <sys/epoll.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/signalfd.h>

static int lock(int file, int command, int kind, long start, long bytes) {
    return fcntl(file, command, &(struct flock){.l_type = kind, .l_start = start, .l_len = bytes});
}

// Prints the first lock that keeps another open file from writing.
static void show_lock(void) {
    CHILD(struct flock found = {.l_type = F_WRLCK}; fcntl(open("file", O_RDWR), F_OFD_GETLK, &found);
          printf("lock of type %d at %ld, %ld bytes, of %s\n", found.l_type, found.l_start, found.l_len,
                 found.l_pid == -1 ? "an open file" : found.l_pid ? "a process" : "nobody"));
}

static void locks(void) {
    int file = open("file", O_CREAT | O_RDWR, 0644), other = open("file", O_RDWR);
    CASE(lock(file, F_SETLK, F_WRLCK, 20, 10) + lock(file, F_SETLK, F_WRLCK, 10, 10));
    show_lock();
    CASE(lock(file, F_SETLK, F_RDLCK, 5, 10));
    show_lock();
    CASE(close(open("file", O_PATH)));
    show_lock();
    CASE(close(open("file", O_RDONLY)));
    show_lock();
    CASE(lock(file, F_SETLK, F_WRLCK, 0x7fffffffffffffff, 2));
    CASE(lock(file, F_GETLK, F_UNLCK, 0, 0));

    CASE(lock(other, F_OFD_SETLK, F_WRLCK, 0, 0));
    CASE(lock(file, F_OFD_SETLK, F_RDLCK, 0, 1));
    CASE(lock(file, F_SETLK, F_RDLCK, 0, 1));
    CASE(flock(file, LOCK_EX | LOCK_NB));
    CASE(close(dup(other)));
    show_lock();
    CASE(close(other));
    show_lock();

    // Each of two processes waits for the other's lock. Exactly one is refused, and then ends.
    int ready[2], refused = 0, status;
    pipe(ready);
    fflush(stdout);
    if (!fork()) {
        lock(file, F_SETLK, F_WRLCK, 0, 1);
        int child = fork();
        if (!child) lock(file, F_SETLK, F_WRLCK, 1, 1), write(ready[1], "", 1);
        else read(ready[0], &status, 1);
        refused = lock(file, F_SETLKW, F_WRLCK, !!child, 1) && errno == EDEADLK;
        lock(file, F_SETLK, F_UNLCK, 0, 0);
        _exit(child ? wait(&status), refused + WEXITSTATUS(status) : refused);
    }
    wait(&status);
    CASE(WEXITSTATUS(status));
    close(file);
}

// Prints a pending signal, which must be blocked.
static void show_signal(int number) {
    sigset_t set;
    siginfo_t info;
    sigemptyset(&set);
    sigaddset(&set, number);
    if (sigtimedwait(&set, &info, &(struct timespec){0, 0}) < 0) printf("no signal %d\n", number);
    else printf("signal %d, code %d, descriptor %d\n", number, info.si_code, info.si_fd);
}

static void signalled(void) {
    sigset_t all;
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, 0);
    int ends[2];
    pipe(ends);
    dup2(ends[0], 40);
    CASE(fcntl(40, F_SETOWN, getpid()) + fcntl(40, F_SETFL, O_ASYNC) + fcntl(40, F_GETOWN) - getpid());
    show_signal(SIGIO);
    CASE(write(ends[1], "x", 1));
    show_signal(SIGIO);
    CASE(fcntl(40, F_SETSIG, SIGUSR1) + write(ends[1], "x", 1));
    show_signal(SIGUSR1);
    CASE(fcntl(40, F_SETOWN, 0x7ffffff));

    // A child gets its own signals through an inherited signalfd.
    struct pollfd polled = {signalfd(-1, &all, 0), POLLIN};
    CHILD(ualarm(1000, 0); CASE(poll(&polled, 1, 5000)));

    dup2(open(".", O_RDONLY), 41);
    CASE(fcntl(41, F_SETSIG, SIGUSR2) + fcntl(41, F_NOTIFY, DN_CREATE));
    CASE(mkdir("once", 0755));
    show_signal(SIGUSR2);
    CASE(mkdir("twice", 0755));
    show_signal(SIGUSR2);

    int file = open("file", O_RDONLY), writer = open("file", O_WRONLY);
    CASE(fcntl(file, F_SETLEASE, F_RDLCK));
    close(writer);
    CASE(fcntl(file, F_SETLEASE, F_RDLCK) + fcntl(file, F_GETLEASE));
    CHILD(CASE(open("file", O_WRONLY | O_NONBLOCK)));
    show_signal(SIGIO);
    CASE(fcntl(file, F_GETLEASE));
    CASE(fcntl(file, F_SETLEASE, F_UNLCK));
    CASE(close(open("file", O_WRONLY | O_NONBLOCK)));
}

static void seals(void) {
    struct stat first, second;
    int file = memfd_create("a/b", MFD_ALLOW_SEALING), plain = memfd_create("", 0);
    CASE(fstat(file, &first) + fstat(plain, &second) + (first.st_ino == second.st_ino) + first.st_nlink);
    CASE(memfd_create("", 0x1000));
    CASE(fcntl(plain, F_ADD_SEALS, F_SEAL_GROW));
    CASE(ftruncate(file, 10) + fcntl(file, F_ADD_SEALS, F_SEAL_GROW | F_SEAL_SHRINK));
    CASE(ftruncate(file, 11));
    CASE(ftruncate(file, 9));
    CASE(pwrite(file, "x", 1, 10));
    CASE(pwrite(file, "x", 1, 9));
    void *mapped = mmap(0, 10, PROT_WRITE, MAP_SHARED, file, 0);
    CASE(fcntl(file, F_ADD_SEALS, F_SEAL_WRITE));
    CASE(munmap(mapped, 10) + fcntl(file, F_ADD_SEALS, F_SEAL_WRITE) + fcntl(file, F_GET_SEALS));
    CASE(pwrite(file, "x", 1, 0));
    CASE(mmap(0, 10, PROT_WRITE, MAP_SHARED, file, 0));
    CASE(mprotect(mmap(0, 10, PROT_READ, MAP_SHARED, file, 0), 10, PROT_WRITE));
}

static void show_events(int queue) {
    static char bytes[4096] __attribute__((aligned(8)));
    int length = read(queue, bytes, sizeof bytes), cookie = 0;
    for (char *at = bytes; at < bytes + length;) {
        struct inotify_event *event = (void *)at;
        printf("  watch %d: %#x \"%s\"%s\n", event->wd, event->mask, event->len ? event->name : "",
               cookie && event->cookie == cookie ? ", same cookie" : "");
        cookie = event->cookie;
        at += sizeof *event + event->len;
    }
}

static void watched(void) {
    int queue = inotify_init1(IN_NONBLOCK), file, bytes;
#define EVENTS(call) CASE(call); show_events(queue)
    mkdir("d", 0755);
    CASE(inotify_add_watch(queue, "d", IN_ALL_EVENTS));
    CASE(inotify_add_watch(queue, "d", IN_OPEN | IN_MASK_CREATE));
    CASE(inotify_add_watch(queue, "file", IN_OPEN | IN_ONLYDIR));
    CASE(inotify_add_watch(queue, "file", 0));
    CASE(read(queue, &bytes, 4));
    CASE((file = open("d/f", O_CREAT | O_RDWR, 0644)) < 0);
    CASE(ioctl(queue, FIONREAD, &bytes) + bytes);
    EVENTS(read(queue, &bytes, 4));
    CASE(inotify_add_watch(queue, "d/f", IN_ATTRIB | IN_DELETE_SELF | IN_MOVE_SELF));
    EVENTS(write(file, "x", 1) + write(file, "y", 1));
    EVENTS(pread(file, &bytes, 1, 0));
    EVENTS(fchmod(file, 0600));
    EVENTS(rename("d/f", "d/g"));
    EVENTS(unlink("d/g"));
    EVENTS(close(file));
    EVENTS(mkdir("d/e", 0755) + rmdir("d/e"));
    EVENTS(rmdir("d"));
    CASE(inotify_rm_watch(queue, 1));
    CASE(inotify_add_watch(queue, "file", IN_OPEN | IN_ONESHOT));
    EVENTS(close(open("file", O_RDONLY)) + close(open("file", O_RDONLY)));
}

static void nested(void) {
    struct epoll_event event = {EPOLLIN};
    int ends[2], sets[6];
    pipe(ends);
    for (int level = 0; level < 6; level++) {
        sets[level] = epoll_create1(0);
        CASE(epoll_ctl(sets[level], EPOLL_CTL_ADD, level ? sets[level - 1] : ends[0], &event));
    }
    event.events = EPOLLIN | EPOLLEXCLUSIVE;
    CASE(epoll_ctl(sets[0], EPOLL_CTL_MOD, ends[0], &event));
    // Reading a part is no new edge.
    event.events = EPOLLIN | EPOLLET;
    CASE(epoll_ctl(sets[5], EPOLL_CTL_ADD, ends[0], &event) + write(ends[1], "ab", 2));
    CASE(epoll_wait(sets[5], &event, 1, 0));
    CASE(read(ends[0], sets, 1) + epoll_wait(sets[5], &event, 1, 0));
}

void sharing(void) {
    CHILD(mkdir("sharing", 0755); chdir("sharing"); locks(); CHILD(signalled()); seals(); watched(); nested());
}
