// The cookies of inotify and the indices of System V's objects wrap.
#include <sys/inotify.h>
#include <sys/sem.h>

static void cookies(void) {
    const char *names[] = {"/tmp/a", "/tmp/b"};
    int queue = inotify_init(), wraps = 0;
    assert(inotify_add_watch(queue, "/tmp", IN_MOVE) > 0 && creat(names[0], 0600) > 0);
    for (unsigned round = 0, last = 0; round < 20; round++) {
        // Each name is padded to the size of an event.
        struct inotify_event events[4];
        assert(!rename(names[round % 2], names[1 - round % 2]) && read(queue, events, sizeof events) == sizeof events);
        assert(events[0].cookie && events[0].cookie != last && events[0].cookie == events[2].cookie);
        wraps += events[0].cookie < last;
        last = events[0].cookie;
    }
    assert(wraps == 1);
}

static void semaphores(void) {
    int kept = semget(IPC_PRIVATE, 1, 0600), removed = semget(IPC_PRIVATE, 1, 0600);
    assert(!semctl(kept, 0, SETVAL, 7) && !semctl(removed, 0, IPC_RMID));
    for (int round = 0; round < 70000; round++) {
        int id = semget(IPC_PRIVATE, 1, 0600);
        assert(id >= 0 && semctl(removed, 0, GETVAL) == -1 && !semctl(id, 0, IPC_RMID));
    }
    assert(semctl(kept, 0, GETVAL) == 7);
}

int main(void) { cookies(), semaphores(); }
