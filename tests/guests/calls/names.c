// Paths and the rights to them: descriptors that only name a file, restricted walks, set-ID bits, renames.
#include "case.h"
#include <linux/openat2.h>
#include <poll.h>
#include <sys/mman.h>
#include <sys/statfs.h>
#include <sys/time.h>
#include <utime.h>

#define NOBODY 65534

static struct stat found;

static int mode_of(const char *path) { return lstat(path, &found) ? -1 : found.st_mode & 07777; }
#define MODE(path) printf("%s: mode %o\n", path, mode_of(path))

static void make(const char *path, int mode) {
    close(creat(path, 0600));
    chmod(path, mode);
}

static int resolved(int directory, const char *path, long flags, long resolve) {
    struct open_how how = {.flags = flags, .resolve = resolve};
    int file = syscall(SYS_openat2, directory, path, &how, sizeof how);
    return file < 0 ? file : close(file);
}

static void only_named(void) {
    char text[32] = {0};
    make("file", 0644);
    truncate("file", 3);
    symlink("file", "link");
    int path = open("file", O_PATH | O_RDWR | O_TRUNC), link = open("link", O_PATH | O_NOFOLLOW);
    CASE(read(path, text, 1));
    CASE(write(path, text, 1));
    CASE(lseek(path, 0, SEEK_SET));
    CASE(fchmod(path, 0600));
    CASE(fsync(path));
    CASE(mmap(0, 4096, PROT_READ, MAP_PRIVATE, path, 0));
    CASE(fcntl(path, F_SETFL, O_APPEND));
    CASE(fcntl(path, F_GETFL));
    CASE(close(dup(path)));
    CASE(fstat(path, &found) + found.st_size);
    CASE(faccessat(path, "", R_OK, AT_EMPTY_PATH));
    struct pollfd polled = {path, POLLIN};
    CASE(poll(&polled, 1, 0) + polled.revents);
    CASE(readlinkat(link, "", text, sizeof text));
    CASE(readlinkat(path, "", text, sizeof text));
    CASE(open("file", O_PATH | O_DIRECTORY));
    CASE(open("none", O_PATH | O_CREAT, 0600));
    CASE(fcntl(open("file", O_WRONLY | O_CREAT | O_TRUNC | O_NOCTTY, 0600), F_GETFL));
}

static void slashes(void) {
    mkdir("d", 0755);
    make("d/f", 0644);
    CASE(symlink("file", "d/"));
    CASE(symlink("file", "none/"));
    CASE(mkfifo("none/", 0600));
    CASE(link("file", "none/"));
    CASE(unlink("file/"));
    CASE(rename("file/", "other"));
    CASE(rename("file", "other/"));
    CASE(rmdir("d/.."));
    CASE(open("link/", O_RDONLY));
    CASE(open("file/", O_CREAT | O_RDWR, 0600));
    symlink("d", "to-d");
    CASE(rmdir("to-d/"));
    CASE(mknod("none", S_IFMT, 0));
    CASE(mknod("none", S_IFDIR, 0));

    int d = open("d", O_PATH);
    symlink("/f", "d/absolute");
    CASE(resolved(d, "f", 0, RESOLVE_BENEATH));
    CASE(resolved(d, "../d/f", 0, RESOLVE_BENEATH));
    CASE(resolved(d, "absolute", 0, RESOLVE_BENEATH));
    CASE(resolved(d, "absolute", 0, RESOLVE_IN_ROOT));
    CASE(resolved(d, "/../../f", 0, RESOLVE_IN_ROOT));
    CASE(resolved(AT_FDCWD, "to-d/f", 0, RESOLVE_NO_SYMLINKS));
    CASE(resolved(AT_FDCWD, "/proc/self/cwd/file", 0, RESOLVE_NO_MAGICLINKS));
    CASE(resolved(AT_FDCWD, "/proc/version", 0, RESOLVE_NO_XDEV));
    CASE(resolved(d, "f", 1L << 40, 0));
    CASE(resolved(d, "f", 0, 1 << 20));

    CASE(renameat2(AT_FDCWD, "d", AT_FDCWD, "file", RENAME_EXCHANGE));
    CASE(access("file/f", F_OK) + faccessat(d, "f", F_OK, 0));
    CASE(renameat2(AT_FDCWD, "d", AT_FDCWD, "none", RENAME_EXCHANGE));
    CASE(renameat2(AT_FDCWD, "file/f", AT_FDCWD, "file", RENAME_EXCHANGE));
    CASE(renameat2(AT_FDCWD, "d", AT_FDCWD, "file", RENAME_EXCHANGE));
    CHILD(char text[32] = {0}; chroot("."); chdir("d"); getcwd(text, sizeof text); TEXT(text));

    char path[64];
    int nameless = open(".", O_TMPFILE | O_RDWR, 0640), private = open(".", O_TMPFILE | O_RDWR | O_EXCL, 0640);
    sprintf(path, "/proc/self/fd/%d", nameless);
    CASE(linkat(AT_FDCWD, path, AT_FDCWD, "named", AT_SYMLINK_FOLLOW));
    MODE("named");
    CASE(unlink("named"));
    CASE(linkat(nameless, "", AT_FDCWD, "named", AT_EMPTY_PATH));
    CASE(linkat(private, "", AT_FDCWD, "named", AT_EMPTY_PATH));
    CASE(open(".", O_TMPFILE | O_RDONLY, 0600));
}

static void rights(void) {
    mkdir("shared", 0777);
    chown("shared", 0, 77);
    chmod("shared", 03777);
    make("shared/root", 0666);
    make("lends", 06777);
    make("cut", 04777);
    make("locks", 06707);
    CASE(chown("locks", -1, -1));
    MODE("locks");
    CHILD({
        setgid(NOBODY), setuid(NOBODY);
        CASE(mkdir("shared/d", 0755));
        MODE("shared/d");
        CASE(close(open("shared/f", O_CREAT | O_WRONLY, 02755)));
        MODE("shared/f");
        CASE(found.st_gid);
        CASE(chmod("shared/f", 02755));
        MODE("shared/f");
        CASE(chown("shared/f", NOBODY, 77));
        CASE(chown("shared/f", 1, -1));
        CASE(chown("shared/root", -1, -1));
        CASE(rename("shared/f", "shared/root"));
        CASE(mknod("shared/null", S_IFCHR | 0600, 0x103));
        CASE(write(open("lends", O_WRONLY), "x", 1));
        MODE("lends");
        CASE(truncate("cut", 1));
        MODE("cut");
        CASE(open("file", O_RDONLY | O_TRUNC));
        CASE(open("file", O_RDONLY | O_NOATIME));
        CASE(syscall(SYS_utime, "shared/root", 0));
        CASE(syscall(SYS_utime, "shared/root", &(struct utimbuf){1, 2}));
        CASE(syscall(SYS_utime, "file", 0));
        CASE(chroot("."));
    });
    CASE(syscall(SYS_futimesat, AT_FDCWD, "file", (struct timeval[]){{1, 2}, {3, 4}}));
    CASE(stat("file", &found) + found.st_mtime + found.st_mtim.tv_nsec);
    CASE(syscall(SYS_utimes, "file", (struct timeval[]){{1, 1000000}, {3, 4}}));
    CASE(open("/proc/self/exe", O_WRONLY));
    CASE(truncate("/dev/null", 0));
    int ends[2];
    struct statfs system;
    pipe(ends);
    CASE(fchmod(ends[0], 0640) + fstat(ends[0], &found) + found.st_mode);
    CASE(fstatfs(ends[0], &system) + system.f_type);
}

// The kernel must not follow such a chain on its stack.
static void deep(void) {
    enum { LEVELS = 1000 };
    char text[16];
    int top = open(".", O_RDONLY), levels = 0;
    while (levels < LEVELS && !mkdir("deep", 0755) && !chdir("deep")) levels++;
    CASE(syscall(SYS_getcwd, text, sizeof text));
    int bottom = open(".", O_RDONLY);
    CASE(fchdir(top) + levels);
    CASE(close(bottom));
    while (!chdir("deep")) {}
    while (levels && !chdir("..") && !rmdir("deep")) levels--;
    CASE(levels);
}

void names(void) {
    CHILD(mkdir("names", 0755); chdir("names"); only_named(); slashes(); rights(); deep());
}
