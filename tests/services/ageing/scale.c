// The guest of scale.rs. `files COUNT` and `names COUNT` work on /data, and `dirty` keeps writing to its
// memory, and adds page tables for each client. Then it echoes bytes at port 7000.

#define _GNU_SOURCE
#include <assert.h>
#include <dirent.h>
#include <fcntl.h>
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

static char path[300];

static char *file(int number) {
    sprintf(path, "%d/%d", number / 100, number);
    return path;
}

// Writes, reads and deletes small files, a hundred in each directory.
static void files(int count) {
    for (int i = 0; i < count; i++) {
        if (i % 100 == 0) assert(!mkdir(strtok(file(i), "/"), 0700));
        int made = creat(file(i), 0600);
        assert(write(made, &i, sizeof i) == sizeof i && !close(made));
    }
    sync();
    for (int i = 0, value; i < count; i++) {
        int found = open(file(i), O_RDONLY);
        assert(read(found, &value, sizeof value) == sizeof value && value == i && !close(found) && !unlink(path));
    }
}

// Fills one directory, and empties it while reading it. With longer names, ext4's index would be full.
static void names(int count) {
    assert(!mkdir("all", 0700) && !chdir("all"));
    for (int i = 0; i < count; i++) {
        sprintf(path, "%08d", i);
        assert(!mknod(path, S_IFREG | 0600, 0));
    }
    sync();
    DIR *directory = opendir(".");
    for (struct dirent *entry; (entry = readdir(directory));) count -= !unlink(entry->d_name);
    assert(count == 0);
}

// Changes pages faster than they are copied, so that many are left for a snapshot's pause.
static void dirty(void) {
    static volatile char pages[16384][4096];
    for (unsigned i = 0;; i++) pages[i % 16384][0] = 1;
}

static void add_page_tables(void) {
    char *sparse = mmap(0, 1 << 30, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE, -1, 0);
    assert(sparse != MAP_FAILED);
    for (int at = 0; at < 1 << 30; at += 2 << 20) sparse[at] = 1;
}

int main(int count, char **words) {
    if (count == 2 && !fork()) dirty();
    if (count == 3) {
        assert(!chdir("/data"));
        (strcmp(words[1], "files") ? names : files)(atoi(words[2]));
        sync();
    }
    struct sockaddr_in address = {AF_INET, htons(7000)};
    int listener = socket(AF_INET, SOCK_STREAM, 0), poller = epoll_create1(0);
    struct epoll_event event = {EPOLLIN, {.fd = listener}};
    assert(!bind(listener, (void *)&address, sizeof address) && !listen(listener, 128));
    assert(!epoll_ctl(poller, EPOLL_CTL_ADD, listener, &event) && write(2, "ready\n", 6) == 6);
    for (char byte; epoll_wait(poller, &event, 1, -1) == 1;) {
        if (event.data.fd == listener) {
            event.data.fd = accept(listener, 0, 0);
            if (count == 2) add_page_tables();
            assert(!epoll_ctl(poller, EPOLL_CTL_ADD, event.data.fd, &event));
        } else if (read(event.data.fd, &byte, 1) != 1 || write(event.data.fd, &byte, 1) != 1) {
            close(event.data.fd);
        }
    }
    return 1;
}
