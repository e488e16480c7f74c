// churn DIR SEED COUNT: makes random changes below DIR. churn DIR [times]: prints all that is there.
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/xattr.h>
#include <unistd.h>

static uint64_t state;
static char bytes[1 << 16];

static unsigned below(unsigned end) {
    state = state * 6364136223846793005u + 1442695040888963407u;
    return (state >> 33) % end;
}

// Few names, so that changes meet. The image has some of them.
static void choose(char *path) {
    for (int depth = below(3); depth > 0; depth--) path += sprintf(path, "d%u/", below(3));
    below(5) ? sprintf(path, "f%u", below(5)) : sprintf(path, "d%u", below(3));
}

static void change(void) {
    char path[32], other[32];
    choose(path), choose(other);
    unsigned kind = below(16), at = below(1 << 16), length = 1 + below(below(2) ? 100 : 40000), value = below(256);
    struct stat old;
    int is_file = !lstat(path, &old) && S_ISREG(old.st_mode), is_new = lstat(path, &old);
    int file = is_file || (is_new && kind < 3 && !strchr(strrchr(path, '/') ?: path, 'd')) ? open(path, O_RDWR | O_CREAT, 0644) : -1;
    for (unsigned index = 0; index < length; index++) bytes[index] = value + index / 7;
    char *mapped;
    switch (kind) {
    case 0 ... 2: pwrite(file, bytes, length, at); break;
    case 3: ftruncate(file, at); break;
    case 4: fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, at, length); break;
    case 5:
        if (is_file && old.st_size && (mapped = mmap(0, old.st_size, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) != MAP_FAILED) {
            // A read comes first, so that the write finds the page mapped.
            *(volatile char *)&mapped[at % old.st_size] += value;
            munmap(mapped, old.st_size);
        }
        break;
    case 6 ... 8: rename(path, other); break;
    case 9: link(path, other); break;
    case 10: remove(path); break;
    case 11: mkdir(path, 0755); break;
    case 12: value % 2 ? symlink("/nowhere/at/all", path) : mkfifo(path, 0600); break;
    case 13: fchmod(file, 0600 | (value & 077)); break;
    case 14: fsetxattr(file, "user.note", bytes, 1 + value % 32, 0); break;
    case 15: renameat2(AT_FDCWD, path, AT_FDCWD, other, RENAME_EXCHANGE); break;
    }
    close(file);
}

static uint64_t hash(uint64_t sum, ssize_t length) {
    for (ssize_t index = 0; index < length; index++) sum = (sum ^ (unsigned char)bytes[index]) * 1099511628211u;
    return sum;
}

static void list(const char *path, int has_times) {
    struct stat it;
    if (lstat(path, &it)) perror(path), exit(1);
    uint64_t sum = hash(1, S_ISLNK(it.st_mode) ? readlink(path, bytes, 99) : lgetxattr(path, "user.note", bytes, 99));
    int file = S_ISREG(it.st_mode) ? open(path, O_RDONLY) : -1;
    for (ssize_t length; (length = read(file, bytes, sizeof bytes)) > 0;) sum = hash(sum, length);
    printf("%s %o %lx", path, it.st_mode, sum);
    if (!S_ISDIR(it.st_mode)) printf(" %lu %ld", it.st_nlink, it.st_size);
    if (has_times) {
        printf(" %lu %u:%u", it.st_nlink, it.st_uid, it.st_gid);
        printf(" %ld.%ld %ld.%ld", it.st_mtim.tv_sec, it.st_mtim.tv_nsec, it.st_ctim.tv_sec, it.st_ctim.tv_nsec);
        printf(" %ld %ld", lseek(file, 0, SEEK_DATA), lseek(file, 0, SEEK_HOLE));
    }
    close(file), puts("");
    struct dirent **names;
    for (int count = S_ISDIR(it.st_mode) ? scandir(path, &names, 0, alphasort) : 0, index = 2; index < count; index++) {
        char *inner;
        asprintf(&inner, "%s/%s", path, names[index]->d_name);
        list(inner, has_times);
    }
}

int main(int count, char **arguments) {
    umask(022);
    if (chdir(arguments[1])) return perror(arguments[1]), 1;
    if (count < 4) return list(".", count == 3), 0;
    state = strtoull(arguments[2], 0, 10);
    for (int left = atoi(arguments[3]); left > 0; left--) change();
}
