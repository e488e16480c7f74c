// Each step makes the kernel work on something very large while little memory is free. Its calls may fail, and its
// process may be killed.
#include <dirent.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/uio.h>

static char text[4096];

static void leave_mib(long mib) {
    int ballast = memfd_create("ballast", 0);
    for (long at = 0; !fallocate(ballast, 0, at, MIB);) at += MIB;
    while (meminfo("MemFree:") > mib << 10) map(0, MIB / 4, MAP_PRIVATE | MAP_POPULATE, -1);
}

static void many_descriptors(void) {
    for (int i = 0; i < 600000; i++) OK(dup(0));
    leave_mib(5);
    assert(readdir(opendir("/proc/self/fd")) && !close_range(3, ~0, 0));
}

static void many_sockets(void) {
    for (int i = 0; i < 100000; i++) OK(socket(AF_UNIX, SOCK_DGRAM, 0));
    leave_mib(5);
    assert(read(open("/proc/net/unix", O_RDONLY), text, 1) == 1 || errno == ENOMEM);
}

static void many_arguments(void) {
    static char *arguments[500001];
    for (int i = 0; i < 500000; i++) arguments[i] = "";
    OK(setrlimit(RLIMIT_STACK, &(struct rlimit){-1, -1}));
    leave_mib(21);
    assert(execv("/program", arguments) && errno == ENOMEM);
}

static void chain_of_links(void) {
    for (int i = 0, last = OK(dup(0)); i < 5000; i++) {
        sprintf(text, "/proc/self/fd/%d", last);
        last = OK(open(text, O_PATH | O_NOFOLLOW));
    }
}

static void long_path(void) {
    memset(text, 'a', 255), OK(chdir("/tmp"));
    for (int i = 0; i < 20000; i++) OK(mkdir(text, 0700)), OK(chdir(text));
    leave_mib(5);
    assert(readlink("/proc/self/cwd", text, sizeof text) < 0 && errno == ENAMETOOLONG);
}

static pthread_barrier_t barrier;
static struct pollfd files[20000];

static void *poll_all(void *none) {
    pthread_barrier_wait(&barrier);
    assert(!poll(files, 20000, 100) || errno == ENOMEM);
    return none;
}

static void many_waits(void) {
    pthread_t threads[20];
    for (int i = 0; i < 20000; i++) files[i] = (struct pollfd){OK(eventfd(0, 0)), POLLIN};
    pthread_barrier_init(&barrier, 0, 21);
    for (int i = 0; i < 20; i++) assert(!pthread_create(&threads[i], 0, poll_all, 0));
    leave_mib(12);
    pthread_barrier_wait(&barrier);
    for (int i = 0; i < 20; i++) pthread_join(threads[i], 0);
}

int main(int count, char **arguments) {
    if (count > 1) return 0;
    allow_descriptors();
    void (*steps[])(void) = {many_descriptors, many_sockets, many_arguments, chain_of_links, many_waits, long_path};
    for (int i = 0; i < sizeof steps / sizeof *steps; i++) {
        if (!OK(fork())) steps[i](), _exit(0);
        int status = wait_status();
        dprintf(1, "step %d: status %d\n", i, status);
        assert(!status || status == SIGKILL);
    }
}
