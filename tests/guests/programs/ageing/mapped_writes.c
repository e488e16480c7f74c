// Writes a page that has been synced before, closes its file, and uses more files than the cache keeps.
int main(void) {
    char name[32], byte;
    int file = open("/data/mapped", O_CREAT | O_RDWR, 0600);
    assert(!ftruncate(file, PAGE));
    char *page = map(0, PAGE, MAP_SHARED, file);
    *page = 1;
    assert(!fsync(file));
    *page = 2;
    assert(!munmap(page, PAGE) && !close(file));
    for (int i = 0; i < 17000; i++) sprintf(name, "/data/%d", i), assert(!close(open(name, O_CREAT, 0600)));
    assert(read(open("/data/mapped", O_RDONLY), &byte, 1) == 1 && byte == 2);
}
