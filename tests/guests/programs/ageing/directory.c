// Reads large directories: many times at once, from a saved position, and while their names change.
#include <ctype.h>
#include <dirent.h>

enum { NAMES = 3000 };

// Returns one of the readers.
static DIR *read_in_parts(const char *path) {
    char name[256];
    long before = kernel_kib();
    DIR *reader;
    for (int i = 0; i < 40; i++) assert((reader = opendir(path)) && readdir(reader));
    assert(kernel_kib() < before + 2000);

    for (int i = 0; i < NAMES / 2; i++) assert(readdir(reader));
    long middle = telldir(reader);
    strcpy(name, readdir(reader)->d_name);
    while (readdir(reader)) {}
    seekdir(reader, middle);
    assert(!strcmp(readdir(reader)->d_name, name));

    rewinddir(reader);
    return reader;
}

static DIR *fill(const char *path) {
    char name[256];
    assert(!chdir(path) && !close(creat("file", 0600)));
    for (int i = 0; i < NAMES; i++) sprintf(name, "%0250d", i), assert(!link("file", name));
    return read_in_parts(".");
}

// Each name that is a number must come once, and is then passed to `change`.
static void read_all(DIR *reader, int first, int (*change)(const char *)) {
    char seen[NAMES] = {0}, dots = 0;
    for (struct dirent *entry; (entry = readdir(reader));) {
        int index = atoi(entry->d_name) - first;
        dots += entry->d_name[0] == '.';
        if (isdigit(entry->d_name[0]) && index >= 0) assert(!seen[index]++ && !change(entry->d_name));
    }
    assert(dots == 2 && !memchr(seen, 0, NAMES));
    rewinddir(reader);
}

static int close_named(const char *name) { return close(atoi(name)); }
static int shorten(const char *name) { return rename(name, name + 1); }

static int replace_another(const char *name) {
    char other[256];
    sprintf(other, "%0250d", NAMES - 1 - atoi(name));
    return mknod("new", S_IFREG, 0) || rename("new", other);
}

int main(void) {
    read_all(fill("/data"), 0, unlink);
    DIR *in_memory = fill("/tmp");
    read_all(in_memory, 0, replace_another), read_all(in_memory, 0, shorten), read_all(in_memory, 0, unlink);
    allow_descriptors();
    for (int i = 0; i < NAMES; i++) OK(dup2(0, 1000 + i));
    read_all(read_in_parts("/proc/self/fd"), 1000, close_named);
}
