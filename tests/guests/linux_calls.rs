//! Tests the system calls, flags and errors that programs rely on. One program (`calls/`) prints the results of some
//! thousand calls. The output in the guest must equal `calls/linux.txt`, which is the output on Linux 6.18
//! (its last part on 7.3).
//!
//! The reference is a file and not this host, because containers and CI often lack IPv6, capabilities or set-user-ID
//! programs. `LOCKSTEP_WRITE_CALLS=1` writes the file again, on a Linux host that has them.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use lockstep_testbed::process::{Process, lockstep};
use lockstep_testbed::site::Site;
use support::lockstep_path;

const CALLS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/guests/calls");

/// Builds the program, statically linked.
fn build(directory: &Path) {
    let files = fs::read_dir(CALLS).unwrap().map(|entry| entry.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|extension| extension == "c"));
    // No warnings, because many calls are wrong on purpose.
    let flags = ["-O0", "-w", "-static", "-o", "calls"];
    let built = Command::new("gcc").args(flags).args(files).current_dir(directory).status().expect("gcc is installed");
    assert!(built.success());
}

/// The output of a program, without trailing spaces.
fn output(program: &mut Command) -> String {
    let output = program.stdin(Stdio::null()).stderr(Stdio::inherit()).output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{program:?}: {}\n{text}", output.status);
    text.lines().map(|line| line.trim_end().to_owned() + "\n").collect()
}

#[test]
fn system_calls_answer_as_on_linux() {
    let directory = tempfile::tempdir().unwrap();
    let at = directory.path();
    build(at);
    fs::create_dir(at.join("work")).unwrap();
    let reference = Path::new(CALLS).join("linux.txt");
    if std::env::var_os("LOCKSTEP_WRITE_CALLS").is_some() {
        fs::write(&reference, output(Command::new("./calls").arg("work").current_dir(at))).unwrap();
    }
    let linux = fs::read_to_string(&reference).unwrap();
    let mut lockstep = Command::new(lockstep_path());
    lockstep.current_dir(at).env("XDG_CACHE_HOME", at.join("cache"));
    let guest = output(lockstep.args(["run", "--", "./calls", "work"]));
    let pairs = linux.lines().zip(guest.lines()).filter(|(linux, guest)| linux != guest);
    let different: Vec<_> = pairs.take(20).map(|(linux, guest)| format!("Linux: {linux}\nguest: {guest}\n")).collect();
    assert!(different.is_empty(), "{}", different.join("\n"));
    assert_eq!(linux.lines().count(), guest.lines().count(), "the program has come to its end");
}

/// What shows in no answer, or needs a router.
const ASIDE: &str = r#"
#include <arpa/inet.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/syscall.h>
#include <unistd.h>
static void judge(int flags, int call, unsigned verdict) {
    struct sock_filter code[] = {BPF_STMT(BPF_LD | BPF_W | BPF_ABS, 0), BPF_JUMP(BPF_JMP | BPF_JEQ, call, 0, 1),
                                 BPF_STMT(BPF_RET, verdict), BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW)};
    syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &(struct sock_fprog){4, code});
    syscall(call);
}
int main(void) {
    judge(0, SYS_getuid, SECCOMP_RET_LOG);
    judge(0, SYS_getgid, SECCOMP_RET_ERRNO | 1);
    judge(SECCOMP_FILTER_FLAG_LOG, SYS_getppid, SECCOMP_RET_ERRNO | 1);
    int udp = socket(AF_INET, SOCK_DGRAM, 0);
    if (connect(udp, (void *)&(struct sockaddr_in){AF_INET, htons(9), {inet_addr("192.0.2.1")}}, 16)) return 1;
    return send(udp, "", 0, MSG_DONTROUTE) == -1 && errno == ENETUNREACH ? 0 : 2;
}"#;

#[test]
fn filters_log_what_they_are_asked_to_and_a_direct_datagram_takes_no_router() {
    let (site, directory) = (Site::new(1, 0).unwrap(), tempfile::tempdir().unwrap());
    let image = support::linux::compiled_image(directory.path(), ASIDE);
    let card = "tap=tap0,ip=10.9.0.40/24,gw=10.9.0.1";
    let guest = lockstep(["run", "--net", card, "--root", &image, "--", "/program"]);
    let output = Process::start("guest", guest, Some(&site.host(0))).and_then(Process::output).unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    let logged: Vec<_> = said.lines().filter_map(|line| Some(line.split_once("seccomp: program[1], ")?.1)).collect();
    assert_eq!(logged, ["system call 102: 0x7ffc0000", "system call 110: 0x50001"], "{said}");
    assert_eq!(output.status.code(), Some(0), "{said}");
}

#[test]
fn raw_sockets_receive_and_send_segments_of_tcp() {
    let directory = tempfile::tempdir().unwrap();
    let image = support::linux::compiled_image(directory.path(), include_str!("programs/raw_tcp.c"));
    let guest = lockstep(["run", "--root", &image, "--", "/program"]);
    let output = Process::start("guest", guest, None).and_then(Process::output).unwrap();
    assert!(output.status.success(), "{output:?}");
}
