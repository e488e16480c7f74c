// Does what its first argument names, for tests/guests/linux_files.rs.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

#define MUST(call)                                                                                                     \
    if ((call) < 0) perror(#call), exit(1)

static char bytes[64 << 10];

// Prints the names of a file's attributes, with the lengths of their values.
static void attributes(const char *path) {
    int length;
    MUST(length = listxattr(path, bytes, sizeof bytes));
    for (char *name = bytes; name < bytes + length; name += strlen(name) + 1)
        printf("%s: %s %ld\n", path, name, getxattr(path, name, 0, 0));
}

static void capabilities(void) {
    FILE *status = fopen("/proc/self/status", "r");
    while (fgets(bytes, sizeof bytes, status))
        if (!strncmp(bytes, "CapEff", 6)) fputs(bytes, stdout);
}

// The hole is punched into data that are partly on the disk, and partly only in the cache.
static void store(void) {
    int file;
    memset(bytes, 'x', sizeof bytes);
    MUST(file = open(".", O_TMPFILE | O_RDWR, 0644));
    MUST(write(file, bytes, sizeof bytes));
    MUST(fsync(file));
    MUST(write(file, bytes, sizeof bytes));
    MUST(fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, 1000, 100000));
    MUST(fsetxattr(file, "user.small", bytes, 3, 0));
    MUST(fsetxattr(file, "user.large", bytes, 700, 0));
    MUST(linkat(file, "", AT_FDCWD, "first", AT_EMPTY_PATH));
    MUST(mkdir("kept", 0755));
    MUST(renameat2(AT_FDCWD, "first", AT_FDCWD, "kept", RENAME_EXCHANGE));
    MUST(close(file));
}

static void load(void) {
    FILE *file = fopen("kept", "r");
    long at = 0;
    for (int byte, before = 'x'; (byte = getc(file)) != EOF; before = byte, at++)
        if (byte != before) printf("%d from %ld\n", byte, at);
    printf("%ld bytes\n", at);
    attributes("kept");
}

// Uses up the memory in three ways, and frees it again.
static void fill(void) {
    int file, count = 0, ends[2];
    MUST(file = open("/tmp/large", O_CREAT | O_WRONLY, 0644));
    while (write(file, bytes, sizeof bytes) > 0) {}
    printf("data: %s\n", strerrorname_np(errno));
    MUST(ftruncate(file, lseek(file, 0, SEEK_END) - (1 << 20)));
    do sprintf(bytes, "/tmp/%0200d", count++);
    while (!mkdir(bytes, 0755));
    printf("names: %s\n", strerrorname_np(errno));
    MUST(setrlimit(RLIMIT_NOFILE, &(struct rlimit){100000, 100000}));
    while (!pipe(ends) && write(ends[1], bytes, sizeof bytes) > 0) {}
    printf("pipes: %s\n", strerrorname_np(errno));
    MUST(close_range(3, ~0u, 0));
    MUST(unlink("/tmp/large"));
    MUST(write(creat("/tmp/again", 0644), bytes, sizeof bytes));
}

// Makes children that each need a table of 16 MB for their descriptors.
static void tables(void) {
    MUST(setrlimit(RLIMIT_NOFILE, &(struct rlimit){1 << 20, 1 << 20}));
    MUST(dup2(0, (1 << 20) - 1));
    for (int child; (child = fork()) >= 0;)
        while (!child) pause();
    printf("fork: %s\n", strerrorname_np(errno));
}

int main(int count, char **arguments) {
    if (!strcmp(arguments[1], "store")) store();
    else if (!strcmp(arguments[1], "load")) load();
    else if (!strcmp(arguments[1], "fill")) fill();
    else if (!strcmp(arguments[1], "tables")) tables();
    else if (!strcmp(arguments[1], "capabilities")) capabilities();
    for (int index = 2; index < count; index++) attributes(arguments[index]);
    return 0;
}
