// Sends something and ends at once, without closing anything:
//   last_words answer     60,000 bytes to a client that has sent one
//   last_words farewell   the same, when it gets SIGTERM
//   last_words datagram   a datagram to a neighbour whose hardware address is unknown; this socket is closed
//   last_words burst N    N broadcast datagrams of 1,400 bytes
#include <arpa/inet.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static char answer[60000];

int main(int count, char **words) {
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(6379)};
    struct sockaddr *any = (struct sockaddr *)&address;
    if (count == 3 && !strcmp(words[1], "datagram")) {
        int sender = socket(AF_INET, SOCK_DGRAM, 0);
        address.sin_addr.s_addr = inet_addr(words[2]);
        return sendto(sender, "last words", 10, 0, any, sizeof address) != 10 || close(sender);
    }
    if (count == 3 && !strcmp(words[1], "burst")) {
        int sender = socket(AF_INET, SOCK_DGRAM, 0), yes = 1;
        address.sin_addr.s_addr = INADDR_BROADCAST;
        if (setsockopt(sender, SOL_SOCKET, SO_BROADCAST, &yes, sizeof yes)) return 1;
        for (int left = atoi(words[2]); left > 0; left--)
            if (sendto(sender, answer, 1400, 0, any, sizeof address) != 1400) return 1;
        return 0;
    }
    sigset_t term;
    sigemptyset(&term);
    sigaddset(&term, SIGTERM);
    sigprocmask(SIG_BLOCK, &term, NULL);
    int listener = socket(AF_INET, SOCK_STREAM, 0);
    if (count != 2 || bind(listener, any, sizeof address) || listen(listener, 1)) return 1;
    dprintf(1, "listening\n");
    int client = accept(listener, NULL, NULL);
    if (read(client, answer, 1) != 1) return 1;
    dprintf(1, "asked\n");
    if (!strcmp(words[1], "farewell")) sigwaitinfo(&term, NULL);
    memset(answer, 'x', sizeof answer);
    if (write(client, answer, sizeof answer) != sizeof answer) return 1;
    return 0;
}
