// System V semaphores, messages and shared memory, POSIX message queues, and passed descriptors.
#include "case.h"
#include <mqueue.h>
#include <poll.h>
#include <sys/mman.h>
#include <sys/msg.h>
#include <sys/resource.h>
#include <sys/sem.h>
#include <sys/shm.h>
#include <sys/socket.h>

static int operate(int set, int index, int change, int flags) { return semop(set, &(struct sembuf){index, change, flags}, 1); }

static void semaphores(void) {
    int set = semget(IPC_PRIVATE, 2, 0600), status;
    CASE(semget(IPC_PRIVATE, 0, 0600));
    CASE(semctl(set, 0, SETALL, (short[]){1, 0}));
    CASE(semctl(set, 0, SETVAL, 32768));
    CASE(operate(set, 2, 1, 0));
    CASE(operate(set, 0, 32767, 0));
    // All operations happen, or none.
    CASE(semop(set, (struct sembuf[]){{0, -1, 0}, {1, -1, IPC_NOWAIT}}, 2));
    CASE(semctl(set, 0, GETVAL));
    CASE(semtimedop(set, &(struct sembuf){1, -1, 0}, 1, &(struct timespec){0, 1000}));
    CHILD(operate(set, 0, -1, SEM_UNDO); operate(set, 1, 5, SEM_UNDO); operate(set, 1, 2, 0); raise(SIGKILL));
    CASE(semctl(set, 0, GETVAL) * 10 + semctl(set, 1, GETVAL));
    CHILD(setuid(1); CASE(semctl(set, 0, GETVAL)); CASE(semctl(set, 0, IPC_RMID)));
    // A waiter sees a zero that does not last.
    if (!fork()) _exit(operate(set, 0, 0, 0));
    while (semctl(set, 0, GETZCNT) == 0) usleep(100);
    operate(set, 0, -1, 0), operate(set, 0, 1, 0);
    CASE(wait(&status) > 0 ? status : -1);
    if (!fork()) _exit(operate(set, 0, -2, 0) == -1 && errno == EIDRM);
    while (semctl(set, 0, GETNCNT) == 0) usleep(100);
    CASE(semctl(set, 0, IPC_RMID));
    CASE(wait(&status) > 0 ? status : -1);
}

static void messages(void) {
    int queue = msgget(IPC_PRIVATE, 0600);
    struct { long kind; char text[8]; } message = {0, "text"};
    struct msqid_ds state;
    CASE(msgsnd(queue, &message, 5, 0));
    for (int i = 0; i < 4; i++) message.kind = "\3\2\1\2"[i], msgsnd(queue, &message, 5, 0);
    CASE(msgctl(queue, IPC_STAT, &state) ?: state.msg_qnum * 100 + state.msg_cbytes);
    state.msg_qbytes = 22;
    CASE(msgctl(queue, IPC_SET, &state) ?: msgsnd(queue, &message, 5, IPC_NOWAIT));
    CASE(msgrcv(queue, &message, 2, 0, 0));
    CASE(msgrcv(queue, &message, 2, -2, MSG_NOERROR) * 10 + message.kind);
    CASE(msgrcv(queue, &message, 8, 3, MSG_EXCEPT) * 10 + message.kind);
    CASE(msgrcv(queue, &message, 8, 9, IPC_NOWAIT));
    if (!fork()) message.kind = 9, _exit(msgsnd(queue, &message, 1, 0));
    CASE(msgrcv(queue, &message, 8, 9, 0));
    wait(0);
    CASE(msgctl(queue, IPC_RMID, 0));
    CASE(msgsnd(queue, &message, 1, 0));
}

static void shared_memory(void) {
    int segment = shmget(IPC_PRIVATE, 3 * 4096, 0600);
    struct shmid_ds state;
    char *at = shmat(segment, 0, 0);
    CASE(shmctl(segment, SHM_LOCK, 0) ?: shmctl(segment, IPC_RMID, 0));
    CASE(shmctl(segment, IPC_STAT, &state) ?: state.shm_perm.mode);
    // What was mapped over the segment stays.
    mmap(at + 4096, 4096, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    CASE(shmdt(at));
    CASE(at[4096]);
    CASE(shmctl(segment, IPC_STAT, &state));
}

static int notices[2];
static void notice(union sigval value) { write(notices[1], &value.sival_int, 1); }

static void posix_queues(void) {
    char name[32], text[16];
    unsigned priority;
    sprintf(name, "/calls-%d", getpid());
    struct mq_attr sizes = {.mq_maxmsg = 2, .mq_msgsize = 16};
    mqd_t queue = mq_open(name, O_RDWR | O_CREAT | O_EXCL, 0600, &sizes);
    CASE(mq_open(name, O_RDWR | O_CREAT | O_EXCL, 0600, &sizes));
    CASE(mq_unlink(name));
    sigset_t all;
    siginfo_t info;
    sigfillset(&all), sigprocmask(SIG_BLOCK, &all, 0);
    struct sigevent event = {.sigev_value.sival_int = 7, .sigev_signo = SIGUSR1, .sigev_notify = SIGEV_SIGNAL};
    CASE(mq_notify(queue, &event));
    CASE(mq_notify(queue, &event));
    CASE(mq_send(queue, "low", 4, 1) ?: mq_send(queue, "high", 5, 2));
    CASE(sigwaitinfo(&all, &info) == SIGUSR1 && info.si_code == SI_MESGQ && info.si_value.sival_int == 7);
    CASE(mq_timedsend(queue, "", 1, 0, &(struct timespec){0}));
    struct pollfd ready = {queue, POLLIN | POLLOUT};
    CASE(poll(&ready, 1, 0) * ready.revents);
    CASE(mq_receive(queue, text, 15, 0));
    CASE(mq_receive(queue, text, 16, &priority) * 10 + priority);
    CASE(mq_receive(queue, text, 16, &priority) * 10 + priority);
    CASE(mq_setattr(queue, &(struct mq_attr){O_NONBLOCK}, 0) ?: mq_receive(queue, text, 16, 0));
    pipe(notices);
    event.sigev_notify = SIGEV_THREAD, event.sigev_notify_function = notice;
    CASE(mq_notify(queue, &event) ?: mq_send(queue, "", 0, 0) ?: read(notices[0], text, 1) * text[0]);
    setrlimit(RLIMIT_MSGQUEUE, &(struct rlimit){10, 10});
    CASE(mq_open(name, O_RDWR | O_CREAT, 0600, &sizes));
}

// Each socket is in the queue of the next. Closing the last must not recurse on the kernel's stack.
static void chain_of_sockets(void) {
    int last = dup(1), ends[2], sent = 0;
    for (int i = 0; i < 1000; i++) {
        long control[] = {CMSG_LEN(4), SOL_SOCKET | (long)SCM_RIGHTS << 32, last};
        struct msghdr message = {0, 0, &(struct iovec){"x", 1}, 1, control, sizeof control};
        socketpair(AF_UNIX, SOCK_DGRAM, 0, ends);
        sent += sendmsg(ends[0], &message, 0);
        close(ends[0]), close(last);
        last = ends[1];
    }
    CASE(close(last) ?: sent);
}

void ipc(void) {
    CHILD(chain_of_sockets());
    CHILD(semaphores());
    CHILD(messages());
    CHILD(shared_memory());
    CHILD(posix_queues());
}
