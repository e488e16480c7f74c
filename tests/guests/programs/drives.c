// Checks what monitors read about two volumes, at `/a` and at `/b c`. `program write` leaves a file in the second one,
// and `program read` finds it there after another boot. It follows ageing/prelude.h.
#include <time.h>

enum { READS, READ_SECTORS = 2, WRITES = 4, WRITTEN_SECTORS = 6, IN_FLIGHT = 8, FIELDS = 17 };
static const char *const FILE_NAME = "/b c/file";
static char text[1 << 20];

static char *contents(const char *path) {
    int file = OK(open(path, O_RDONLY));
    text[OK(read(file, text, sizeof text - 1))] = 0;
    close(file);
    return text;
}

// A field of the statistics that follow `key` in a file.
static long field(const char *path, const char *key, int wanted) {
    char *at = strstr(contents(path), key);
    long fields[FIELDS];
    assert(at);
    at += strlen(key);
    for (int i = 0; i < FIELDS; i++) fields[i] = strtol(at, &at, 10);
    assert(*at == '\n');
    return fields[wanted];
}

static long second(int wanted) { return field("/proc/diskstats", "254      16 vdb", wanted); }
static long own(const char *key) { return number_in("/proc/self/io", key); }

static void describes(void) {
    assert(strstr(contents("/proc/mounts"), "overlay / ") == text);
    assert(strstr(text, "\n/dev/vda /a ext4 rw") && strstr(text, "\n/dev/vdb /b\\040c ext4 rw"));
    assert(strstr(contents("/proc/self/mountinfo"), " / /b\\040c rw,noatime - ext4 /dev/vdb rw\n"));
    assert(strstr(contents("/proc/partitions"), " 254       16      32768 vdb\n"));
    assert(number_in("/sys/block/vdb/size", "") == 32 * MIB / 512);
    assert(!strcmp(contents("/sys/dev/block/254:16/dev"), "254:16\n"));
    assert(access("/sys/class/block/vda", F_OK) == 0 && access("/sys/block/vdc", F_OK) < 0);
    long files = number_in("/proc/sys/fs/file-nr", ""), file = OK(open("/a", O_RDONLY));
    OK(dup(file));
    assert(number_in("/proc/sys/fs/file-nr", "") == files + 1);
}

static void writes(void) {
    sync();
    long sectors = second(WRITTEN_SECTORS), other = field("/sys/block/vda/stat", "", WRITTEN_SECTORS);
    int file = OK(creat(FILE_NAME, 0600));
    assert(write(file, text, MIB) == MIB && own("\nwrite_bytes:") == MIB);
    OK(fsync(file));
    sectors = second(WRITTEN_SECTORS) - sectors;
    assert(sectors >= MIB / 512 && sectors < 2 * MIB / 512 && second(WRITES) > 0 && second(IN_FLIGHT) == 0);
    assert(field("/sys/block/vda/stat", "", WRITTEN_SECTORS) == other);
    assert(number_in("/proc/vmstat", "pgpgout") >= 1024 && strstr(contents("/sys/fs/cgroup/io.stat"), "254:16 rbytes="));

    file = OK(creat("/a/brief", 0600));
    assert(write(file, text, 2 * PAGE) == 2 * PAGE && !ftruncate(file, 0) && own("cancelled_write_bytes:") == 2 * PAGE);

    // The threads that wait for these flushes leave the processor idle.
    for (long start = time(0), iowait = 0; !iowait;) {
        OK(pwrite(file, text, PAGE, 0)), OK(fsync(file));
        assert(sscanf(contents("/proc/stat"), "cpu %*d %*d %*d %*d %ld", &iowait) == 1 && time(0) < start + 60);
    }
}

static void reads(void) {
    struct rusage before, after;
    volatile char *mapped = mmap(0, MIB, PROT_READ, MAP_SHARED, OK(open(FILE_NAME, O_RDONLY)), 0);
    long sectors = second(READ_SECTORS), bytes = own("read_bytes:");
    getrusage(RUSAGE_SELF, &before);
    for (long at = 0; at < MIB; at += PAGE) mapped[at];
    getrusage(RUSAGE_SELF, &after);
    assert(own("read_bytes:") - bytes == MIB && second(READ_SECTORS) - sectors == MIB / 512 && second(READS) > 0);
    assert(after.ru_inblock - before.ru_inblock == MIB / 512 && after.ru_majflt > before.ru_majflt);
    assert(number_in("/proc/vmstat", "pgmajfault") == after.ru_majflt);
}

static void is_killed(void) {
    assert(number_in("/proc/vmstat", "oom_kill") == 0);
    if (!fork())
        for (;;) memset(map(0, 16 * MIB, MAP_PRIVATE, -1), 1, 16 * MIB);
    assert(wait_status() == SIGKILL && number_in("/proc/vmstat", "oom_kill") == 1);
    assert(number_in("/sys/fs/cgroup/memory.events", "oom_kill") == 1);
}

int main(int count, char **words) {
    describes();
    if (!strcmp(words[1], "write")) writes();
    else reads(), is_killed();
}
