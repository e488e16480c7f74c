/* The Linux program in the stored files: prints /greeting, then every line of its input with the number of lines so
 * far. With a volume at /data, it adds a mark there at each boot, prints all marks, and adds each line too.
 * A line that begins with `?` prints /greeting again. With a volume at /large, it takes more space than that has at
 * first, adds a mark behind it at each boot, and prints those marks too.
 * It has no C library, so that the files hold only the project's own code. */

enum { READ = 0, WRITE = 1, OPEN = 2, LSEEK = 8, EXIT = 60, FSYNC = 74, FALLOCATE = 285 };
enum { APPEND_OR_CREATE = 02101 };
#define LARGE_BYTES (11L << 30)

static long call4(long number, long first, long second, long third, long fourth) {
    register long r10 __asm__("r10") = fourth;
    __asm__ volatile("syscall" : "+a"(number) : "D"(first), "S"(second), "d"(third), "r"(r10) : "rcx", "r11", "memory");
    return number;
}

static long call(long number, long first, long second, long third) { return call4(number, first, second, third, 0); }

static void print(const char *path, long from) {
    static char text[256];
    long file = call(OPEN, (long)path, 0, 0);
    call(LSEEK, file, from, 0);
    call(WRITE, 1, (long)text, call(READ, file, (long)text, sizeof text));
}

void _start(void) {
    static char line[256];
    long length;
    print("/greeting", 0);
    long marks = call(OPEN, (long)"/data/marks", APPEND_OR_CREATE, 0644);
    if (marks >= 0) {
        call(WRITE, marks, (long)"booted\n", 7);
        call(FSYNC, marks, 0, 0);
        print("/data/marks", 0);
    }
    long large = call(OPEN, (long)"/large/marks", APPEND_OR_CREATE, 0644);
    if (large >= 0 && call4(FALLOCATE, large, 0, 0, LARGE_BYTES) == 0) {
        call(WRITE, large, (long)"grown\n", 6);
        call(FSYNC, large, 0, 0);
        print("/large/marks", LARGE_BYTES);
    }
    line[0] = '0';
    line[1] = ' ';
    while ((length = call(READ, 0, (long)(line + 2), sizeof line - 2)) > 0) {
        line[0]++;
        if (line[2] == '?') print("/greeting", 0);
        if (marks >= 0) {
            call(WRITE, marks, (long)(line + 2), length);
            call(FSYNC, marks, 0, 0);
        }
        call(WRITE, 1, (long)line, length + 2);
    }
    call(EXIT, 0, 0, 0);
}
