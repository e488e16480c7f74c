// The supervisor: fuzzer SEED SECONDS MEMORY DIRECTORY...
//
// In each round, a few workers make random calls in one of the directories. The seed of a round decides the calls of
// each thread, and the next round has the next seed. The supervisor interrupts calls that wait, cleans up, and prints
// a line at least once a second: if the lines stop, the kernel is frozen.
//
// MEMORY is `ample`, `failing` (the kernel injects failures of allocations) or `scarce` (it is fragmented and runs out).
#include "fuzzer.h"
#include <dirent.h>
#include <ftw.h>
#include <net/if.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/sysinfo.h>
#include <sys/utsname.h>
#include <sys/wait.h>
#include <time.h>

struct board *board;
struct setting settings[];
int setting_count;
static long calls, successes;
static bool is_failing, is_scarce;

// Root's random calls would wreck a real system, and must reach no network.
static bool is_isolated_guest(void) {
    struct utsname system;
    return getpid() == 1 && !uname(&system) && strstr(system.release, "-lockstep") && !if_nametoindex("eth0");
}

static long now_ms(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec * 1000 + now.tv_nsec / 1000000;
}

static void show_progress(uint64_t seed) {
    static long shown_ms = -1000;
    if (now_ms() - shown_ms < 1000) return;
    shown_ms = now_ms();
    printf("seed %lu: %ld calls\n", seed, calls);
}

// Waits for the children that have ended. Returns false if there are no others.
static bool has_children(void) {
    pid_t ended;
    while ((ended = waitpid(-1, 0, WNOHANG | __WALL)) > 0) {}
    return ended == 0;
}

// Interrupts threads that wait, until none has made a call for a while, or the round has lasted too long.
static void supervise(uint64_t seed) {
    long seen[WORKERS][THREADS] = {0}, end_ms = now_ms() + 3000;
    for (int idle = 0; idle < 6 && now_ms() < end_ms && has_children(); idle++) {
        usleep(1000);
        show_progress(seed);
        for (int w = 0; w < WORKERS; w++)
            for (int i = 0; i < THREADS; i++) {
                struct progress *thread = &board->threads[w][i];
                if (thread->calls != seen[w][i]) idle = 0;
                else if (thread->thread) kill(thread->process, SIGCONT), tgkill(thread->process, thread->thread, SIGURG);
                seen[w][i] = thread->calls;
            }
    }
}

static void kill_all(uint64_t seed) {
    for (long start = now_ms(); kill(-1, SIGKILL), has_children(); usleep(200)) {
        if (now_ms() - start < 30000) continue;
        printf("seed %lu: a process survives SIGKILL\n", seed);
        exit(1);
    }
}

// Empties the working directory without recursion, because it may be very deep.
static void remove_files(void) {
    for (long depth = 0; depth >= 0;) {
        DIR *directory = opendir(".");
        bool has_entered = false;
        for (struct dirent *entry; directory && !has_entered && (entry = readdir(directory));) {
            if (!strcmp(entry->d_name, ".") || !strcmp(entry->d_name, "..") || !remove(entry->d_name)) continue;
            has_entered = errno == ENOTEMPTY && !chdir(entry->d_name);
        }
        if (directory) closedir(directory);
        if (has_entered) depth++;
        else if (depth-- > 0 && chdir("..")) return;
    }
}

// Removes the objects in a file of /proc/sysvipc.
static void remove_objects(const char *path, long control) {
    FILE *list = fopen(path, "r");
    char line[256];
    for (int id; list && fgets(line, sizeof line, list);)
        if (sscanf(line, "%*d %d", &id) == 1) raw(control, id, 0, 0, 0, 0, 0);
    if (list) fclose(list);
}

static int note_setting(const char *path, const struct stat *file, int kind) {
    if (kind != FTW_F || !(file->st_mode & S_IWUSR) || setting_count == COUNT(settings)) return 0;
    struct setting *new = &settings[setting_count++];
    int descriptor = open(strncpy(new->path, path, sizeof new->path - 1), O_RDONLY);
    read(descriptor, new->value, sizeof new->value - 1);
    return close(descriptor);
}

static void restore_settings(void) {
    for (int i = 0; i < setting_count; i++) {
        int descriptor = open(settings[i].path, O_WRONLY);
        write(descriptor, settings[i].value, strlen(settings[i].value));
        close(descriptor);
    }
    board->has_changed_settings = false;
}

void set_number(const char *path, long number) {
    int descriptor = open(path, O_WRONLY);
    dprintf(descriptor, "%ld", number);
    close(descriptor);
}

static long injected_failures(void) {
    char text[4096] = "";
    read(open("/proc/vmstat", O_RDONLY), text, sizeof text - 1);
    return atol(strchr(strstr(text, "fail_injected"), ' '));
}

// Takes all that files may have, except for every sixteenth page.
static void take_most_memory(void) {
    int kept = memfd_create("kept", 0), gaps = memfd_create("gaps", 0);
    for (long i = 0; !fallocate(kept, 0, 15 * i * PAGE, 15 * PAGE) && !fallocate(gaps, 0, i * PAGE, PAGE);) i++;
    close(gaps);
    set_number("/proc/self/oom_score_adj", -1000);
}

// Takes all but `left` bytes of the rest, and then lets the workers go on. The kernel kills them before this process.
static _Noreturn void squeeze(long left) {
    set_number("/proc/self/oom_score_adj", -900);
    while (board->prepared < WORKERS) sched_yield();
    char *at = mmap(0, 64 << 20, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    for (struct sysinfo info; !sysinfo(&info) && info.freeram * info.mem_unit > left; at += PAGE) *at = 1;
    board->squeezes++;
    board->may_begin = true;
    for (;;) pause();
}

static void run_round(uint64_t seed, const char *directory) {
    if (chdir(directory) || (mkdir("round", 0777), chown("round", 0, 0), chmod("round", 0777), chdir("round"))) {
        printf("seed %lu: cannot enter %s: %m\n", seed, directory);
        exit(1);
    }
    memset(board->threads, 0, sizeof board->threads);
    board->prepared = 0, board->may_begin = !is_scarce;
    uint64_t state = seed;
    for (int w = 0; w < WORKERS; w++) {
        uint64_t own = next(&state);
        if (fork() != 0) continue;
        if (is_scarce) set_number("/proc/self/oom_score_adj", 0);
        work(own, board->threads[w], is_failing ? 4 << own % 7 : 0);
    }
    if (is_scarce && fork() == 0) squeeze(PAGE << next(&state) % 12);
    // The round's time begins when memory is scarce, unless a process has ended before.
    while (!board->may_begin && waitpid(-1, 0, WNOHANG) == 0) usleep(1000);
    supervise(seed);
    kill_all(seed);
    for (int w = 0; w < WORKERS; w++)
        for (int i = 0; i < THREADS; i++) calls += board->threads[w][i].calls, successes += board->threads[w][i].successes;
    if (board->has_changed_settings) restore_settings();
    remove_objects("/proc/sysvipc/shm", SYS_shmctl);
    remove_objects("/proc/sysvipc/sem", SYS_semctl);
    remove_objects("/proc/sysvipc/msg", SYS_msgctl);
    CALL(mq_unlink, "queue");
    remove_files();
}

int main(int count, char **arguments) {
    if (count < 5 || !is_isolated_guest()) {
        fputs("usage: fuzzer SEED SECONDS MEMORY DIRECTORY..., as the first process of a guest without a network card\n", stderr);
        return 2;
    }
    setvbuf(stdout, 0, _IOLBF, 0);
    CALL(rt_sigprocmask, SIG_SETMASK, &(long){-1}, 0, 8);
    prctl(PR_SET_CHILD_SUBREAPER, 1);
    board = mmap(0, sizeof *board, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    ftw("/proc/sys", note_setting, 8);
    is_failing = !strcmp(arguments[3], "failing"), is_scarce = !strcmp(arguments[3], "scarce");
    if (is_scarce) take_most_memory();
    uint64_t first = strtoull(arguments[1], 0, 10), seed = first;
    long end_ms = now_ms() + 1000 * atol(arguments[2]);
    do run_round(seed, arguments[4 + seed % (count - 4)]);
    while (++seed, now_ms() < end_ms);
    long shortages = is_scarce ? board->squeezes : injected_failures();
    printf("done: %lu rounds, %ld calls, %ld successes, %ld shortages\n", seed - first, calls, successes, shortages);
    return 0;
}
