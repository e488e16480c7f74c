// A thread for each volume in /v syncs at the same time. Together they have more requests than the disk's queue takes.
enum { VOLUMES = 100 };
static pthread_barrier_t all_have_written;

static void *write_and_sync(void *number) {
    char path[32];
    sprintf(path, "/v/%ld/file", (long)number);
    int file = OK(creat(path, 0600));
    pthread_barrier_wait(&all_have_written);
    OK(fsync(file));
    return 0;
}

int main(void) {
    pthread_t threads[VOLUMES];
    assert(write(1, "ready\n", 6) == 6 && getchar() == '\n');
    pthread_barrier_init(&all_have_written, 0, VOLUMES);
    for (long i = 0; i < VOLUMES; i++) assert(!pthread_create(&threads[i], 0, write_and_sync, (void *)i));
    for (long i = 0; i < VOLUMES; i++) assert(!pthread_join(threads[i], 0));
}
