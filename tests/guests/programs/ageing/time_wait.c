// Connects again and again from one port to a server that closes first.
#include <netinet/in.h>

static int bound(struct sockaddr_in *at) {
    int file = socket(AF_INET, SOCK_STREAM, 0);
    assert(!setsockopt(file, SOL_SOCKET, SO_REUSEADDR, &(int){1}, sizeof(int)));
    assert(!bind(file, (void *)at, sizeof *at) && !getsockname(file, (void *)at, &(socklen_t){sizeof *at}));
    return file;
}

static long resets_sent(void) {
    char text[8192] = "";
    int file = open("/proc/net/snmp", O_RDONLY);
    assert(read(file, text, sizeof text - 1) > 0 && !close(file));
    char *name = strstr(text, "Tcp:"), *value = strstr(name + 1, "Tcp:");
    while (strncmp(name, "OutRsts", 7)) name = strchr(name, ' ') + 1, value = strchr(value, ' ') + 1;
    return atol(value);
}

int main(void) {
    struct sockaddr_in to = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}}, from = to;
    int listener = bound(&to);
    assert(!listen(listener, 1));
    for (int round = 0; round < 100; round++) {
        int client = bound(&from);
        assert(!connect(client, (void *)&to, sizeof to));
        // A SYN that is taken for an old one gets an ACK, which the client resets.
        assert(resets_sent() == 0);
        assert(!close(accept(listener, 0, 0)) && !read(client, &(char){0}, 1) && !close(client));
    }
}
