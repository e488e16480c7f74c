// Reads every option of sockets, IP and TCP, and writes it back, as client libraries do.
#include "case.h"
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <sys/socket.h>

enum { TCP4 = 1, CONNECTED = 2, UDP4 = 4, TCP6 = 8, UDP6 = 16, UNIX = 32, ALL = 63 };
enum { VALUE = 1, WRITE = 2, READ = 4 };

// What is not compared, for which sockets. Options are numbers here, because headers lack the newer ones.
static const struct { int level, name, kinds, what; } EXCEPTIONS[] = {
    // These depend on the machine.
    {SOL_SOCKET, SO_SNDBUF, ALL, VALUE}, {SOL_SOCKET, SO_RCVBUF, ALL, VALUE}, {SOL_SOCKET, SO_INCOMING_CPU, ALL, VALUE},
    {SOL_SOCKET, SO_COOKIE, ALL, VALUE}, {SOL_IP, 52 /* IP_PROTOCOL */, CONNECTED, VALUE},
    {SOL_IPV6, IPV6_AUTOFLOWLABEL, ALL, VALUE}, {SOL_TCP, TCP_MAXSEG, CONNECTED, VALUE},
    {SOL_TCP, TCP_WINDOW_CLAMP, CONNECTED, VALUE}, {SOL_TCP, TCP_INFO, ALL, VALUE}, {SOL_TCP, TCP_CONGESTION, ALL, VALUE},
    {SOL_TCP, TCP_CC_INFO, ALL, VALUE}, {SOL_TCP, TCP_FASTOPEN_KEY, ALL, VALUE | WRITE}, {SOL_SOCKET, SO_PEERSEC, ALL, READ},
    // The guest accepts more than Linux.
    {SOL_SOCKET, SO_PASSCRED, ~UNIX, READ}, {SOL_SOCKET, SO_PASSSEC, ~UNIX, READ}, {SOL_SOCKET, 76 /* SO_PASSPIDFD */, ~UNIX, READ},
    {SOL_SOCKET, 83 /* SO_PASSRIGHTS */, ~UNIX, READ}, {SOL_SOCKET, SO_TXREHASH, UDP4 | UNIX, READ},
    {SOL_SOCKET, SO_PEERNAME, CONNECTED, READ}, {SOL_SOCKET, SO_NETNS_COOKIE, ALL, READ},
    {SOL_SOCKET, SO_ZEROCOPY, UNIX, WRITE}, {SOL_SOCKET, SO_RESERVE_MEM, ALL, WRITE},
    {SOL_IP, IP_HDRINCL, ALL, WRITE}, {SOL_IP, IP_ROUTER_ALERT, ALL, WRITE}, {SOL_IP, IP_NODEFRAG, ALL, WRITE},
    {SOL_IP, IP_RECVFRAGSIZE, ~UDP4, WRITE}, {SOL_IP, IP_MULTICAST_IF, ~UDP4, WRITE}, {SOL_IP, IP_MULTICAST_TTL, ~UDP4, WRITE},
    {SOL_IPV6, IPV6_MULTICAST_IF, TCP6, WRITE}, {SOL_IPV6, IPV6_MULTICAST_HOPS, TCP6, WRITE},
    {SOL_IPV6, IPV6_ROUTER_ALERT, ALL, WRITE}, {SOL_IPV6, IPV6_ROUTER_ALERT_ISOLATE, ALL, WRITE},
    {SOL_IPV6, IPV6_2292PKTOPTIONS, UDP6, READ}, {SOL_TCP, TCP_FASTOPEN, CONNECTED, WRITE},
    {SOL_TCP, TCP_FASTOPEN_CONNECT, CONNECTED, WRITE}, {SOL_TCP, TCP_FASTOPEN_NO_COOKIE, CONNECTED, WRITE},
    // The guest refuses these: they have no value that means "off", or belong to eBPF and to the repair mode.
    {SOL_SOCKET, SO_TXTIME, ALL, READ}, {SOL_SOCKET, SO_BPF_EXTENSIONS, ALL, READ}, {SOL_IP, IP_PKTOPTIONS, ALL, READ},
    {SOL_TCP, TCP_TIMESTAMP, ALL, READ}, {SOL_TCP, TCP_ZEROCOPY_RECEIVE, ALL, READ},
};

static int open_socket(int kind) {
    static int peer = -1;
    int family = kind == UNIX ? AF_UNIX : kind & (TCP6 | UDP6) ? AF_INET6 : AF_INET;
    int one = socket(family, kind & (UDP4 | UDP6) ? SOCK_DGRAM : SOCK_STREAM, 0);
    if (kind == CONNECTED) {
        int listener = open_socket(TCP4);
        struct sockaddr_in at = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
        socklen_t bytes = sizeof at;
        if (bind(listener, (void *)&at, bytes) || listen(listener, 1) || getsockname(listener, (void *)&at, &bytes) ||
            connect(one, (void *)&at, bytes))
            abort();
        close(peer);
        peer = accept(listener, 0, 0);
        close(listener);
    }
    return one;
}

// Prints a line for each option that can be read: for each kind of socket `VALUE/BYTES`, and `w` if it can be written.
static void sweep(const char *title, int level, int last, int kinds) {
    for (int name = 0; name <= last; name++) {
        char line[200], *end = line;
        for (int kind = 1; kind <= kinds; kind *= 2) {
            int left_out = kind & kinds ? 0 : READ, value[64] = {0};
            for (unsigned i = 0; i < sizeof EXCEPTIONS / sizeof *EXCEPTIONS; i++)
                if (EXCEPTIONS[i].level == level && EXCEPTIONS[i].name == name && EXCEPTIONS[i].kinds & kind)
                    left_out |= EXCEPTIONS[i].what;
            if (left_out & READ) continue;
            int one = open_socket(kind);
            socklen_t bytes = sizeof value;
            if (getsockopt(one, level, name, value, &bytes) == 0) {
                end += left_out & VALUE ? sprintf(end, " %d:", kind) : sprintf(end, " %d:%d/%d", kind, value[0], bytes);
                if (!(left_out & WRITE) && setsockopt(one, level, name, value, bytes) == 0) end += sprintf(end, "w");
            }
            close(one);
        }
        if (end > line) printf("%s %d%s\n", title, name, line);
    }
}

static int port_of(int socket) {
    struct sockaddr_in at;
    return getsockname(socket, (void *)&at, &(socklen_t){sizeof at}) ? -1 : at.sin_port;
}

void all_options(void) {
    sweep("SOL_SOCKET", SOL_SOCKET, 83, TCP4 | CONNECTED | UDP4 | UNIX);
    sweep("SOL_IP", SOL_IP, 52, TCP4 | CONNECTED | UDP4);
    sweep("SOL_IPV6", SOL_IPV6, 78, TCP6 | UDP6);
    sweep("SOL_TCP", SOL_TCP, 46, TCP4 | CONNECTED | TCP6);

    int tcp = open_socket(TCP4), clamp = 1;
    CASE(setsockopt(tcp, SOL_TCP, TCP_WINDOW_CLAMP, &clamp, sizeof clamp));
    CASE(getsockopt(tcp, SOL_TCP, TCP_WINDOW_CLAMP, &clamp, &(socklen_t){sizeof clamp}) ?: clamp);
    CASE(setsockopt(tcp, SOL_IP, IP_BIND_ADDRESS_NO_PORT, &(int){1}, sizeof(int)));
    struct sockaddr_in own = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
    CASE(bind(tcp, (void *)&own, sizeof own));
    CASE(port_of(tcp));
    CASE(listen(tcp, 1));
    CASE(port_of(tcp) > 0);
    close(tcp);
}
