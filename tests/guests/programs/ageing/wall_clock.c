// Waits in several ways for a time of the wall clock, which passes while the guest is paused.
#include <mqueue.h>
#include <poll.h>
#include <semaphore.h>
#include <sys/timerfd.h>

enum { WAYS = 5 };
static struct itimerspec due;

static int timer_file(int flags, struct timespec time) {
    int file = timerfd_create(CLOCK_REALTIME, 0);
    assert(!timerfd_settime(file, flags, &(struct itimerspec){.it_value = time}, 0));
    return file;
}

static int is_ready(int file) { return poll(&(struct pollfd){file, POLLIN}, 1, 0); }

static sigset_t alarms;

static void *wait_until_due(void *number) {
    long way = (long)number;
    char bytes[8192];
    sem_t never;
    timer_t timer;
    if (way == 0) assert(!clock_nanosleep(CLOCK_REALTIME, TIMER_ABSTIME, &due.it_value, 0));
    if (way == 1) assert(!sem_init(&never, 0, 0) && sem_timedwait(&never, &due.it_value) && errno == ETIMEDOUT);
    if (way == 2) assert(read(timer_file(TFD_TIMER_ABSTIME, due.it_value), bytes, 8) == 8);
    if (way == 3) {
        assert(!timer_create(CLOCK_REALTIME, 0, &timer) && !timer_settime(timer, TIMER_ABSTIME, &due, 0));
        assert(sigwaitinfo(&alarms, 0) == SIGALRM);
    }
    if (way == 4) {
        mqd_t queue = mq_open("/empty", O_CREAT | O_RDONLY, 0600, 0);
        assert(mq_timedreceive(queue, bytes, sizeof bytes, 0, &due.it_value) < 0 && errno == ETIMEDOUT);
    }
    return 0;
}

int main(void) {
    sigaddset(&alarms, SIGALRM), sigprocmask(SIG_BLOCK, &alarms, 0);
    // A round shows nothing if a busy host pauses the guest too late.
    for (int round = 0; round < 5; round++) {
        int relative = timer_file(0, (struct timespec){1, 900000000});
        int cancelled = timer_file(TFD_TIMER_ABSTIME | TFD_TIMER_CANCEL_ON_SET, (struct timespec){time(0) + 9999});
        clock_gettime(CLOCK_REALTIME, &due.it_value), due.it_value.tv_sec += 2;
        pthread_t threads[WAYS];
        for (long way = 0; way < WAYS; way++) assert(!pthread_create(&threads[way], 0, wait_until_due, (void *)way));
        usleep(20000), puts("waiting"), fflush(stdout);
        for (int way = 0; way < WAYS; way++) assert(!pthread_join(threads[way], 0));
        if (is_ready(relative)) continue;
        assert(is_ready(cancelled) && read(cancelled, &(long){0}, 8) < 0 && errno == ECANCELED && !is_ready(cancelled));
        return 0;
    }
    return 1;
}
