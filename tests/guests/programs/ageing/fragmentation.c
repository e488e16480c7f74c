// Leaves half of the memory free, but no two consecutive pages. Then uses what needs larger objects of the kernel.
enum { THREADS = 100, SOCKETS = 20, BYTES = 200000 };
static char data[BYTES], copy[BYTES];
static pthread_barrier_t barrier;

static void *meet(void *none) { return pthread_barrier_wait(&barrier), pthread_barrier_wait(&barrier), none; }

static void expect_data(int file) {
    assert(read(file, memset(copy, 0, BYTES), BYTES) == BYTES && !memcmp(data, copy, BYTES));
}

static int full_socket(void) {
    int ends[2];
    assert(!socketpair(AF_UNIX, SOCK_STREAM, 0, ends) && write(ends[0], data, BYTES) == BYTES);
    return ends[1];
}

int main(void) {
    for (int i = 0; i < BYTES; i++) data[i] = rand();
    int kept = memfd_create("kept", 0), gaps = memfd_create("gaps", 0), ends[2], sockets[SOCKETS];
    for (long at = 0; !fallocate(kept, 0, at, PAGE) && !fallocate(gaps, 0, at, PAGE);) at += PAGE;
    OK(close(gaps));
    // Files leave some memory alone. Objects of two pages take that, until they need page tables.
    for (long tables = meminfo("PageTables:"); meminfo("PageTables:") == tables;) {
        OK(socketpair(AF_UNIX, SOCK_DGRAM, 0, ends));
        for (int i = 0; i < 40; i++) OK(write(ends[0], data, PAGE + 1));
    }

    long stacks = meminfo("KernelStack:"), heap = kernel_kib();
    pthread_t threads[THREADS];
    pthread_barrier_init(&barrier, 0, THREADS + 1);
    for (int i = 0; i < THREADS; i++) assert(!pthread_create(&threads[i], 0, meet, 0));
    pthread_barrier_wait(&barrier);
    for (int i = 0; i < SOCKETS; i++) sockets[i] = full_socket();
    assert(meminfo("KernelStack:") == stacks + 32 * THREADS && kernel_kib() > heap + SOCKETS * BYTES / 1024);
    OK(pipe(ends)), OK(fcntl(ends[0], F_SETPIPE_SZ, MIB));
    allow_descriptors(), OK(dup2(0, 300000));
    // The child frees addresses of the kernel that its parent has used, and uses them for other pages.
    if (!OK(fork())) expect_data(sockets[0]), data[0]++, _exit(write(ends[1], data, BYTES) != BYTES);
    assert(!wait_status());
    data[0]++, expect_data(ends[0]), data[0]--;
    for (int i = 1; i < SOCKETS; i++) expect_data(sockets[i]);

    int file = open("/data/file", O_CREAT | O_RDWR, 0600);
    for (int i = 0; i < 20; i++) assert(write(file, data, BYTES) == BYTES);
    OK(fsync(file)), OK(lseek(file, 0, SEEK_SET));
    // A request for too much memory evicts the page cache.
    assert(fallocate(kept, 0, 0, 1024 * MIB) && !meminfo("Inactive(file):"));
    for (int i = 0; i < 20; i++) expect_data(file);

    pthread_barrier_wait(&barrier);
    for (int i = 0; i < THREADS; i++) assert(!pthread_join(threads[i], 0));
    assert(meminfo("KernelStack:") == stacks);
}
