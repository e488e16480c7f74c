// A deleted file keeps its contents while it is open or mapped, and its space is free as soon as that ends.
#include <sys/statvfs.h>

static long free_mib(void) {
    struct statvfs space;
    OK(statvfs("/data", &space));
    return space.f_bfree * space.f_bsize / MIB;
}

static int nameless(void) {
    int file = OK(open("/data", O_TMPFILE | O_RDWR, 0600));
    assert(!fallocate(file, 0, 0, 8 * MIB) && write(file, "x", 1) == 1);
    return file;
}

int main(void) {
    long before = free_mib();
    int closed = nameless(), mapped = nameless(), linked = nameless();
    char *bytes = map(0, 8 * MIB, MAP_SHARED, mapped), first;
    OK(linkat(linked, "", AT_FDCWD, "/data/linked", AT_EMPTY_PATH));
    assert(!close(mapped) && !close(linked) && free_mib() == before - 24);
    assert(!close(closed) && free_mib() == before - 16);
    assert(bytes[0] == 'x' && !bytes[4 * MIB]++ && !msync(bytes, 8 * MIB, MS_SYNC));
    assert(!munmap(bytes, 8 * MIB) && free_mib() == before - 8);
    linked = OK(open("/data/linked", O_RDONLY));
    assert(!unlink("/data/linked") && read(linked, &first, 1) == 1 && first == 'x');
    assert(!close(linked) && free_mib() == before);
}
