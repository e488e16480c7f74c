// Raw sockets of TCP see the segments on the loopback device, and can send their own. This also passes on Linux.
#include <arpa/inet.h>
#include <assert.h>
#include <netinet/ip.h>
#include <netinet/tcp.h>
#include <string.h>
#include <unistd.h>

static struct { struct iphdr ip; struct tcphdr tcp; char rest[100]; } packet;

// Receives the next segment with these flags, and returns its packet's length.
static int next(int raw, int flags) {
    for (;;) {
        int length = read(raw, &packet, sizeof packet);
        assert(length == ntohs(packet.ip.tot_len) && packet.ip.protocol == IPPROTO_TCP);
        if (packet.tcp.th_flags == flags) return length;
    }
}

int main(void) {
    int raw = socket(AF_INET, SOCK_RAW, IPPROTO_TCP);
    int server = socket(AF_INET, SOCK_STREAM, 0), client = socket(AF_INET, SOCK_STREAM, 0);
    struct sockaddr_in name = {AF_INET, htons(80), {htonl(INADDR_LOOPBACK)}};
    assert(raw >= 0 && !bind(server, (void *)&name, sizeof name) && !listen(server, 8));
    assert(!connect(client, (void *)&name, sizeof name) && write(client, "hello", 5) == 5);
    int length = next(raw, TH_PUSH | TH_ACK);
    assert(ntohs(packet.tcp.dest) == 80 && !memcmp((char *)&packet + length - 5, "hello", 5));

    // The checksum is right only for the second of these.
    for (int port = 1; port <= 2; port++) {
        struct tcphdr syn = {.source = htons(port), .dest = htons(80), .doff = 5, .syn = 1, .check = htons(0xb18e)};
        assert(sendto(raw, &syn, sizeof syn, 0, (void *)&name, sizeof name) == sizeof syn);
    }
    next(raw, TH_SYN | TH_ACK);
    assert(ntohs(packet.tcp.dest) == 2 && ntohl(packet.tcp.ack_seq) == 1);
}
