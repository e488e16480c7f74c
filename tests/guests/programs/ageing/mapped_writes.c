// Writes a page that has been synced before, closes its file, and uses more files than the cache keeps.
static void write_page(const char *path) {
    int file = creat(path, 0600);
    assert(write(file, "a", 1) == 1 && !fsync(file) && !close(file));
}

static int is_cached(const char *path) {
    unsigned char state;
    OK(mincore(map(0, PAGE, MAP_SHARED, open(path, O_RDWR)), PAGE, &state));
    return state & 1;
}

int main(void) {
    write_page("/data/used"), write_page("/data/unused");
    char name[32], byte;
    int file = open("/data/mapped", O_CREAT | O_RDWR, 0600);
    assert(!ftruncate(file, PAGE));
    char *page = map(0, PAGE, MAP_SHARED, file);
    *page = 1;
    assert(!fsync(file));
    *page = 2;
    assert(!munmap(page, PAGE) && !close(file));
    for (int i = 0; i < 17000; i++) {
        sprintf(name, "/data/%d", i), assert(!close(open(name, O_CREAT, 0600)));
        if (i == 8000) OK(access("/data/used", F_OK));
    }
    assert(is_cached("/data/used") && !is_cached("/data/unused"));
    assert(read(open("/data/mapped", O_RDONLY), &byte, 1) == 1 && byte == 2);
}
