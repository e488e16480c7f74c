/* The Linux program in the stored files: prints /greeting, then every line of its input with the number of lines so
 * far. With a volume at /data, it adds a mark there at each boot, prints all marks, and adds each line too.
 * A line that begins with `?` prints /greeting again.
 * It has no C library, so that the files hold only the project's own code. */

enum { READ = 0, WRITE = 1, OPEN = 2, EXIT = 60, FSYNC = 74 };
enum { APPEND_OR_CREATE = 02101 };

static long call(long number, long first, long second, long third) {
    __asm__ volatile("syscall" : "+a"(number) : "D"(first), "S"(second), "d"(third) : "rcx", "r11", "memory");
    return number;
}

static void print(const char *path) {
    static char text[256];
    call(WRITE, 1, (long)text, call(READ, call(OPEN, (long)path, 0, 0), (long)text, sizeof text));
}

void _start(void) {
    static char line[256];
    long length;
    print("/greeting");
    long marks = call(OPEN, (long)"/data/marks", APPEND_OR_CREATE, 0644);
    if (marks >= 0) {
        call(WRITE, marks, (long)"booted\n", 7);
        call(FSYNC, marks, 0, 0);
        print("/data/marks");
    }
    line[0] = '0';
    line[1] = ' ';
    while ((length = call(READ, 0, (long)(line + 2), sizeof line - 2)) > 0) {
        line[0]++;
        if (line[2] == '?') print("/greeting");
        if (marks >= 0) {
            call(WRITE, marks, (long)(line + 2), length);
            call(FSYNC, marks, 0, 0);
        }
        call(WRITE, 1, (long)line, length + 2);
    }
    call(EXIT, 0, 0, 0);
}
