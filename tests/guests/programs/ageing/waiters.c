// Waits for files that never have an event, and watches files with an epoll for which nobody waits.
#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>

static int quiet, outer, inner;

static void *time_out(void *unused) {
    assert(!ppoll((struct pollfd[]){{quiet, POLLIN}, {quiet, POLLIN}}, 2, &(struct timespec){0, 1000000}, 0));
    return 0;
}

static void thread_times_out(void) {
    pthread_t thread;
    assert(!pthread_create(&thread, 0, time_out, 0) && !pthread_join(thread, 0));
}

static void reader_is_killed(void) {
    pid_t child = fork();
    if (!child) _exit(eventfd_read(quiet, &(eventfd_t){0}));
    usleep(2000);
    assert(child > 0 && !kill(child, SIGKILL) && wait(0) == child);
}

static void watch(int file) { assert(!epoll_ctl(outer, EPOLL_CTL_ADD, file, &(struct epoll_event){EPOLLIN})); }

static void epoll_is_nested(void) {
    watch(inner);
    assert(!epoll_ctl(outer, EPOLL_CTL_DEL, inner, 0));
}

static void ready_file_is_closed(void) {
    int file = eventfd(1, 0);
    watch(file);
    close(file);
}

static int leaks(void (*step)(void), int count) {
    long before = kernel_kib();
    while (count--) step();
    long grown = kernel_kib() - before;
    printf("%ld KiB\n", grown);
    return grown > 500;
}

int main(void) {
    quiet = eventfd(0, 0), outer = epoll_create1(0), inner = epoll_create1(0);
    return leaks(thread_times_out, 50) + leaks(reader_is_killed, 50) + leaks(epoll_is_nested, 20000) +
           leaks(ready_file_is_closed, 20000);
}
