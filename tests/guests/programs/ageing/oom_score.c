// Sets oom_score_adj, and then uses up the memory.
static int adjust(const char *value) {
    return write(open("/proc/self/oom_score_adj", O_WRONLY | O_TRUNC), value, strlen(value)) < 0 ? errno : 0;
}

int main(void) {
    assert(adjust("1001") == EINVAL && adjust("x") == EINVAL && !adjust("10\n"));
    int status, file = open("/proc/self/oom_score_adj", O_WRONLY);
    pid_t child = fork();
    if (!child) {
        assert(number_in("/proc/self/oom_score_adj", "") == 10);
        assert(!adjust("1000") && number_in("/proc/self/oom_score", "") > 1300);
        assert(!setuid(1) && write(file, "-1", 2) < 0 && errno == EACCES && write(file, "20", 2) == 2);
        memset(map(0, 40 * MIB, MAP_PRIVATE, -1), 1, 40 * MIB);
        return raise(SIGSTOP);
    }
    assert(waitpid(child, &status, WUNTRACED) == child && WIFSTOPPED(status));
    while (!waitpid(child, &status, WNOHANG)) memset(map(0, MIB, MAP_PRIVATE, -1), 1, MIB);
    assert(WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL);
}
