// Writes many small files of a volume, and then reads a file that is larger than the memory.
enum { FILES = 6000 };

static int numbered(int number) {
    char name[32];
    sprintf(name, "/data/%d", number);
    return open(name, O_CREAT | O_RDWR, 0600);
}

int main(void) {
    for (int i = 0; i < FILES; i++) {
        int file = numbered(i);
        assert(write(file, &i, sizeof i) == sizeof i && (i % 1000 != 999 || !syncfs(file)) && !close(file));
    }
    for (int i = 0; i < FILES; i += 100) {
        unsigned char is_cached;
        assert(!mincore(map(0, PAGE, MAP_SHARED, numbered(i)), PAGE, &is_cached) && is_cached & 1);
    }
    int large = numbered(FILES), value;
    char *buffer = map(0, MIB, MAP_PRIVATE, -1);
    assert(pwrite(large, "", 1, 280 * MIB) == 1 && !fsync(large));
    for (int mib = 0; mib < 280; mib++) assert(read(large, buffer, MIB) == MIB);
    for (int i = 0; i < FILES; i += 31) assert(read(numbered(i), &value, sizeof value) == sizeof value && value == i);
}
