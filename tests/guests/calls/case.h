// Prints one line for each system call: the call, its result, and the name of its error. The same program runs on Linux
// (linux.txt) and in the guest, and must print the same lines.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

// An invalid address.
#define BAD ((void *)0x10)

// Prints the call as source text, with its result.
#define CASE(call)                                                                                                     \
    do {                                                                                                               \
        errno = 0;                                                                                                     \
        long result = (long)(call);                                                                                    \
        if (result == -1 && errno) printf("%s: %s\n", #call, strerrorname_np(errno));                                  \
        else printf("%s = %ld\n", #call, result);                                                                      \
    } while (0)

// The same for a call whose result differs in each run, such as an address.
#define WORKS(call)                                                                                                    \
    do {                                                                                                               \
        errno = 0;                                                                                                     \
        printf("%s: %s\n", #call, (long)(call) == -1 ? strerrorname_np(errno) : "works");                              \
    } while (0)

// Prints a string or a number that a call has written.
#define TEXT(text) printf("%s = \"%s\"\n", #text, text)

// Runs the statements in a child process and prints how it ended.
#define CHILD(...)                                                                                                     \
    do {                                                                                                               \
        fflush(stdout);                                                                                                \
        pid_t child = fork();                                                                                          \
        if (child == 0) {                                                                                              \
            __VA_ARGS__;                                                                                               \
            fflush(stdout);                                                                                            \
            _exit(0);                                                                                                  \
        }                                                                                                              \
        int status = -1;                                                                                               \
        waitpid(child, &status, 0);                                                                                    \
        if (status) printf("line %d: the child ended with status %#x\n", __LINE__, status);                            \
    } while (0)

void files(void);
void directories(void);
void names(void);
void sharing(void);
void transfers(void);
void fairness(void);
void descriptors(void);
void waiting(void);
void memory(void);
void mappings(void);
void processes(void);
void credentials(void);
void families(void);
void timers(void);
void ipc(void);
void signals(void);
void sockets(void);
void network(void);
void all_options(void);
void times(void);
void terminals(void);
void filters(void);
void corners(void);
