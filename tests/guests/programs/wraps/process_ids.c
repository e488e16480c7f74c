// Process numbers wrap, and a new process gets nothing that was meant for an earlier one with its number.
#include <pty.h>
#include <sys/syscall.h>

// Starts a process that leads a group, with the first free number from `id` on.
static int spawn_from(int id) {
    int file = open("/proc/sys/kernel/ns_last_pid", O_WRONLY);
    assert(dprintf(file, "%d", id - 1) > 0 && !close(file));
    int child = fork();
    while (!child) pause();
    assert(!setpgid(child, child));
    return child;
}

// The signal of which it dies. One that is pending comes before a real-time signal.
static int end(int child) {
    int status;
    assert(!kill(child, SIGRTMAX) && waitpid(child, &status, 0) == child);
    return WTERMSIG(status);
}

static void numbers_in_use_are_skipped(void) {
    int highest = number_in("/proc/sys/kernel/pid_max", "") - 1;
    assert(spawn_from(highest) == highest && spawn_from(highest) == 300 && spawn_from(highest) == 301);
    char path[32];
    sprintf(path, "/proc/%d/status", highest);
    assert(number_in(path, "\nPid:") == highest);
    end(highest), end(300), end(301);
}

static void a_pidfd_keeps_its_process(void) {
    int file = syscall(SYS_pidfd_open, spawn_from(400), 0);
    end(400);
    assert(spawn_from(400) == 400);
    assert(waitid(P_PIDFD, file, &(siginfo_t){}, WEXITED | WNOHANG) == -1 && errno == ECHILD);
    end(400);
}

static void the_owner_of_a_file_has_no_heir(void) {
    int ends[2];
    assert(!pipe(ends) && !fcntl(ends[0], F_SETOWN, spawn_from(500)) && !fcntl(ends[0], F_SETFL, O_ASYNC));
    end(500);
    int next = spawn_from(500);
    assert(write(ends[1], "", 1) == 1 && !usleep(1000) && end(next) == SIGRTMAX);
    assert(!close(ends[0]) && spawn_from(500) == 500);
    end(500);
}

static void the_foreground_group_has_no_heir(void) {
    int master, slave;
    assert(!openpty(&master, &slave, 0, 0, 0) && setsid() > 0 && !ioctl(slave, TIOCSCTTY, 0));
    assert(!tcsetpgrp(slave, spawn_from(600)));
    end(600);
    int next = spawn_from(600);
    assert(write(master, "\3", 1) == 1 && end(next) == SIGRTMAX);
}

int main(void) {
    // The first process cannot begin a session.
    int status;
    if (fork()) return wait(&status) < 0 || status;
    numbers_in_use_are_skipped();
    a_pidfd_keeps_its_process();
    the_owner_of_a_file_has_no_heir();
    the_foreground_group_has_no_heir();
}
