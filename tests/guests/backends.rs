//! Tests the back end `process`, whichever one the other tests use: its choice, its boundary and its limits, and that it
//! is the same machine as KVM. `programs/backends.c` has the guests.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Output};

use lockstep_testbed::pair::words;
use lockstep_testbed::process;
use lockstep_testbed::process::Process;
use nix::sys::signal::{Signal, kill};
use support::console::Console;
use support::eventually;
use support::linux::{busybox_image, compiled_image};
use support::recording::image::image;
use support::recording::process::{path, spawn, text};
use tempfile::TempDir;

/// Forks, pipes, random numbers and timers.
const SHELL: &str = "for i in 1 2 3 4 5; do busybox head -c 99999 /dev/urandom | busybox gzip | busybox md5sum; busybox sleep 0.01; done";

/// A directory with the guests' `image`, and a shell in `shell.img`.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        compiled_image(directory.path(), include_str!("programs/backends.c"));
        busybox_image(directory.path(), "shell", &[("work", SHELL)]);
        Files(directory)
    }

    /// Starts `lockstep` behind `prefix`, in the directory.
    fn start(&self, prefix: &[&str], arguments: &str) -> Process {
        let mut command = Command::new("env");
        command.env_remove("LOCKSTEP_BACKEND").args(prefix).arg(process::program()).args(words(arguments));
        command.current_dir(&self.0).env("XDG_CACHE_HOME", self.0.path());
        spawn(command)
    }

    fn run(&self, prefix: &[&str], arguments: &str) -> Output {
        self.start(prefix, arguments).output().unwrap()
    }

    #[track_caller]
    fn succeeds(&self, prefix: &[&str], arguments: &str) -> String {
        let output = self.run(prefix, arguments);
        assert!(output.status.success(), "{arguments}: {}", text(&output));
        String::from_utf8_lossy(&output.stdout).replace('\r', "")
    }

    #[track_caller]
    fn fails(&self, prefix: &[&str], arguments: &str, message: &str) {
        let output = self.run(prefix, arguments);
        assert!(output.status.code() == Some(1) && text(&output).contains(message), "{arguments}: {}", text(&output));
    }

    /// Records a guest behind one prefix, and replays it behind the other. Returns its output.
    #[track_caller]
    fn exchange(&self, recorder: &[&str], replayer: &[&str], guest: &str) -> String {
        let output = self.succeeds(recorder, &format!("record --overwrite --log log --digest-interval 5 {guest}"));
        let result = self.succeeds(replayer, "replay log");
        assert!(result.starts_with("equivalent") && !result.contains(" 0 digests"), "{guest}: {result}");
        output
    }
}

const PROCESS: &[&str] = &["LOCKSTEP_BACKEND=process"];
const KVM: &[&str] = &["LOCKSTEP_BACKEND=kvm"];
const WITHOUT_KVM: &[&str] =
    &["unshare", "--mount", "sh", "-c", r#"! [ -e /dev/kvm ] || mount --bind /dev/null /dev/kvm && exec "$@""#, "sh"];

/// It needs no compiler, so it also runs on an emulated host.
#[test]
fn recordings_of_the_built_in_guest_cross_between_kvm_and_process() {
    let files = Files(tempfile::tempdir().unwrap());
    files.exchange(KVM, PROCESS, "--guest mix -- 20 1");
    files.exchange(PROCESS, KVM, "--guest mix -- 20 1");
}

#[test]
fn recordings_of_programs_cross_between_kvm_and_process() {
    let files = Files::new();
    lockstep_guests::write_stress_image(&files.0.path().join("stress.img")).unwrap();
    let guests = ["--root shell.img -m 272 -- /bin/sh /work", "--root stress.img -m 272 -- /stress 3"];
    for guest in guests {
        files.exchange(KVM, PROCESS, guest);
        files.exchange(PROCESS, KVM, guest);
    }
}

#[test]
fn a_replay_does_not_depend_on_the_number_of_processes() {
    let (files, few) = (Files::new(), |number| [PROCESS[0], number]);
    let guest = "--root shell.img -m 272 -- /bin/sh /work";
    files.exchange(PROCESS, &few("LOCKSTEP_PROCESSES=1"), guest);
    files.exchange(&few("LOCKSTEP_PROCESSES=2"), PROCESS, guest);
    files.fails(&few("LOCKSTEP_PROCESSES=0"), "replay log", "LOCKSTEP_PROCESSES");
}

#[test]
fn a_user_without_kvm_gets_process_and_is_told_once() {
    let files = Files::new();
    fs::copy(process::program(), files.0.path().join("lockstep")).unwrap();
    for (name, mode) in [(".", 0o777), ("shell.img", 0o644), ("image", 0o644)] {
        fs::set_permissions(files.0.path().join(name), PermissionsExt::from_mode(mode)).unwrap();
    }
    // The user may not reach the program where it was built. Its stubs get few processes: it shares them with its threads.
    let user = words("setpriv --reuid 61057 --regid 61057 --clear-groups prlimit --nproc=24 sh -c");
    let user = user.iter().map(String::as_str).chain([r#"exec ./lockstep "$@""#]);
    let user: Vec<&str> = WITHOUT_KVM.iter().copied().chain(user).collect();
    let output = files.run(&user, "run --root image -m 272 -- /program chain 40");
    let said = text(&output);
    assert!(output.status.success() && said.contains("40 processes"), "{said}");
    assert_eq!(said.matches("back end `process`, because KVM is not usable").count(), 1, "{said}");
    assert!(!text(&files.run(&user, "run --backend process --guest mix -- 1 1")).contains("KVM"));
    files.fails(&user, "run --backend kvm", "/dev/kvm");
    files.fails(&["LOCKSTEP_BACKEND=xen"], "run", "use kvm or process");
    files.fails(&[], "vms --backend process --arbiter .", "runs no guest");

    let report: serde_json::Value = serde_json::from_str(&files.succeeds(WITHOUT_KVM, "doctor --json")).unwrap();
    let [kvm, backend] = [0, 1].map(|index| &report["findings"][index]);
    assert_eq!((kvm["verdict"].as_str(), backend["verdict"].as_str()), (Some("warning"), Some("ok")), "{report}");
    assert!(backend["detail"].as_str().unwrap().starts_with("process"), "{report}");
}

#[test]
fn it_runs_under_dockers_default_seccomp_profile() {
    let files = Files::new();
    let [script, profile] = ["tests/guests/programs/seccomp_profile.py", "target/docker-seccomp.json"]
        .map(|file| format!("{}/{file}", env!("CARGO_MANIFEST_DIR")));
    let without_capabilities = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"];
    let container = [WITHOUT_KVM, &without_capabilities, &["/usr/bin/python3", &script, &profile]].concat();
    files.fails(&[&container[..], &["unshare", "--user"]].concat(), "--version", "Operation not permitted");
    files.exchange(&container, &container, "--root shell.img -m 272 -- /bin/sh /work");
    let demo = files.succeeds(&container, "demo --count 12");
    assert!(demo.contains("1 to 12: every number once, in order"), "{demo}");
}

#[test]
fn what_only_kvm_can_do_is_refused_by_name() {
    let files = Files::new();
    files.fails(PROCESS, "record --log log --previous-machine", "replay only on KVM");
    files.succeeds(PROCESS, "run --previous-machine --guest mix -- 1 1");
    // The least that passes for a bzImage.
    let mut kernel = vec![0; 8192];
    for (offset, bytes) in [
        (0x1f1, &b"\x04"[..]),
        (0x1fe, b"\x55\xaa"),
        (0x202, b"HdrS\x0f\x02"),
        (0x211, b"\x01"),
        (0x22f, b"\x7f"),
        (0x236, b"\x01\0\xff\x07"),
        (0x25b, b"\x01"),
    ] {
        kernel[offset..][..bytes.len()].copy_from_slice(bytes);
    }
    fs::write(files.0.path().join("kernel"), kernel).unwrap();
    files.fails(PROCESS, "run --kernel kernel", "a stock kernel (--kernel) needs VT-x or AMD-V");
    // bswap eax
    fs::write(files.0.path().join("guest"), image(&[0x0f, 0xc8])).unwrap();
    files.fails(PROCESS, "run --guest ./guest", "only KVM can execute the guest's instruction at 0x100000");
}

#[test]
fn no_instruction_of_a_guest_enters_the_hosts_kernel() {
    let (files, host) = (Files::new(), tempfile::tempdir().unwrap());
    let file = host.path().join("escaped");
    let output = files.exchange(PROCESS, PROCESS, &format!("--root image -m 272 -- /program enter {}", path(&file)));
    assert_eq!(output, "syscall: process 1, file -2\nx32: -38\nint 0x80: signal 4\nvsyscall: signal 11\n");
    assert!(!file.exists());
}

#[test]
fn a_guest_that_takes_its_stub_over_only_fails() {
    let (files, host) = (Files::new(), tempfile::tempdir().unwrap());
    let file = host.path().join("escaped");
    let ended =
        |signal: Signal| format!("a process of the guest has ended, with the status {:#x}", 128 + signal as i32);
    for (guest, message) in [
        ("create", ended(Signal::SIGSYS)),
        ("allocate", ended(Signal::SIGSYS)),
        ("unmap", ended(Signal::SIGSEGV)),
        ("lie", "the guest has damaged its process".into()),
        ("block", "a process of the guest ignores the signal".into()),
    ] {
        files.fails(PROCESS, &format!("run --root image -m 272 -- /program {guest} {}", path(&file)), &message);
    }
    assert!(!file.exists());
}

fn descendants(process: &str) -> Vec<String> {
    let threads = fs::read_dir(format!("/proc/{process}/task")).unwrap().flatten();
    let children =
        threads.flat_map(|thread| words(&fs::read_to_string(thread.path().join("children")).unwrap_or_default()));
    children.flat_map(|child| descendants(&child).into_iter().chain([child])).collect()
}

#[test]
fn stubs_have_nothing_of_the_hypervisor_and_end_with_it() {
    let files = Files::new();
    let vm = files.start(PROCESS, "run --detached --control 127.0.0.1:0 --root image -m 272 -- /program wait");
    let address = vm.control().unwrap();
    Console::attach(std::slice::from_ref(&address), None).shows("waiting");
    assert!(words(&files.succeeds(&[], &format!("status {address}"))).join(" ").contains("back end process"));
    let all = descendants(&vm.pid().to_string());
    let read = |process: &str, file: &str| fs::read_to_string(format!("/proc/{process}/{file}")).unwrap_or_default();
    let stubs: Vec<&String> = all.iter().filter(|process| read(process, "comm") == "lockstep-stub\n").collect();
    assert!(stubs.len() >= 4, "{all:?}");
    let is_of_guest = |name: &str| name.contains("/memfd:lockstep-guest") || name.ends_with("/image");
    for stub in stubs {
        let maps = read(stub, "maps");
        let others: Vec<&str> =
            maps.lines().filter(|line| !is_of_guest(line) && !line.ends_with("[vsyscall]")).collect();
        assert!(matches!(others[..], [code] if code.starts_with("7f00e0000000-7f00e0001000 r-xp")), "{others:#?}");
        let open =
            fs::read_dir(format!("/proc/{stub}/fd")).unwrap().map(|file| fs::read_link(file.unwrap().path()).unwrap());
        // Its parent shares the table, and the stub has no call for a socket.
        let (own, others): (Vec<_>, Vec<_>) = open.partition(|file| is_of_guest(path(file)));
        assert!(own.len() == 3 && matches!(&others[..], [it] if path(it).starts_with("socket:")), "{own:?} {others:?}");
        let status = read(stub, "status");
        for line in ["Seccomp:\t2", "NoNewPrivs:\t1", "CapPrm:\t0000000000000000"] {
            assert!(status.contains(line) && !status.contains("Uid:\t0\t"), "{status}");
        }
    }
    kill(vm.pid(), Signal::SIGKILL).unwrap();
    let has_ended = |process: &String| {
        !read(process, "status").lines().any(|it| it.starts_with("State:") && !it.contains("zombie"))
    };
    eventually("all its processes to end", || all.iter().all(has_ended).then_some(()));
}

#[test]
fn a_busy_guest_rests_while_its_job_is_stopped() {
    let files = Files::new();
    busybox_image(files.0.path(), "busy", &[("work", "echo busy; while :; do :; done")]);
    let vm = files.start(PROCESS, "run --detached --control 127.0.0.1:0 --root busy.img -m 272 -- sh /work");
    Console::attach(&[vm.control().unwrap()], None).shows("busy");
    let all = descendants(&vm.pid().to_string());
    let runs = |process| fs::read_to_string(format!("/proc/{process}/stat")).is_ok_and(|stat| stat.contains("stub) R"));
    for _ in 0..3 {
        eventually("the guest to run", || all.iter().any(runs).then_some(()));
        vm.signal(Signal::SIGSTOP);
        eventually("the guest to rest", || (!all.iter().any(runs)).then_some(()));
        vm.signal(Signal::SIGCONT);
    }
}

#[test]
fn a_limit_for_files_below_the_guests_memory_is_named() {
    let prefix = [PROCESS, &["prlimit", "--fsize=100000000"]].concat();
    Files::new().fails(&prefix, "run --root shell.img -m 272 -- sh /work", "ulimit -f");
}

#[test]
fn a_guest_has_more_mappings_and_processes_than_its_stubs_may() {
    let files = Files::new();
    assert_eq!(files.succeeds(PROCESS, "run --root image -m 1024 -- /program scatter"), "sum 210000\n");
    assert_eq!(files.succeeds(PROCESS, "run --root image -m 1024 -- /program chain 1000"), "1000 processes\n");
}
