// Reads a large directory of a volume: many times at once, from a saved position, and while its names are removed.
#include <dirent.h>

enum { NAMES = 3000 };

int main(void) {
    char name[256], seen[NAMES] = {0};
    assert(!chdir("/data") && !close(creat("file", 0600)));
    for (int i = 0; i < NAMES; i++) sprintf(name, "%0250d", i), assert(!link("file", name));
    long before = kernel_kib();
    DIR *reader;
    for (int i = 0; i < 40; i++) assert((reader = opendir(".")) && readdir(reader));
    assert(kernel_kib() < before + 2000);

    for (int i = 0; i < NAMES / 2; i++) assert(readdir(reader));
    long middle = telldir(reader);
    strcpy(name, readdir(reader)->d_name);
    while (readdir(reader)) {}
    seekdir(reader, middle);
    assert(!strcmp(readdir(reader)->d_name, name));

    int dots = 0;
    rewinddir(reader);
    for (struct dirent *entry; (entry = readdir(reader));) {
        dots += entry->d_name[0] == '.';
        if (entry->d_name[0] == '0') assert(!seen[atoi(entry->d_name)]++ && !unlink(entry->d_name));
    }
    assert(dots == 2 && !memchr(seen, 0, NAMES));
}
