// A thread that takes a lock again right after it has released it must not starve a waiter. MongoDB stops that way.
#include "case.h"
#include <pthread.h>
#include <sched.h>
#include <time.h>

static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static int has_had_it;

static void *take_once(void *unused) {
    pthread_mutex_lock(&lock);
    has_had_it = 1;
    pthread_mutex_unlock(&lock);
    return 0;
}

static void hog(void) {
    cpu_set_t one;
    CPU_ZERO(&one);
    CPU_SET(sched_getcpu(), &one);
    sched_setaffinity(0, sizeof one, &one);
    pthread_t waiter;
    pthread_mutex_lock(&lock);
    pthread_create(&waiter, 0, take_once, 0);
    for (int round = 0; round < 5000 && !has_had_it; round++) {
        for (volatile int step = 0; step < 200000; step++) {}
        pthread_mutex_unlock(&lock);
        pthread_mutex_lock(&lock);
    }
    CASE(has_had_it);
}

void fairness(void) { CHILD(hog()); }
