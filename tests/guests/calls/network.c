// Options, control messages and errors of sockets.
#include "case.h"
#include <arpa/inet.h>
#include <linux/errqueue.h>
#include <netinet/tcp.h>
#include <poll.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <sys/un.h>

static int set(int socket, int level, int name, int value) {
    return setsockopt(socket, level, name, &value, sizeof value);
}

static int get(int socket, int level, int name) {
    int value = -2;
    socklen_t bytes = sizeof value;
    return getsockopt(socket, level, name, &value, &bytes) ? -1 : value;
}

static struct sockaddr_in ip(const char *text, int port) {
    return (struct sockaddr_in){AF_INET, port, {inet_addr(text)}};
}

// Binds a socket to a free port, and returns its address.
static struct sockaddr_in bound(int socket, const char *text) {
    struct sockaddr_in address = ip(text, 0);
    socklen_t bytes = sizeof address;
    bind(socket, (void *)&address, bytes);
    getsockname(socket, (void *)&address, &bytes);
    return address;
}

// The events of a socket, as soon as it has one of `awaited` or an error.
static int events(int socket, int awaited) {
    struct pollfd one = {socket, awaited};
    poll(&one, 1, 5000);
    one.events = POLLIN | POLLOUT | POLLRDHUP;
    poll(&one, 1, 0);
    return one.revents;
}

static char text[100], control[200];
static struct iovec part = {text, sizeof text};

// Receives a message, and prints the kinds of its control messages. Returns the data of the first.
static void *receive(int socket, int flags) {
    struct msghdr message = {0, 0, &part, 1, control, sizeof control};
    CASE(recvmsg(socket, &message, flags));
    CASE(message.msg_flags);
    for (struct cmsghdr *one = CMSG_FIRSTHDR(&message); one; one = CMSG_NXTHDR(&message, one))
        printf("level %d, type %d, %zu bytes\n", one->cmsg_level, one->cmsg_type, one->cmsg_len);
    return CMSG_DATA((struct cmsghdr *)control);
}

static void options(void) {
    int tcp = socket(AF_INET, SOCK_STREAM, 0), udp = socket(AF_INET, SOCK_DGRAM, 0);
    socklen_t bytes = sizeof text;
    CASE(getsockopt(tcp, IPPROTO_IP, IP_OPTIONS, text, &bytes));
    CASE(bytes);
    CASE(set(tcp, IPPROTO_TCP, TCP_KEEPIDLE, 0));
    CASE(set(tcp, IPPROTO_TCP, TCP_KEEPCNT, 3));
    CASE(get(tcp, IPPROTO_TCP, TCP_KEEPCNT));
    CASE(set(tcp, IPPROTO_TCP, 999, 1));
    CASE(set(udp, IPPROTO_TCP, TCP_NODELAY, 1));
    CASE(set(udp, IPPROTO_IPV6, IPV6_V6ONLY, 1));
    CASE(set(tcp, SOL_SOCKET, SO_TYPE, 1));
    CASE(set(tcp, SOL_SOCKET, SO_RCVBUF, 10000));
    CASE(get(tcp, SOL_SOCKET, SO_RCVBUF));
    CASE(set(tcp, SOL_SOCKET, SO_SNDBUF, 1));
    CASE(get(tcp, SOL_SOCKET, SO_SNDBUF));
    CASE(set(udp, IPPROTO_IP, IP_TTL, 256));
    CASE(setsockopt(udp, IPPROTO_IP, IP_MULTICAST_TTL, "\5", 1));
    CASE(get(udp, IPPROTO_IP, IP_MULTICAST_TTL));
    CASE(get(udp, IPPROTO_IP, IP_MTU));
    CASE(setsockopt(tcp, IPPROTO_TCP, TCP_CONGESTION, "none", 4));
    CASE(setsockopt(tcp, IPPROTO_TCP, TCP_CONGESTION, "reno", 4));
    CASE(setsockopt(tcp, SOL_SOCKET, SO_BINDTODEVICE, "none", 4));
    CASE(setsockopt(tcp, SOL_SOCKET, SO_RCVTIMEO, &(struct timeval){0, 1000000}, sizeof(struct timeval)));
    close(tcp), close(udp);
}

static void streams(void) {
    int server = socket(AF_INET, SOCK_STREAM, 0), second = socket(AF_INET, SOCK_STREAM, 0), client, there;
    set(server, SOL_SOCKET, SO_REUSEPORT, 1), set(server, SOL_SOCKET, SO_KEEPALIVE, 1);
    struct sockaddr_in address = bound(server, "127.0.0.5"), seen;
    socklen_t bytes = sizeof seen;
    CASE(listen(server, 5));
    CASE(bind(second, (void *)&address, sizeof address));
    CASE(set(second, SOL_SOCKET, SO_REUSEPORT, 1));
    CASE(bind(second, (void *)&address, sizeof address));
    close(second);
    CASE(connect(client = socket(AF_INET, SOCK_STREAM, 0), (void *)&address, sizeof address));
    there = accept(server, (void *)&seen, &bytes);
    TEXT(inet_ntoa(seen.sin_addr));
    CASE(get(there, SOL_SOCKET, SO_KEEPALIVE));
    CASE(get(there, IPPROTO_TCP, TCP_INFO) & 0xff);
    CASE(send(client, "ab", 2, MSG_MORE));
    CASE(send(client, "cdef", 4, 0));
    CASE(recv(there, text, 6, MSG_PEEK | MSG_WAITALL));
    CASE(recv(there, 0, 2, MSG_TRUNC));
    CASE(recv(there, text, 1, MSG_OOB));
    CASE(recv(there, text, 1, MSG_ERRQUEUE));
    CASE(setsockopt(client, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger)));
    close(client);
    CASE(events(there, 0));
    CASE(recv(there, text, 9, 0));
    CASE(recv(there, text, 9, 0));
    CASE(send(there, text, 9, MSG_NOSIGNAL));
    CASE(getpeername(there, (void *)&seen, &bytes));
    close(there), close(server);
    CASE(connect(client = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0), (void *)&address, sizeof address));
    CASE(events(client, 0));
    CASE(get(client, SOL_SOCKET, SO_ERROR));
    CASE(get(client, SOL_SOCKET, SO_ERROR));
    close(client);
}

static void datagrams(void) {
    int server = socket(AF_INET, SOCK_DGRAM, 0), client = socket(AF_INET, SOCK_DGRAM, 0);
    struct sockaddr_in address = ip("127.0.0.9", bound(server, "0.0.0.0").sin_port), seen;
    set(server, IPPROTO_IP, IP_PKTINFO, 1), set(server, IPPROTO_IP, IP_RECVTTL, 1);
    set(server, SOL_SOCKET, SO_TIMESTAMP, 1);
    CASE(connect(client, (void *)&address, sizeof address));
    CASE(send(client, "one", 3, MSG_MORE));
    CASE(writev(client, (struct iovec[]){{"two", 3}, {"three", 5}}, 2));
    receive(server, MSG_PEEK);
    set(server, SOL_SOCKET, SO_TIMESTAMP, 0);
    struct in_pktinfo *info = receive(server, 0);
    TEXT(inet_ntoa(info->ipi_addr));
    CASE(info->ipi_ifindex);
    // The connected client takes only an answer from the address that it has asked.
    socklen_t bytes = sizeof seen;
    getsockname(client, (void *)&seen, &bytes);
    CASE(sendto(server, "wrong", 5, 0, (void *)&seen, bytes));
    CASE(sendmsg(server, &(struct msghdr){&seen, bytes, &part, 1, control, CMSG_SPACE(sizeof *info)}, 0));
    CASE(recv(client, text, sizeof text, 0));
    close(server);
    CASE(send(client, "?", 1, 0));
    CASE(recv(client, text, 1, 0));
    CASE(set(client, IPPROTO_IP, IP_RECVERR, 1));
    CASE(send(client, "??", 2, 0));
    CASE(events(client, 0));
    struct sock_extended_err *error = receive(client, MSG_ERRQUEUE);
    CASE(error->ee_errno << 16 | error->ee_type << 8 | error->ee_code);
    CASE(events(client, POLLOUT));
    CASE(connect(client, &(struct sockaddr){AF_UNSPEC}, sizeof(struct sockaddr)));
    CASE(send(client, "?", 1, 0));
    close(client);

    struct ip_mreq group = {{inet_addr("239.1.2.3")}, {inet_addr("127.0.0.1")}};
    address = bound(server = socket(AF_INET, SOCK_DGRAM, 0), "239.1.2.3");
    CASE(setsockopt(server, IPPROTO_IP, IP_DROP_MEMBERSHIP, &group, sizeof group));
    CASE(setsockopt(server, IPPROTO_IP, IP_ADD_MEMBERSHIP, &group, sizeof group));
    CASE(setsockopt(server, IPPROTO_IP, IP_ADD_MEMBERSHIP, &group, sizeof group));
    CASE(setsockopt(server, IPPROTO_IP, IP_MULTICAST_IF, &group.imr_interface, sizeof group.imr_interface));
    CASE(sendto(server, "all", 3, 0, (void *)&address, sizeof address));
    CASE(recv(server, text, sizeof text, 0));

    struct ip_mreq_source own = {group.imr_multiaddr, group.imr_interface, group.imr_interface}, other = own;
    other.imr_sourceaddr.s_addr = inet_addr("127.0.0.9");
    CASE(setsockopt(server, IPPROTO_IP, IP_BLOCK_SOURCE, &own, sizeof own));
    CASE(setsockopt(server, IPPROTO_IP, IP_ADD_SOURCE_MEMBERSHIP, &other, sizeof other));
    CASE(sendto(server, "blocked", 7, 0, (void *)&address, sizeof address));
    CASE(setsockopt(server, IPPROTO_IP, IP_UNBLOCK_SOURCE, &own, sizeof own));
    CASE(setsockopt(server, IPPROTO_IP, IP_ADD_SOURCE_MEMBERSHIP, &other, sizeof other));
    CASE(setsockopt(server, IPPROTO_IP, IP_DROP_MEMBERSHIP, &group, sizeof group));
    CASE(setsockopt(server, IPPROTO_IP, IP_ADD_SOURCE_MEMBERSHIP, &other, sizeof other));
    CASE(setsockopt(server, IPPROTO_IP, IP_ADD_SOURCE_MEMBERSHIP, &other, sizeof other));
    CASE(setsockopt(server, IPPROTO_IP, IP_DROP_SOURCE_MEMBERSHIP, &own, sizeof own));
    CASE(sendto(server, "other", 5, 0, (void *)&address, sizeof address));
    CASE(setsockopt(server, IPPROTO_IP, IP_DROP_SOURCE_MEMBERSHIP, &other, sizeof other));
    CASE(setsockopt(server, IPPROTO_IP, IP_BLOCK_SOURCE, &own, sizeof own));
    struct group_source_req channel = {1};
    struct sockaddr_in source = ip("127.0.0.1", 0);
    memcpy(&channel.gsr_group, &address, sizeof address);
    memcpy(&channel.gsr_source, &source, sizeof source);
    CASE(setsockopt(server, IPPROTO_IP, MCAST_JOIN_SOURCE_GROUP, &channel, sizeof channel - 1));
    CASE(setsockopt(server, IPPROTO_IP, MCAST_JOIN_SOURCE_GROUP, &channel, sizeof channel));
    CASE(sendto(server, "wanted", 6, 0, (void *)&address, sizeof address));
    CASE(recv(server, text, sizeof text, 0));
    close(server);
}

static int send_file(int socket, int file) {
    struct cmsghdr *header = (void *)control;
    *header = (struct cmsghdr){CMSG_LEN(sizeof file), SOL_SOCKET, SCM_RIGHTS};
    memcpy(CMSG_DATA(header), &file, sizeof file);
    return sendmsg(socket, &(struct msghdr){0, 0, &(struct iovec){"f", 1}, 1, control, CMSG_SPACE(sizeof file)}, 0);
}

static void unix_sockets(int kind) {
    int ends[2];
    socketpair(AF_UNIX, kind, 0, ends);
    CASE(set(ends[1], SOL_SOCKET, SO_PASSCRED, 1));
    CASE(send_file(ends[0], ends[0]));
    CASE(send(ends[0], "after", 5, 0));
    int lowest = dup(0);
    close(lowest);
    CASE(((struct ucred *)receive(ends[1], 0))->pid == getpid());
    CASE(close(lowest));
    receive(ends[1], 0);
    CASE(shutdown(ends[0], SHUT_WR));
    CASE(events(ends[1], POLLOUT));
    close(ends[0]), close(ends[1]);

    struct sockaddr_un name = {AF_UNIX};
    socklen_t bytes = sizeof name;
    int server = socket(AF_UNIX, kind, 0), client = socket(AF_UNIX, kind | SOCK_NONBLOCK, 0);
    bind(server, (void *)&name, 2), getsockname(server, (void *)&name, &bytes);
    CASE(bind(client, (void *)&name, bytes));
    CASE(listen(server, 0));
    CASE(connect(client, (void *)&name, bytes));
    CASE(connect(client, (void *)&name, bytes));
    close(server);
    CASE(send(client, "x", 1, MSG_NOSIGNAL));
    close(client);
}

// Sockets that only each other keep open, in a long chain and in circles, are freed.
static void garbage(void) {
    int ends[2], last = dup(0), failed = 0;
    for (int round = 0; round < 900; round++) {
        socketpair(AF_UNIX, SOCK_DGRAM, 0, ends);
        failed += send_file(ends[0], round < 600 ? last : ends[1]) != 1;
        close(ends[0]), close(last);
        last = ends[1];
    }
    CASE(failed);
    close(last);
}

void network(void) {
    options();
    streams();
    datagrams();
    unix_sockets(SOCK_STREAM);
    unix_sockets(SOCK_DGRAM);
    unix_sockets(SOCK_SEQPACKET);
    garbage();
}
