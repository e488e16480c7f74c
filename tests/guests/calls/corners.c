// Rare requests that single programs depend on.
#include "case.h"
#include <arpa/inet.h>
#include <linux/rtnetlink.h>
#include <poll.h>
#include <pty.h>
#include <sched.h>
#include <sys/ioctl.h>
#include <sys/mman.h>
#include <sys/resource.h>

static char text[8192];
static volatile int notices;

static void count(int signal) { notices++; }

static int asks(int file, int request) {
    int answer = -2;
    return ioctl(file, request, &answer) ? -1 : answer;
}

// The events of a file, as soon as it has one of `awaited`.
static int events(int file, int awaited) {
    struct pollfd one = {file, awaited};
    while (poll(&one, 1, 5000) < 0) {}
    one.events = POLLIN | POLLPRI;
    poll(&one, 1, 0);
    return one.revents;
}

static void reads(int socket, int flags) {
    memset(text, 0, 10);
    CASE(recv(socket, text, 9, flags | MSG_DONTWAIT));
    TEXT(text);
}

static void urgent_data(int is_inline) {
    struct sockaddr_in at = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
    socklen_t bytes = sizeof at;
    int listener = socket(AF_INET, SOCK_STREAM, 0), client = socket(AF_INET, SOCK_STREAM, 0);
    bind(listener, (void *)&at, bytes), listen(listener, 1), getsockname(listener, (void *)&at, &bytes);
    CASE(setsockopt(client, SOL_SOCKET, SO_DONTROUTE, &(int){1}, sizeof(int)));
    CASE(connect(client, (void *)&at, bytes));
    int server = accept(listener, 0, 0);
    setsockopt(server, SOL_SOCKET, SO_OOBINLINE, &is_inline, sizeof is_inline);
    signal(SIGURG, count), fcntl(server, F_SETOWN, getpid());
    CASE(send(client, "ab!", 3, MSG_OOB));
    CASE(events(server, POLLPRI));
    CASE(notices);
    CASE(asks(server, SIOCATMARK));
    reads(server, MSG_OOB | MSG_PEEK), reads(server, MSG_OOB), reads(server, MSG_OOB), reads(server, 0);
    CASE(asks(server, SIOCATMARK));
    CASE(send(client, "cd", 2, 0));
    CASE(shutdown(client, SHUT_WR));
    CASE(events(server, POLLRDHUP));
    reads(server, MSG_PEEK), reads(server, 0), reads(server, 0);
    CASE(asks(server, SIOCATMARK));
}

static void typed_ahead(void) {
    int person, program;
    struct termios settings;
    openpty(&person, &program, 0, 0, 0);
    write(person, "\4half", 5);
    // The echo shows that the terminal has the input.
    for (int echoed = 0; echoed < 4;) echoed += read(person, text, 9);
    tcgetattr(program, &settings), cfmakeraw(&settings), tcsetattr(program, TCSANOW, &settings);
    CASE(read(program, text, 9));
    CASE(memcmp(text, "\0half", 5));
}

static void zombie(void) {
    pid_t child = fork();
    if (child == 0) _exit(0);
    waitid(P_PID, child, &(siginfo_t){0}, WEXITED | WNOWAIT);
    cpu_set_t processors;
    struct rlimit limit;
    clockid_t clock;
    CASE(kill(child, 0));
    CASE(kill(child, SIGTERM));
    CASE(syscall(SYS_tgkill, child, child, 0));
    CASE(getpgid(child) == getpgrp());
    CASE(getsid(child) == getsid(0));
    CASE(setpgid(child, child));
    CASE(syscall(SYS_getpriority, PRIO_PROCESS, child) == syscall(SYS_getpriority, PRIO_PROCESS, 0));
    CASE(setpriority(PRIO_PROCESS, child, 19));
    CASE(sched_getscheduler(child));
    CASE(sched_getparam(child, &(struct sched_param){0}));
    CASE(sched_getaffinity(child, sizeof processors, &processors));
    CASE(prlimit(child, RLIMIT_CORE, 0, &limit));
    CASE(clock_getcpuclockid(child, &clock));
    int handle = syscall(SYS_pidfd_open, child, 0);
    CASE(syscall(SYS_pidfd_send_signal, handle, SIGTERM, 0, 0));
    CASE(events(handle, POLLIN));
    CASE(waitpid(child, 0, 0) == child);
}

static void before_1970(void) {
    struct stat found;
    struct statx more;
    int file = creat("old", 0600);
    CASE(futimens(file, (struct timespec[]){{-1, 5}, {-2000000000, 999999999}}));
    fstat(file, &found), statx(AT_FDCWD, "old", 0, STATX_ALL, &more);
    printf("%ld.%ld %ld.%ld %lld.%d\n", found.st_atim.tv_sec, found.st_atim.tv_nsec, found.st_mtim.tv_sec,
           found.st_mtim.tv_nsec, more.stx_mtime.tv_sec, more.stx_mtime.tv_nsec);
    unlink("old");
}

// The type of the route to 127.0.0.1/32 in the table `local`.
static int local_route(void) {
    struct { struct nlmsghdr head; struct rtmsg route; } request = {{sizeof request, RTM_GETROUTE, NLM_F_REQUEST | NLM_F_DUMP}, {AF_INET}};
    int kernel = socket(AF_NETLINK, SOCK_RAW, NETLINK_ROUTE);
    send(kernel, &request, sizeof request, 0);
    for (;;) {
        int left = recv(kernel, text, sizeof text, 0);
        for (struct nlmsghdr *one = (void *)text; NLMSG_OK(one, left); one = NLMSG_NEXT(one, left)) {
            if (one->nlmsg_type != RTM_NEWROUTE) return -2;
            struct rtmsg *route = NLMSG_DATA(one);
            int bytes = RTM_PAYLOAD(one);
            for (struct rtattr *part = RTM_RTA(route); RTA_OK(part, bytes); part = RTA_NEXT(part, bytes))
                if (route->rtm_table == RT_TABLE_LOCAL && part->rta_type == RTA_DST && !memcmp(RTA_DATA(part), "\x7f\0\0\1", 4))
                    return route->rtm_type;
        }
    }
}

// SBCL has its code at this address.
static void low_addresses(void) {
    int flags = MAP_PRIVATE | MAP_ANONYMOUS, rights = PROT_READ | PROT_WRITE | PROT_EXEC;
    int (*code)(void) = mmap((void *)0x50000000, 1 << 20, rights, flags, -1, 0);
    CASE(code);
    memcpy(code, "\x6a\x07\x58\xc3", 4);
    CHILD(CASE(code()));
    CASE(mmap((void *)0x80000000, 1 << 30, PROT_NONE, flags | MAP_FIXED_NOREPLACE, -1, 0));
}

void corners(void) {
    CHILD(urgent_data(0));
    CHILD(urgent_data(1));
    CHILD(typed_ahead());
    CHILD(zombie());
    CHILD(before_1970());
    CHILD(CASE(local_route()));
    CHILD(low_addresses());
}
