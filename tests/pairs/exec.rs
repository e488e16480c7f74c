//! Tests `lockstep exec` and `lockstep cp`: on one host, in a replay, and across failovers.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use lockstep_arbiter::Claim;
use lockstep_testbed::pair::words;
use lockstep_testbed::process::{Process, confine, lockstep};
use nix::poll::{PollFd, PollFlags, poll};
use nix::pty::{Winsize, openpty};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use support::linux::busybox_image;
use support::pair::{Pair, Setup};
use support::{Random, TIMEOUT, eventually};

const USERS: (&str, &str) = ("passwd", "root:x:0:0::/root:/bin/sh\napp:x:7:8::/home/app:/bin/sh\n");

/// A program that reads nothing, and that ends at SIGTERM.
const IDLE: &str = "busybox sleep 1000";

/// A VM on one host that records its run.
pub struct Recorded {
    pub vm: Process,
    pub console: String,
    pub files: tempfile::TempDir,
}

impl Recorded {
    pub fn start(options: &[&str]) -> Self {
        let files = tempfile::tempdir().unwrap();
        ["image/etc", "image/work"].iter().for_each(|path| fs::create_dir_all(files.path().join(path)).unwrap());
        fs::set_permissions(files.path().join("image/work"), PermissionsExt::from_mode(0o777)).unwrap();
        let image = busybox_image(files.path(), "image", &[(&format!("etc/{}", USERS.0), USERS.1)]);
        let log = files.path().join("log").display().to_string();
        let first = words(&format!("record --detached --memory 400 --log {log} --root {image}"));
        let all = first.into_iter().chain(options.iter().map(|&word| word.into())).chain(words(&format!("-- {IDLE}")));
        let vm = Process::lockstep("vm", None, all).unwrap();
        Recorded { console: vm.address("console").unwrap(), vm, files }
    }

    fn exec(&self, options: &str, script: &str) -> Command {
        exec(&self.console, options, script)
    }

    /// Runs a script that must succeed, and returns its output.
    #[track_caller]
    pub fn does(&self, script: &str) -> String {
        let (status, output, error) = ends(self.exec("", script), b"");
        assert_eq!((status, error.as_str()), (0, ""), "{script}");
        output
    }

    /// Runs `cp` in the directory of the files. `VM` stands for the guest.
    fn cp(&self, arguments: &str) -> Command {
        let mut command = lockstep(words(&format!("cp {}", arguments.replace("VM", &self.console))));
        command.current_dir(self.files.path());
        command
    }

    #[track_caller]
    fn copies(&self, arguments: &str) {
        assert_eq!(ends(self.cp(arguments), b""), (0, String::new(), String::new()), "{arguments}");
    }

    #[track_caller]
    pub fn replays(mut self) {
        self.vm.signal(Signal::SIGTERM);
        self.vm.ends().unwrap();
        let output = lockstep(["replay"]).arg(self.files.path().join("log")).output().unwrap();
        let said = [output.stdout, output.stderr].map(|said| String::from_utf8_lossy(&said).into_owned()).concat();
        assert!(said.contains("equivalent") && !said.contains("incomplete"), "{said}");
    }
}

fn exec(vm: &str, options: &str, script: &str) -> Command {
    let mut command = lockstep(words(&format!("exec {options} {vm} sh -c")));
    command.arg(script);
    command
}

fn start(mut command: Command) -> Child {
    confine(&mut command, None).unwrap();
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn output(command: Command, input: &[u8]) -> Output {
    let mut child = start(command);
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        // The command need not read it.
        scope.spawn(move || stdin.write_all(input));
        child.wait_with_output().unwrap()
    })
}

/// The status, the output and the error output of a command with this input.
fn ends(command: Command, input: &[u8]) -> (i32, String, String) {
    let Output { status, stdout, stderr } = output(command, input);
    (status.code().unwrap(), String::from_utf8_lossy(&stdout).into(), String::from_utf8_lossy(&stderr).into())
}

fn has_output(from: &impl std::os::fd::AsFd, within: Duration) -> bool {
    poll(&mut [PollFd::new(from.as_fd(), PollFlags::POLLIN)], within.as_millis() as u16).unwrap() > 0
}

/// Reads until the output so far ends with `wanted`.
#[track_caller]
fn hears(from: &mut (impl Read + std::os::fd::AsFd), wanted: &str) {
    let (mut heard, mut byte) = (Vec::new(), [0]);
    while !heard.ends_with(wanted.as_bytes()) {
        let more = has_output(from, TIMEOUT) && from.read(&mut byte).unwrap_or(0) == 1;
        assert!(more, "no {wanted:?} in {:?}", String::from_utf8_lossy(&heard));
        heard.extend(byte);
    }
}

fn noise(bytes: usize) -> Vec<u8> {
    let mut random = Random::new(support::seed());
    (0..bytes / 8).flat_map(|_| random.next_u64().to_le_bytes()).collect()
}

#[test]
fn commands_run_beside_the_program_and_replay() {
    let vm = Recorded::start(&["--env", "A=1", "--env", "B=2", "--user", "app", "--workdir", "/work"]);
    let who = "echo $(busybox id -u):$(busybox id -g) $A $B $PWD";
    assert_eq!(vm.does(who), "7:8 1 2 /work\n");
    assert_eq!(ends(vm.exec("-u root -e B=3 -w /bin", who), b"").1, "0:0 1 3 /bin\n");
    assert_eq!(ends(vm.exec("-u 7", "echo $HOME"), b"").1, "/home/app\n");
    let apart = "busybox cat; echo error >&2; exit 7";
    assert_eq!(ends(vm.exec("-i", apart), b"input"), (7, "input".into(), "error\n".into()));
    assert_eq!(ends(vm.exec("", apart), b"input"), (7, String::new(), "error\n".into()));
    assert_eq!(ends(vm.exec("", "kill -KILL $$"), b"").0, 137);
    for (command, status, why) in [
        (lockstep(["exec", &vm.console, "missing", "-it"]), 127, "cannot run missing: No such file"),
        (lockstep(["exec", &vm.console, "--", "/etc/passwd"]), 126, "cannot run /etc/passwd: Permission denied"),
        (vm.exec("-u other", ""), 126, "no user or group other"),
        (vm.exec("-w /nowhere", ""), 126, "cannot enter /nowhere"),
    ] {
        let ended = ends(command, b"");
        assert!(ended.0 == status && ended.2.contains(why), "{ended:?}");
    }

    // One writes more than its client takes, one reads nothing, and one leaves a daemon with its output behind.
    let mut flood = start(vm.exec("", "busybox head -c 3000000 /dev/zero; : >flooded"));
    let mut deaf = start(vm.exec("-i", "exec 2>&-; trap ': >left' HUP; echo ready; busybox sleep 1000"));
    let daemon = start(vm.exec("", "busybox sleep 1000 & echo started"));
    let mut vanishes =
        start(vm.exec("--give-up 2s", "exec 2>&-; trap ': >vanished' HUP; echo ready; busybox sleep 1000"));
    hears(deaf.stdout.as_mut().unwrap(), "ready\n");
    let mut unread = deaf.stdin.take().unwrap();
    let writer = std::thread::spawn(move || unread.write_all(&vec![0; 3 << 20]));
    hears(vanishes.stdout.as_mut().unwrap(), "ready\n");
    vanishes.kill().and_then(|()| vanishes.wait()).unwrap();
    let data = noise(1 << 20);
    assert!(output(vm.exec("-i", "busybox cat"), &data).stdout == data);
    assert_eq!(daemon.wait_with_output().unwrap().stdout, b"started\n");
    eventually("the guest hangs up", || vm.does("busybox ls").contains("vanished").then_some(()));
    assert!(!writer.is_finished() && vm.does("busybox ls") == "vanished\n");
    assert_eq!(std::io::copy(flood.stdout.as_mut().unwrap(), &mut std::io::sink()).unwrap(), 3_000_000);
    assert!(flood.wait().unwrap().success());
    kill(Pid::from_raw(deaf.id() as i32), Signal::SIGTERM).unwrap();
    assert_eq!(deaf.wait().unwrap().code(), Some(143));
    eventually("the guest hangs up at once", || (vm.does("busybox ls") == "flooded\nleft\nvanished\n").then_some(()));

    let mut last = start(vm.exec("", "echo ready; busybox sleep 1000"));
    hears(last.stdout.as_mut().unwrap(), "ready\n");
    vm.replays();
    assert_eq!(last.wait().unwrap().code(), Some(137));
}

#[test]
fn a_terminal_has_the_size_and_the_keys_of_the_users() {
    let vm = Recorded::start(&[]);
    let terminal = openpty(&Winsize { ws_row: 31, ws_col: 97, ws_xpixel: 0, ws_ypixel: 0 }, None).unwrap();
    let script = "trap 'busybox stty size' WINCH; trap 'exit 9' INT; busybox tty; busybox stty size; read line; \
                  echo got $line; while :; do busybox sleep 0.05; done";
    let mut command = vm.exec("-it", script);
    let end = || terminal.slave.try_clone().unwrap();
    command.stdin(end()).stdout(end()).stderr(end());
    // SAFETY: between fork and exec, this makes only two system calls. They give the process its terminal.
    unsafe {
        command.pre_exec(|| Ok(nix::unistd::setsid().map(|_| _ = nix::libc::ioctl(0, nix::libc::TIOCSCTTY, 0))?))
    };
    confine(&mut command, None).unwrap();
    let (mut client, mut user) = (command.spawn().unwrap(), File::from(terminal.master));
    hears(&mut user, "/dev/pts/0");
    hears(&mut user, "31 97");
    user.write_all(b"typo\x7fe\r").unwrap();
    hears(&mut user, "got type");
    assert!(Command::new("stty").args(["rows", "40"]).stdin(end()).status().unwrap().success());
    hears(&mut user, "40 97");
    user.write_all(b"\x03").unwrap();
    assert_eq!(client.wait().unwrap().code(), Some(9));
    vm.replays();
}

/// Names, kinds, permissions, times and contents of a tree.
fn listing(directory: &Path) -> String {
    let script = "find . -mindepth 1 -printf '%p %y %m %Ts %l\\n' -type f -exec cksum {} + | sort";
    let output = Command::new("sh").args(["-c", script]).current_dir(directory).output().unwrap();
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn files_are_copied_by_dockers_rules_without_a_program() {
    let disks = tempfile::tempdir().unwrap();
    let disk = disks.path().join("disk").display().to_string();
    assert!(Command::new("mkfs.ext4").args(["-q", &disk, "16M"]).output().unwrap().status.success());
    let vm = Recorded::start(&["--disk", &disk]);
    let at = |path: &str| vm.files.path().join(path);
    fs::create_dir_all(at("tree/deep/er")).unwrap();
    fs::write(at("tree/deep/large"), noise(700_000)).and_then(|()| fs::write(at("tree/small"), "small")).unwrap();
    fs::set_permissions(at("tree/small"), PermissionsExt::from_mode(0o751)).unwrap();
    std::os::unix::fs::chown(at("tree/small"), Some(7), Some(8)).unwrap();
    symlink("small", at("tree/link")).and_then(|()| symlink("/etc/passwd", at("tree/absolute"))).unwrap();
    nix::unistd::mkfifo(&at("tree/pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();

    for arguments in ["tree VM:/data/new", "tree VM:/data", "tree/. VM:tmp", "-aL tree/link VM:/data/file"] {
        vm.copies(arguments);
    }
    let owners = "busybox stat -c '%u:%g %a %F' /data/new/small /data/tree/small /tmp/small /data/file";
    assert_eq!(vm.does(owners), "0:0 751 regular file\n".repeat(3) + "7:8 751 regular file\n");
    // A program that runs is replaced, and then the image has none.
    vm.copies("tree/small VM:/bin/busybox");
    fs::create_dir(at("into")).and_then(|()| fs::create_dir(at("contents"))).unwrap();
    for arguments in ["VM:/data/new back", "VM:/data/tree into", "VM:/tmp/. contents", "VM:/tmp/. contents"] {
        vm.copies(arguments);
    }
    let archive = output(vm.cp("VM:/data/new -"), b"").stdout;
    assert_eq!(ends(vm.cp("- VM:/dev/shm"), &archive).0, 0);
    vm.copies("VM:/dev/shm/new archived");
    for copy in ["back", "into/tree", "contents", "archived"] {
        assert_eq!(listing(&at(copy)), listing(&at("tree")), "{copy}");
    }
    for arguments in ["-L VM:/data/new/absolute users", "-a VM:/data/file owned", "VM:/proc/1/cmdline ."] {
        vm.copies(arguments);
    }
    assert_eq!((fs::read_to_string(at("users")).unwrap(), at("owned").metadata().unwrap().uid()), (USERS.1.into(), 7));
    assert_eq!(fs::read_to_string(at("cmdline")).unwrap().replace('\0', " ").trim(), IDLE);

    File::create(at("huge")).unwrap().set_len(20 << 20).unwrap();
    for (arguments, input, why) in [
        ("tree VM:/data/file", &[][..], "is a file"),
        ("VM:/data/new users", &[], "is a file"),
        ("tree/small VM:/missing/", &[], "is no directory"),
        ("VM:/data/file missing/", &[], "is no directory"),
        ("tree/small VM:/missing/file", &[], "No such file"),
        ("VM:/missing .", &[], "cannot read /missing: No such file"),
        ("missing VM:/", &[], "cannot read missing: No such file"),
        ("VM:/data/file tree/pipe", &[], "neither a directory nor a regular file"),
        ("- VM:/dev/shm", &archive[..100_000], "no valid tar archive"),
        ("huge VM:/data/file", &[], "No space left"),
    ] {
        let ended = ends(vm.cp(arguments), input);
        assert!(ended.0 == 1 && ended.2.contains(why), "{arguments}: {ended:?}");
    }
    vm.copies("VM:/data after");
    assert_eq!(fs::read(at("after/file")).unwrap(), b"small");
    assert!(!listing(&at("after")).contains(".lockstep"));
    vm.replays();
}

#[test]
fn a_guest_that_cannot_run_commands_says_so() {
    let files = tempfile::tempdir().unwrap();
    let image = busybox_image(files.path(), "image", &[]);
    for guest in ["--guest idle".into(), format!("--previous-machine --memory 300 --root {image} -- {IDLE}")] {
        // It is found by its name.
        let name = format!("old{}", std::process::id());
        let vm = Process::lockstep("vm", None, words(&format!("run --detached --name {name} {guest}"))).unwrap();
        vm.address("console").unwrap();
        let ended = ends(exec(&name, "", "true"), b"");
        assert!(ended.0 == 1 && ended.2.contains("exec and cp need a Linux program"), "{ended:?}");
    }
}

#[test]
fn every_byte_arrives_once_across_failovers_and_none_before_its_release() {
    let files = tempfile::tempdir().unwrap();
    let program = Setup::program(busybox_image(files.path(), "image", &[]), words(IDLE));
    let mut pair = Pair::start(&Setup { memory_mib: 300, ..program });
    let hosts = pair.consoles.join(",");
    let mut echo =
        start(exec(&hosts, "-i", "echo once >>/tmp/starts; busybox cat; busybox cat /tmp/starts >&2; exit 3"));
    let (mut input, mut echoed) = (echo.stdin.take().unwrap(), echo.stdout.take().unwrap());
    input.write_all(b"first").unwrap();
    hears(&mut echoed, "first");
    pair.relay().rule(|rules| rules.withhold_acks = true);
    input.write_all(b"held").unwrap();
    assert!(!has_output(&echoed, Duration::from_millis(300)), "output has left before its release");
    pair.relay().rule(|rules| rules.withhold_acks = false);
    hears(&mut echoed, "held");

    // Both directions are full at each fault. The second backup gets the session with the guest's memory.
    let data = noise(6 << 20);
    let (mut copy, mut got) = (start(lockstep(["cp", "-", &format!("{hosts}:/tmp")])), vec![0; data.len()]);
    let mut archive = tar::Builder::new(Vec::new());
    let mut header = tar::Header::new_gnu();
    header.set_size(1 << 20);
    header.set_mode(0o644);
    header.set_mtime(1);
    archive.append_data(&mut header, "a/copy", &data[..1 << 20]).unwrap();
    let archive = archive.into_inner().unwrap();
    copy.stdin.as_mut().unwrap().write_all(&archive[..500_000]).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| { input }.write_all(&data).unwrap());
        let mut parts = got.chunks_mut(data.len() / 4);
        let mut goes_on = || echoed.read_exact(parts.next().unwrap()).unwrap();
        goes_on();
        pair.kill(0);
        goes_on();
        pair.joins(0);
        pair.protected(1);
        pair.operates("switch");
        pair.protected(0);
        goes_on();
        pair.signal(0, Signal::SIGSTOP);
        goes_on();
    });
    let ended = echo.wait_with_output().unwrap();
    assert!(got == data && echoed.read(&mut [0]).unwrap() == 0);
    assert_eq!((ended.status.code(), ended.stderr), (Some(3), b"once\n".into()));
    copy.stdin.take().unwrap().write_all(&archive[500_000..]).unwrap();
    assert!(copy.wait().unwrap().success());
    assert!(output(exec(&hosts, "", "busybox cat /tmp/a/copy"), b"").stdout == data[..1 << 20]);
}

/// The arbiter still has the console port of a VM that has died, and another VM has opened that port.
#[test]
fn a_command_for_a_vm_does_not_reach_the_one_that_has_its_port_now() {
    let other = Recorded::start(&["--name", "other"]);
    let directory = other.files.path().join("arbiter");
    fs::create_dir(&directory).unwrap();
    let directory = directory.to_str().unwrap();
    let (arbiter, _) = lockstep_arbiter::open(&directory.parse().unwrap()).unwrap();
    let control = Some(other.console.clone());
    let claim = Claim { generation: 1, host: 1, host_name: "first".into(), shared_with: None, control };
    arbiter.compare_and_set("dead", None, &claim).unwrap();

    let commands = [
        "exec dead busybox touch /work/file",
        "cp image/etc/passwd dead:/work/file",
        "console dead --wait 1",
        "logs dead",
        "status dead",
        "snapshot dead snapshot",
        "pause dead",
        "reset dead",
        "switch dead",
        "stop dead",
    ];
    // Together, because some wait for seconds for the VM to come back.
    let started = commands.map(|line| {
        let mut command = lockstep(words(line));
        command.env("LOCKSTEP_ARBITER", directory).current_dir(other.files.path());
        (line, Process::start(line, command, None).unwrap())
    });
    for (line, mut command) in started {
        let (status, said) = (command.ends().unwrap(), command.said().join("\n"));
        assert!(!status.success() && said.contains(r#"the port is now that of VM "other""#), "{line}: {said}");
    }
    assert_eq!(other.does("busybox ls /work"), "");
}
