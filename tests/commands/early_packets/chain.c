// Two services that notice if either forgets or invents a packet. Each message has a fresh nonce, and both fold all
// messages into a hash. A guest that went back to another moment than its neighbour would draw other nonces.
//
//   chain back     answers on port 7001, and now and then flushes its hash to its volume
//   chain front    for each request on port 7000, exchanges ROUND_TRIPS messages with `back`
//
// A request has the hash of the last answer, and an answer has the new one. A message that does not fit ends its connection.
#include <fcntl.h>
#include <netdb.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

// An answer or a write flushes both logs together. Only the flushes in between leave one log ahead of the other.
enum { ROUND_TRIPS = 500, FLUSH_EVERY = 1300 };

struct message {
    uint64_t hash, nonce;
};

static uint64_t hash;

static void fold(uint64_t nonce) { hash = (hash ^ nonce) * 0x9e3779b97f4a7c15 + 1; }

static void put(int socket, uint64_t nonce) {
    if (write(socket, &(struct message){hash, nonce}, sizeof(struct message)) < 0) exit(0);
    fold(nonce);
}

static void say(int socket) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    put(socket, now.tv_sec * 1000000000ull + now.tv_nsec);
}

static struct message get(int socket, uint64_t expected) {
    struct message got;
    if (recv(socket, &got, sizeof got, MSG_WAITALL) != sizeof got) exit(0);
    if (got.hash != expected) exit(puts("a contradiction"));
    return got;
}

static void back(int client) {
    int file = open("/data/hash", O_WRONLY | O_CREAT, 0644);
    for (int count = 1;; count++) {
        fold(get(client, hash).nonce);
        if (count % FLUSH_EVERY == 0 && (pwrite(file, &hash, sizeof hash, 0) < 0 || fsync(file))) exit(puts("no volume"));
        say(client);
    }
}

static void front(int client) {
    struct addrinfo *found, wanted = {.ai_family = AF_INET, .ai_socktype = SOCK_STREAM};
    int server = socket(AF_INET, SOCK_STREAM, 0);
    if (getaddrinfo("back", "7001", &wanted, &found) || connect(server, found->ai_addr, found->ai_addrlen)) exit(0);
    setsockopt(server, SOL_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    for (uint64_t answered = 0;;) {
        get(client, answered);
        for (int trip = 0; trip < ROUND_TRIPS; trip++) {
            say(server);
            fold(get(server, hash).nonce);
        }
        answered = hash;
        if (write(client, &answered, sizeof answered) < 0) exit(0);
    }
}

int main(int count, char **words) {
    int is_front = count > 1 && !strcmp(words[1], "front"), listener = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in address = {AF_INET, htons(is_front ? 7000 : 7001)};
    if (bind(listener, (struct sockaddr *)&address, sizeof address) || listen(listener, 8)) return 1;
    signal(SIGCHLD, SIG_IGN);
    for (int client;; close(client)) {
        if ((client = accept(listener, 0, 0)) >= 0 && !fork()) is_front ? front(client) : back(client);
    }
}
