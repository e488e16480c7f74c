//! Tests that every thread of a running VM's process has a filter of system calls, few capabilities, and a user of
//! its own, and writes only in its own directories.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use lockstep_testbed::eventually;
use lockstep_testbed::process::{Process, confine, lockstep, program};

/// CAP_DAC_OVERRIDE, to write files of other users, and CAP_SYS_NICE, for real-time priority.
const FILES: u64 = 1 << 1;
const PRIORITY: u64 = 1 << 23;

/// A process whose guest runs. Dropping it ends the guest.
struct Running(Child);

impl Running {
    fn start(mut command: Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it starts");
        let mut first = String::new();
        BufReader::new(child.stdout.as_mut().expect("a pipe")).read_line(&mut first).expect("the guest's output");
        assert!(first.contains("guest shell"), "{first}");
        Running(child)
    }

    /// The fields of each thread's status in /proc, by the thread's name.
    fn threads(&self) -> BTreeMap<String, BTreeMap<String, String>> {
        let threads = std::fs::read_dir(format!("/proc/{}/task", self.0.id())).expect("the threads");
        let status = |thread: std::io::Result<std::fs::DirEntry>| {
            let text = std::fs::read_to_string(thread.ok()?.path().join("status")).ok()?;
            let fields = text.lines().filter_map(|line| line.split_once(":\t"));
            let fields: BTreeMap<_, _> = fields.map(|(name, value)| (name.into(), value.to_owned())).collect();
            Some((fields["Name"].clone(), fields))
        };
        threads.filter_map(status).collect()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn capabilities(fields: &BTreeMap<String, String>, set: &str) -> u64 {
    u64::from_str_radix(&fields[set], 16).expect("a number")
}

fn image(directory: &Path) -> String {
    let image = directory.join("disk.img");
    std::fs::File::create(&image).expect("an image").set_len(1 << 20).expect("room for it");
    image.display().to_string()
}

#[test]
fn every_thread_of_a_vm_is_limited() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = image(directory.path());
    let vm = Running::start(lockstep(["run", "--disk", &disk]));
    // Each thread names and limits itself, and the guest's first line does not wait for that.
    let have_started = || {
        let threads = vm.threads();
        let are_named = ["vcpu", "timer", "disk0", "lockstep"].iter().all(|name| threads.contains_key(*name));
        (are_named && capabilities(&threads["timer"], "CapPrm") == 0).then_some(threads)
    };
    let threads = eventually("all threads have started, and the timer has no capabilities", have_started).unwrap();
    for (name, fields) in &threads {
        assert_eq!((&*fields["Seccomp"], &*fields["NoNewPrivs"]), ("2", "1"), "{name}");
        let allowed = match name.as_str() {
            "vcpu" | "timer" => 0,
            _ => FILES | PRIORITY,
        };
        assert_eq!(capabilities(fields, "CapPrm") & !allowed, 0, "{name}: {fields:?}");
        assert_eq!(capabilities(fields, "CapBnd"), 0, "{name}");
        // Real, effective and saved ID, and the one for files.
        let own = 0x7000_0000 + vm.0.id();
        let ids = format!("{own}\t{own}\t{own}\t0");
        assert_eq!((&fields["Uid"], &fields["Gid"], fields["Groups"].trim()), (&ids, &ids, ""), "{name}");
    }
    drop(vm);
    let vm = Running::start(lockstep(["run", "--no-seccomp"]));
    assert!(vm.threads().values().all(|fields| fields["Seccomp"] == "0"));
}

/// The test leads the exit report to another directory, as a thread under hostile control might.
#[test]
fn a_vm_of_root_writes_only_in_its_own_directories() {
    let directory = tempfile::tempdir().expect("a directory");
    let (own, foreign) = (directory.path().join("own"), directory.path().join("foreign"));
    std::fs::create_dir_all(own.join("arbiter")).expect("a directory");
    std::fs::create_dir(&foreign).expect("a directory");
    let escapes = |more: &[&str]| {
        let reports = own.join("reports");
        std::fs::create_dir(&reports).expect("a directory");
        let mut command = lockstep(["primary", "--name", "vm", "--start-alone", "--replace", "--guest", "idle"]);
        command.args(["--control", "127.0.0.1:0", "--channel", "127.0.0.1:0"]).env("TMPDIR", &own).current_dir(&own);
        command.args(["--outcome", "reports/outcome", "--arbiter"]).arg(own.join("arbiter")).args(more);
        let mut vm = Process::start("primary", command, None).unwrap();
        let console = vm.address("console").unwrap();
        vm.hears("that it runs", |line| line.contains("started, unprotected").then_some(())).unwrap();
        std::fs::remove_dir(&reports).and_then(|()| std::os::unix::fs::symlink(&foreign, &reports)).expect("a link");
        assert!(lockstep(["stop", &console]).status().expect("it runs").success());
        assert!(vm.ends().unwrap().success(), "{:?}", vm.said());
        std::fs::remove_file(&reports).expect("the link");
        foreign.join("outcome").exists()
    };
    assert!(!escapes(&[]));
    // A pipe needs no rule.
    assert!(!escapes(&["--log", "/dev/stdout"]));
    // The operator's own link is followed.
    let logs = directory.path().join("logs");
    std::fs::create_dir(&logs).expect("a directory");
    std::os::unix::fs::symlink("../logs/new", own.join("log")).expect("a link");
    assert!(!escapes(&["--log", "log"]));
    assert!(logs.join("new").exists());
    assert!(escapes(&["--no-seccomp"]));
}

#[test]
fn a_program_of_root_gets_files_that_only_root_can_read() {
    let directory = tempfile::Builder::new().permissions(Permissions::from_mode(0o700)).tempdir().expect("a directory");
    let (program, secret) = (directory.path().join("cat"), directory.path().join("secret"));
    std::fs::copy("/bin/cat", &program).and_then(|_| std::fs::write(&secret, "of root\n")).expect("two files");
    let mut command = lockstep(["run", "--add"]);
    command.arg(&secret).arg("--").args([&program, &secret]).env("XDG_CACHE_HOME", directory.path());
    let output = command.output().expect("it runs");
    assert!(String::from_utf8_lossy(&output.stdout).contains("of root"), "{output:?}");
}

/// The kernel forgets this request when the user changes. The test bed and service managers rely on it.
#[test]
fn a_vm_that_is_to_end_with_its_parent_does_so() {
    let mut command = lockstep(["run"]);
    confine(&mut command, None).expect("no namespace is opened");
    let starter = std::thread::spawn(|| Running::start(command));
    let mut vm = starter.join().expect("it starts");
    let status = eventually("the VM ends with its parent", || vm.0.try_wait().expect("it is a child")).unwrap();
    assert_eq!(status.signal(), Some(9));
}

/// Runs `lockstep run` as the user `nobody`, who may use /dev/kvm in this command's own view of the file system.
fn as_nobody(directory: &Path, arguments: &[&str]) -> Command {
    let mut command = Command::new("unshare");
    let script =
        r#"! [ -e /dev/kvm ] || { cp -a /dev/kvm "$0" && chmod 666 "$0" && mount --bind "$0" /dev/kvm; } && exec "$@""#;
    command.args(["--mount", "sh", "-c", script]).arg(directory.join("kvm")).arg(program());
    command.args(["run", "--run-as", "nobody"]).args(arguments).env_remove("RUST_BACKTRACE");
    command
}

#[test]
fn a_vm_goes_on_as_a_user_of_its_own() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = image(directory.path());
    // The directory belongs to root, so the image's metadata could not be written later.
    let output = as_nobody(directory.path(), &["--disk", &disk]).stdin(Stdio::null()).output().expect("it runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.contains("`nobody` cannot create files in"), "{said}");

    std::os::unix::fs::chown(directory.path(), Some(65534), Some(65534)).expect("root may do this");
    let vm = Running::start(as_nobody(directory.path(), &["--disk", &disk]));
    for (name, fields) in vm.threads() {
        assert_eq!(fields["Uid"], "65534\t65534\t65534\t65534", "{name}");
        assert_eq!(capabilities(&fields, "CapPrm") & !PRIORITY, 0, "{name}");
    }
}

/// It runs guests in its own process, unlike most measurements.
#[test]
fn a_measurement_of_a_guest_keeps_the_limits() {
    let output = lockstep(["bench", "replay-idle", "--quick"]).output().expect("it starts");
    assert!(output.status.success(), "{output:?}");
}
