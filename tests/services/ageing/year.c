// Echoes bytes. Now and then it prints a line, and flushes a block of a file that does not grow.
// With an argument, it only prints that file.
#include <fcntl.h>
#include <netinet/in.h>
#include <stdio.h>
#include <sys/epoll.h>
#include <unistd.h>

int main(int argc, char **argv) {
    static char block[4096];
    if (argc > 1) return write(1, block, read(open(argv[1], O_RDONLY), block, sizeof block)) <= 0;
    struct sockaddr_in address = {AF_INET, htons(7000)};
    int server = socket(AF_INET, SOCK_STREAM, 0), poll = epoll_create1(0);
    int file = open("/data/file", O_CREAT | O_WRONLY | O_DSYNC, 0600);
    if (file < 0 || bind(server, (void *)&address, sizeof address) || listen(server, 64)) return 1;
    struct epoll_event event = {EPOLLIN, {.fd = server}};
    epoll_ctl(poll, EPOLL_CTL_ADD, server, &event);
    for (long count = 1;; count++) {
        if (epoll_wait(poll, &event, 1, -1) != 1) continue;
        if (event.data.fd == server) {
            event.data.fd = accept(server, 0, 0);
            epoll_ctl(poll, EPOLL_CTL_ADD, event.data.fd, &event);
            continue;
        }
        ssize_t length = read(event.data.fd, block, sizeof block);
        if (length <= 0 || send(event.data.fd, block, length, MSG_NOSIGNAL) != length) close(event.data.fd);
        if (count % 64 == 0) dprintf(1, "%01000ld\n", count);
        if (count % 256 == 0 && pwrite(file, block, sizeof block, count / 256 % 16 * sizeof block) < 0) return 1;
    }
}
