// Repeats each family of system calls until the kernel's memory levels off. ROUNDS scales the number of repetitions.
#include <dirent.h>
#include <linux/filter.h>
#include <linux/futex.h>
#include <linux/rtnetlink.h>
#include <linux/seccomp.h>
#include <mqueue.h>
#include <netinet/in.h>
#include <poll.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/file.h>
#include <sys/inotify.h>
#include <sys/msg.h>
#include <sys/prctl.h>
#include <sys/sem.h>
#include <sys/sendfile.h>
#include <sys/shm.h>
#include <sys/signalfd.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <sys/un.h>
#include <sys/xattr.h>

// Both are new in each repetition, so that a table which forgets nothing grows.
static long serial;
static char name[32];
static char buffer[20000];
// These outlast all repetitions.
static int watcher, notifier, quiet[2], full[2], listener, idle_udp, semaphore, messages, queue, locked;
static struct sockaddr_in address = {AF_INET};
static const struct itimerspec LATER = {{3600}, {3600}};

static void ignore(int signal) {}
static void *nothing(void *none) { return none; }

static int watched(int file) {
    OK(epoll_ctl(watcher, EPOLL_CTL_ADD, file, &(struct epoll_event){EPOLLIN | EPOLLOUT}));
    return file;
}

static void exchange(int from, int to) {
    assert(write(watched(from), buffer, sizeof buffer) == sizeof buffer && read(watched(to), buffer, 100) == 100);
    OK(close(to)), OK(close(from));
}

static void mappings(void) {
    char *at = map((void *)((1L << 40) + (serial % 60000 << 30)), 4 * PAGE, MAP_PRIVATE | MAP_FIXED_NOREPLACE, -1);
    char *far = at + 64 * MIB, *shared = map(0, PAGE, MAP_SHARED, -1);
    *at = *shared = 1;
    OK(mprotect(at + PAGE, PAGE, PROT_READ)), OK(mlock(at, PAGE)), OK(madvise(at + 2 * PAGE, PAGE, MADV_DONTNEED));
    assert(mremap(at, PAGE, 2 * PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, far) == far);
    OK(munmap(at, 4 * PAGE)), OK(munmap(far, 2 * PAGE)), OK(munmap(shared, PAGE));
}

static void files_in(const char *directory) {
    OK(chdir(directory)), OK(mkdir(name, 0700)), OK(chdir(name));
    int file = OK(open(name, O_CREAT | O_RDWR, 0600)), nameless = OK(open(".", O_TMPFILE | O_RDWR, 0600));
    OK(write(file, buffer, 5000)), OK(sendfile(nameless, file, &(off_t){0}, 100));
    OK(fsetxattr(file, "user.a", name, 8, 0)), OK(link(name, "a")), OK(symlink(name, "b")), OK(rename("a", "b"));
    char *page = map(0, PAGE, MAP_SHARED, file);
    *page = 1;
    OK(munmap(page, PAGE)), OK(ftruncate(file, 0)), OK(close(file)), OK(close(nameless));
    OK(mkfifo("fifo", 0600)), OK(close(open("fifo", O_RDWR))), OK(unlink("fifo"));
    OK(unlink("b")), OK(unlink(name)), OK(chdir("..")), OK(rmdir(name)), OK(chdir("/tmp"));
}

static void files_in_memory(void) { files_in("/tmp"), OK(close(memfd_create(name, 0))); }
static void files_on_a_volume(void) { files_in("/data"); }

// Caches do not count.
static void files_that_stay(void) {
    sprintf(buffer, "/data/kept-%ld", serial % 10000);
    int file = OK(open(buffer, O_CREAT | O_WRONLY, 0600));
    OK(write(file, buffer, 100)), OK(close(file));
}

static void locks_and_handles(void) {
    int file = OK(open(name, O_CREAT | O_RDWR, 0600));
    OK(flock(file, LOCK_EX)), OK(fcntl(file, F_SETLEASE, F_WRLCK));
    OK(fcntl(file, F_SETLK, &(struct flock){F_WRLCK, .l_len = 9}));
    OK(fcntl(file, F_OFD_SETLK, &(struct flock){F_RDLCK, .l_start = 9}));
    OK(name_to_handle_at(AT_FDCWD, name, (void *)(int[32]){64}, &(int){0}, 0));
    OK(close(file)), OK(unlink(name));
}

static void notifications(void) {
    OK(mkdir(name, 0777)), OK(seteuid(1000 + serial));
    int own = OK(inotify_init()), directory = OK(open(name, O_RDONLY));
    OK(inotify_add_watch(own, name, IN_ALL_EVENTS)), OK(inotify_add_watch(notifier, name, IN_ALL_EVENTS));
    OK(fcntl(directory, F_NOTIFY, DN_CREATE)), OK(seteuid(0));
    OK(close(directory)), OK(rmdir(name)), OK(close(own)), OK(read(notifier, buffer, sizeof buffer));
}

static void pipes(void) {
    int ends[2];
    OK(pipe(ends)), OK(fcntl(ends[0], F_SETFL, O_ASYNC));
    exchange(ends[1], ends[0]);
}

static void terminals(void) {
    int master = OK(posix_openpt(O_RDWR));
    OK(unlockpt(master));
    int terminal = OK(open(ptsname(master), O_RDWR | O_NOCTTY));
    OK(write(master, "a\n", 2)), OK(read(terminal, buffer, 2)), OK(close(master)), OK(close(terminal));
}

static void unix_sockets(void) {
    struct sockaddr_un own = {AF_UNIX};
    strcpy(own.sun_path + serial % 2, name);
    int server = socket(AF_UNIX, SOCK_STREAM, 0), client = socket(AF_UNIX, SOCK_STREAM, 0);
    OK(bind(server, &own, sizeof own)), OK(listen(server, 1)), OK(connect(client, &own, sizeof own));
    exchange(client, accept(server, 0, 0));
    OK(close(server)), unlink(name);
}

static void sockets_in_their_own_queues(void) {
    int ends[2];
    OK(socketpair(AF_UNIX, SOCK_DGRAM, 0, ends));
    int control[] = {CMSG_LEN(16), 0, SOL_SOCKET, SCM_RIGHTS, ends[0], ends[1], ends[0], ends[1]};
    OK(sendmsg(ends[0], &(struct msghdr){.msg_control = control, .msg_controllen = sizeof control}, 0));
    OK(close(ends[0])), OK(close(ends[1]));
}

// Unread data reset the connection, so it does not stay in TIME-WAIT.
static void tcp(void) {
    int client = socket(AF_INET, SOCK_STREAM, 0), refused = socket(AF_INET, SOCK_STREAM, 0);
    OK(connect(client, &address, sizeof address));
    exchange(client, accept(listener, 0, 0));
    struct sockaddr_in nobody = {AF_INET, htons(1), {htonl(INADDR_LOOPBACK + serial % 60000)}};
    assert(connect(refused, &nobody, sizeof nobody) && errno == ECONNREFUSED && !close(refused));
}

static void udp(void) {
    struct sockaddr_in own = {AF_INET, htons(2000 + serial % 20000), address.sin_addr};
    int from = socket(AF_INET, SOCK_DGRAM, 0), to = socket(AF_INET, SOCK_DGRAM, 0);
    OK(bind(to, &own, sizeof own)), OK(connect(from, &own, sizeof own));
    exchange(from, to);
}

static void netlink(void) {
    int file = socket(AF_NETLINK, SOCK_RAW, NETLINK_ROUTE);
    struct nlmsghdr request[2] = {{sizeof request, RTM_GETLINK, NLM_F_REQUEST | NLM_F_DUMP}};
    OK(write(file, request, sizeof request)), OK(read(file, buffer, sizeof buffer)), OK(close(file));
}

static void events(void) {
    int inner = watched(epoll_create1(0));
    OK(epoll_ctl(inner, EPOLL_CTL_ADD, quiet[0], &(struct epoll_event){EPOLLIN | (serial % 2 ? EPOLLEXCLUSIVE : 0)}));
    OK(close(watched(eventfd(1, 0)))), OK(close(watched(signalfd(-1, &(sigset_t){0}, 0))));
    OK(close(watched(syscall(SYS_pidfd_open, getpid(), 0)))), OK(close(inner));
}

static void timers(void) {
    for (clockid_t clock = CLOCK_REALTIME; clock <= CLOCK_THREAD_CPUTIME_ID; clock++) {
        timer_t timer;
        OK(timer_create(clock, 0, &timer)), OK(timer_settime(timer, 0, &LATER, 0)), OK(timer_delete(timer));
    }
    int file = timerfd_create(CLOCK_REALTIME, 0), flags = TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET;
    OK(timerfd_settime(file, flags, &(struct itimerspec){.it_value = {time(0) + 3600}}, 0));
    OK(timerfd_settime(file, 0, &LATER, 0)), OK(close(file));
    alarm(3600), alarm(0);
    static int lasting;
    lasting = lasting ?: timerfd_create(CLOCK_REALTIME, 0);
    OK(timerfd_settime(lasting, flags, &(struct itimerspec){.it_value = {time(0) + 3600}}, 0));
}

static void signals(void) {
    sigset_t all, before;
    sigfillset(&all), signal(SIGRTMIN, ignore), sigprocmask(SIG_BLOCK, &all, &before);
    for (int i = 0; i < 3; i++) OK(sigqueue(getpid(), SIGRTMIN, (union sigval){i}));
    OK(sigwaitinfo(&all, 0)), signal(SIGRTMIN, serial % 2 ? SIG_IGN : ignore), sigprocmask(SIG_SETMASK, &before, 0);
}

static void ipc(void) {
    int set = OK(semget(serial, 2, IPC_CREAT | 0600)), list = OK(msgget(serial, IPC_CREAT | 0600));
    OK(semop(set, &(struct sembuf){0, 1, SEM_UNDO}, 1)), OK(semctl(set, 0, IPC_RMID));
    OK(msgsnd(list, (long[]){1, 2}, 8, 0)), OK(msgctl(list, IPC_RMID, 0));
    int segment = OK(shmget(serial, PAGE, IPC_CREAT | 0600));
    char *at = shmat(segment, 0, 0);
    *at = 1;
    OK(shmctl(segment, IPC_RMID, 0)), OK(shmdt(at));
    sprintf(buffer, "/%s", name);
    int file = OK(mq_open(buffer, O_CREAT | O_RDWR, 0600, 0));
    OK(mq_send(file, name, 8, 0)), OK(mq_notify(file, &(struct sigevent){.sigev_notify = SIGEV_NONE}));
    OK(close(file)), OK(mq_unlink(buffer));
}

static void proc(void) {
    DIR *directory = opendir("/proc/self/fd");
    while (readdir(directory)) {}
    OK(closedir(directory)), OK(readlink("/proc/self/fd/1", buffer, 100));
    number_in("/proc/self/maps", "[stack]"), number_in("/proc/net/tcp", "sl");
}

static void threads(void) {
    pthread_t thread;
    assert(!pthread_create(&thread, 0, nothing, 0) && !pthread_join(thread, 0));
}

// The child leaves all that it has to the kernel.
static void processes(void) {
    if (OK(fork())) return assert(!wait_status());
    timer_t timer;
    struct sock_filter allow = BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW);
    OK(setsid()), OK(chdir("/proc/self")), OK(open("status", O_RDONLY)), alarm(3600);
    OK(timer_create(CLOCK_MONOTONIC, 0, &timer)), OK(timer_settime(timer, 0, &LATER, 0));
    OK(prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){1, &allow}));
    OK(syscall(SYS_pidfd_open, getpid(), 0)), OK(setuid(1000 + serial));
    if (serial % 2) OK(execl("/program", name, "end", NULL));
    _exit(0);
}

enum { TIMED_WAITS = 9, WAITS = 16 };
static struct timespec timeout;
static _Atomic int waiting;

static void *wait_in(void *kind) {
    static int word;
    struct timespec end;
    clock_gettime(CLOCK_REALTIME, &end), end.tv_sec += timeout.tv_sec;
    fd_set set = {0};
    FD_SET(quiet[0], &set);
    long result;
    waiting++;
    switch ((long)kind) {
    case 0: result = nanosleep(&timeout, 0); break;
    case 1: result = ppoll((struct pollfd[]){{quiet[0], POLLIN}, {full[0], POLLOUT}}, 2, &timeout, 0); break;
    case 2: result = pselect(quiet[0] + 1, &set, 0, 0, &timeout, 0); break;
    case 3: result = syscall(SYS_epoll_pwait2, watcher, buffer, 1, &timeout, 0, 8); break;
    case 4: result = syscall(SYS_futex, &word, FUTEX_WAIT, 0, &timeout); break;
    case 5: result = sigtimedwait(&(sigset_t){0}, 0, &timeout); break;
    case 6: result = semtimedop(semaphore, &(struct sembuf){0, -1, SEM_UNDO}, 1, &timeout); break;
    case 7: result = mq_timedreceive(queue, buffer, sizeof buffer, 0, &end); break;
    case 8: result = recv(idle_udp, buffer, 1, 0); break;
    case 9: result = read(quiet[0], buffer, 1); break;
    case 10: result = write(full[0], buffer, sizeof buffer); break;
    case 11: result = accept(listener, 0, 0); break;
    case 12: result = msgrcv(messages, buffer, 8, 0, 0); break;
    case 13: result = flock(locked, LOCK_EX); break;
    case 14: result = open("/tmp/fifo", O_RDONLY); break;
    default: result = pause();
    }
    assert(timeout.tv_sec ? result < 0 && errno == EINTR : !result || errno == EAGAIN || errno == ETIMEDOUT);
    return 0;
}

static pthread_t *start_waits(int count, long seconds) {
    static pthread_t all[WAITS];
    pthread_attr_t small;
    pthread_attr_init(&small), pthread_attr_setstacksize(&small, 32 << 10), pthread_attr_setguardsize(&small, 0);
    timeout = (struct timespec){seconds, 1000000}, waiting = 0;
    OK(setsockopt(idle_udp, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){seconds, 1000}, sizeof(struct timeval)));
    for (long kind = 0; kind < count; kind++) assert(!pthread_create(&all[kind], &small, wait_in, (void *)kind));
    while (waiting < count) sched_yield();
    return all;
}

static void waits_that_time_out(void) {
    pthread_t *all = start_waits(TIMED_WAITS, 0);
    for (int i = 0; i < TIMED_WAITS; i++) assert(!pthread_join(all[i], 0));
}

static void waits_that_are_interrupted(void) {
    pthread_t *all = start_waits(WAITS, 3600);
    for (int i = 0; i < WAITS; i++)
        while (pthread_tryjoin_np(all[i], 0)) pthread_kill(all[i], SIGUSR1), sched_yield();
}

static void waits_that_are_killed(void) {
    if (!OK(fork())) start_waits(WAITS, 3600), kill(getpid(), SIGKILL);
    assert(wait_status() == SIGKILL);
}

static long kib_after(void (*family)(void), long count) {
    while (count--) sprintf(name, "%012ld", ++serial), family();
    sync();
    return kernel_kib() + meminfo("PageTables:") + meminfo("KernelStack:");
}

// The smallest leak has 16 bytes, so it shows in 64 repetitions. Each batch doubles their total, so that it also shows
// in a list that grows by doubling. Garbage that is collected now and then does not grow in every batch.
static int leaks(const char *label, void (*family)(void)) {
    long count = 64 * ROUNDS, before, now = kib_after(family, count);
    printf("%s: %ld", label, now);
    do before = now, printf(" %ld", now = kib_after(family, count));
    while (now > before && (count *= 2) <= 1024 * ROUNDS);
    puts(now > before ? " KiB: a leak" : " KiB");
    return now > before;
}

int main(int count, char **arguments) {
    if (count > 1) return 0;
    setvbuf(stdout, 0, _IOLBF, 0);
    OK(chdir("/tmp")), OK(mkfifo("fifo", 0600)), OK(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = ignore}, 0));
    watcher = epoll_create1(0), notifier = inotify_init(), queue = OK(mq_open("/queue", O_CREAT | O_RDWR, 0600, 0));
    semaphore = semget(IPC_PRIVATE, 1, 0600), messages = msgget(IPC_PRIVATE, 0600);
    OK(flock(creat("locked", 0600), LOCK_EX)), locked = open("locked", O_RDONLY);
    OK(pipe(quiet)), OK(socketpair(AF_UNIX, SOCK_STREAM, 0, full));
    while (send(full[0], buffer, sizeof buffer, MSG_DONTWAIT) > 0) {}
    address.sin_port = htons(1999), address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    listener = socket(AF_INET, SOCK_STREAM, 0), idle_udp = socket(AF_INET, SOCK_DGRAM, 0);
    OK(bind(listener, &address, sizeof address)), OK(listen(listener, 1));

    int found = 0;
#define CHECK(family) (found += leaks(#family, family))
    CHECK(mappings), CHECK(files_in_memory), CHECK(files_on_a_volume), CHECK(files_that_stay), CHECK(locks_and_handles);
    CHECK(notifications), CHECK(pipes), CHECK(terminals), CHECK(unix_sockets), CHECK(sockets_in_their_own_queues);
    CHECK(tcp), CHECK(udp), CHECK(netlink), CHECK(events), CHECK(timers), CHECK(signals), CHECK(ipc), CHECK(proc);
    CHECK(threads), CHECK(processes), CHECK(waits_that_time_out), CHECK(waits_that_are_interrupted);
    CHECK(waits_that_are_killed);
    return found;
}
