// Reads a file through a mapping, and checks meanwhile that it can still fork and write.
#include <fcntl.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

int main(int count, char **arguments) {
    static char piece[64 << 10];
    int file = open(arguments[1], O_RDONLY), other = creat("/other", 0600), status;
    long bytes = lseek(file, 0, SEEK_END);
    volatile char *mapped = mmap(0, bytes, PROT_READ, MAP_SHARED, file, 0);
    for (long at = 0; at < bytes; at += 4096) {
        if (mapped[at] != 0) return puts("wrong");
        if (at % (512 << 10) != 0) continue;
        if (write(other, piece, sizeof piece) != sizeof piece) return printf("write at %ld: %m\n", at);
        int child = vfork();
        if (child == 0) _exit(0);
        if (child < 0 || wait(&status) < 0) return printf("fork at %ld: %m\n", at);
    }
    puts("read");
}
