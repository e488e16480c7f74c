// Uses clocks, timers and a connection until the uptime has passed its last argument, in milliseconds.
#include <netinet/in.h>
#include <poll.h>
#include <sys/sysinfo.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <sys/times.h>

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

int main(int count, char **words) {
    struct sockaddr_in address = {AF_INET, htons(80), {htonl(INADDR_LOOPBACK)}};
    int listener = socket(AF_INET, SOCK_STREAM, 0), client = socket(AF_INET, SOCK_STREAM, 0);
    assert(!bind(listener, &address, sizeof address) && !listen(listener, 1) && !connect(client, &address, sizeof address));
    int server = accept(listener, 0, 0), timer = timerfd_create(CLOCK_MONOTONIC, 0);
    assert(!timerfd_settime(timer, 0, &(struct itimerspec){{0, 30000000}, {0, 1}}, 0));
    sigset_t alarms;
    sigemptyset(&alarms), sigaddset(&alarms, SIGALRM), sigprocmask(SIG_BLOCK, &alarms, 0);
    for (long rounds_after = 0, word; rounds_after < 3;) {
        long before = now_ms();
        assert(write(client, &before, 8) == 8 && read(server, &word, 8) == 8 && word == before);
        assert(!poll(&(struct pollfd){server, POLLIN}, 1, 10) && read(timer, &word, 8) == 8);
        assert(!setitimer(ITIMER_REAL, &(struct itimerval){.it_value = {0, 10000}}, 0) && sigwaitinfo(&alarms, 0) == SIGALRM);
        struct sysinfo info;
        assert(!sysinfo(&info));
        long seconds[] = {info.uptime, number_in("/proc/uptime", ""), times(&(struct tms){}) / 100}, after = now_ms();
        for (int index = 0; index < 3; index++) assert(before / 1000 <= seconds[index] && seconds[index] <= after / 1000 + 1);
        assert(after >= before + 20);
        rounds_after += before > atol(words[count - 1]);
    }
}
