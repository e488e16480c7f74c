// A small service on SQLite: sqlite-server FILE PORT [STATEMENT]. A request is three numbers: a session, the number of
// its next row, and how many rows to commit, one at a time. The answer is the number of the session's rows. With no
// rows to commit, they are counted, and the answer is -1 if one is missing or the database is damaged.
#include <netinet/in.h>
#include <poll.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <unistd.h>

// Declared here, so that only the library is needed and not its headers.
int sqlite3_open(const char *file, void **database);
int sqlite3_exec(void *database, const char *sql, int (*row)(void *, int, char **, char **), void *context, char **error);
const char *sqlite3_errmsg(void *database);

enum { MOST_SOCKETS = 64 };
static void *database;

static int keep_number(void *number, int columns, char **values, char **names) {
    *(int *)number = atoi(values[0]);
    return 0;
}

static int execute(const char *sql) {
    int number = 0;
    if (sqlite3_exec(database, sql, keep_number, &number, NULL)) {
        fprintf(stderr, "%s: %s\n", sql, sqlite3_errmsg(database));
        exit(1);
    }
    return number;
}

static int serve(int session, int next, int commits) {
    char sql[256];
    for (int number = next; number < next + commits; number++) {
        snprintf(sql, sizeof sql, "insert into entry values (%d, %d, randomblob(100))", session, number);
        execute(sql);
    }
    if (commits > 0) return next + commits;
    if (!execute("select integrity_check = 'ok' from pragma_integrity_check")) return -1;
    snprintf(sql, sizeof sql, "select iif(count(*) = coalesce(max(number) + 1, 0), count(*), -1) from entry where session = %d", session);
    return execute(sql);
}

int main(int count, char **words) {
    if (count < 3 || sqlite3_open(words[1], &database)) return 2;
    if (count > 3) execute(words[3]);
    execute("create table if not exists entry (session, number, payload)");
    struct sockaddr_in address = {.sin_family = AF_INET, .sin_port = htons(atoi(words[2]))};
    struct pollfd sockets[MOST_SOCKETS] = {{socket(AF_INET, SOCK_STREAM, 0), POLLIN}};
    if (bind(sockets[0].fd, (struct sockaddr *)&address, sizeof address) || listen(sockets[0].fd, MOST_SOCKETS)) {
        perror("cannot listen");
        return 1;
    }
    for (int open = 1; poll(sockets, open, -1) > 0;) {
        for (int at = open - 1; at > 0; at--) {
            int request[3], answer, client = sockets[at].fd;
            if (!sockets[at].revents) continue;
            if (recv(client, request, sizeof request, MSG_WAITALL) == sizeof request) {
                answer = serve(request[0], request[1], request[2]);
                if (send(client, &answer, sizeof answer, MSG_NOSIGNAL) == sizeof answer) continue;
            }
            close(client);
            sockets[at] = sockets[--open];
        }
        if (sockets[0].revents) {
            int client = accept(sockets[0].fd, NULL, NULL);
            if (client >= 0 && open < MOST_SOCKETS) sockets[open++] = (struct pollfd){client, POLLIN};
            else close(client);
        }
    }
    return 1;
}
