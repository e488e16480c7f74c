//! Whole computers as namespaces, each with its own network, processes, `/etc` and `/var/lib`. A test types commands
//! there, cuts their power, and makes their disks sick. The scripts `computers/site` and `computers/disk` make them, and
//! others beside them stand in for ssh and systemd, or boot the real systemd.

use std::cell::Cell;
use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use lockstep_testbed::process::program;
use nix::sched::{CloneFlags, setns};

use crate::registry::Registry;
use crate::{eventually, scratch};

/// How the computers are connected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Layout {
    /// `you`, `a` and `b` on two Ethernet segments. lockstep is not installed.
    Switched,
    /// The first is 10.0.1.1, the second 10.0.2.1, and so on, with only a router between them. They know each other's
    /// names, and have lockstep.
    Routed,
    /// The same, and each seems to run systemd.
    RoutedWithSystemd,
    /// The same, and each runs the real systemd in a container.
    Booted,
    /// Like `RoutedWithSystemd`, but they are 10.0.0.1, 10.0.0.2 and so on, and all are on one switch.
    Lan,
}

/// The computers. All their processes end when this is dropped.
pub struct Computers {
    init: Child,
    /// Has their files and logs. It stays if the test fails.
    directory: PathBuf,
    terminals: Cell<usize>,
    /// Variables for all commands, as `NAME=VALUE` does in a shell.
    pub variables: Vec<(String, String)>,
}

/// A command that was started.
pub struct Terminal {
    /// The command.
    pub command: String,
    process: Child,
    output: PathBuf,
}

impl Terminal {
    /// What it has printed so far, on both streams.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output).expect("its output")).into_owned()
    }

    /// Waits for a whole line with this text, and returns it.
    #[track_caller]
    pub fn line_with(&mut self, text: &str) -> String {
        eventually(&format!("`{}` prints `{text}`", self.command), || {
            let has_ended = self.process.try_wait().expect("a status").is_some();
            let output = self.output();
            let line = output.split_inclusive('\n').find(|line| line.contains(text) && line.ends_with('\n'));
            assert!(line.is_some() || !has_ended, "`{}` has ended without `{text}`:\n{output}", self.command);
            line.map(|line| line.trim().to_owned())
        })
    }

    /// Waits for the end, and returns the output: as an error, if the command failed.
    pub fn ends(mut self) -> Result<String, String> {
        let status = self.process.wait().expect("a status");
        if status.success() {
            Ok(self.output())
        } else {
            Err(format!("`{}`: {status}\n{}", self.command, self.output()))
        }
    }
}

impl Computers {
    /// Boots computers with these names, of 10 letters at most.
    pub fn up(layout: Layout, names: &[&str]) -> Self {
        assert!(nix::unistd::geteuid().is_root(), "this test makes namespaces and needs root");
        let directory = tempfile::tempdir_in(scratch()).expect("a directory").keep();
        println!("the computers' files and logs are in {}", directory.display());
        let layout = match layout {
            Layout::Switched => "switched",
            Layout::Routed => "routed",
            Layout::RoutedWithSystemd => "systemd",
            Layout::Booted => "booted",
            Layout::Lan => "lan",
        };
        let mut init = Command::new("unshare");
        init.args(["--mount", "--net", "--pid", "--fork", "--kill-child=TERM", "--mount-proc"]);
        init.args(["tests/support/computers/site", "up"]).arg(&directory).arg(program()).arg(layout).args(names);
        init.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../.."));
        let mut init = init.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("there is `unshare`");
        let mut said = String::new();
        BufReader::new(init.stdout.take().expect("a pipe")).read_line(&mut said).expect("a line");
        assert_eq!(said, "ready\n");
        // No test reaches Docker Hub.
        let variables =
            vec![("LOCKSTEP_REGISTRY_MIRROR".into(), "none".into()), ("LOCKSTEP_NO_TRIAL".into(), "1".into())];
        Computers { init, directory, terminals: Cell::new(0), variables }
    }

    /// Boots computers with systemd, and makes a cluster of the first `hosts`. The others log in as operators.
    pub fn cluster(names: &[&str], hosts: usize) -> Self {
        Self::cluster_in(Layout::RoutedWithSystemd, names, hosts)
    }

    /// The same in another layout.
    pub fn cluster_in(layout: Layout, names: &[&str], hosts: usize) -> Self {
        let computers = Self::up(layout, names);
        let join = computers.start(names[0], "lockstep cluster init").line_with("lockstep cluster join");
        for (index, name) in names.iter().enumerate().skip(1) {
            computers.run(name, &if index < hosts { join.clone() } else { join.replace(" join ", " login ") });
        }
        computers
    }

    /// Lets a registry take Docker Hub's place. Only this computer reaches it, at its own loopback address, and only
    /// until it crashes.
    pub fn reach_registry(&mut self, computer: &str, registry: &Registry) {
        let listener = self.within(computer, || TcpListener::bind("127.0.0.1:5000")).expect("a free port");
        let registry = registry.address().to_owned();
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let server = TcpStream::connect(&registry).expect("the registry runs");
                let clone = |socket: &TcpStream| socket.try_clone().expect("a descriptor");
                for (mut from, mut to) in [(clone(&client), clone(&server)), (server, client)] {
                    std::thread::spawn(move || drop(std::io::copy(&mut from, &mut to)));
                }
            }
        });
        self.variables.push(("LOCKSTEP_REGISTRY_MIRROR".into(), "http://127.0.0.1:5000".into()));
        self.variables.push(("NO_PROXY".into(), "*".into()));
    }

    /// A command beside the computers. `offline`: it has their switch's or router's network instead of this machine's.
    fn command(&self, offline: bool) -> Command {
        let namespaces = format!("/proc/{}/ns", self.init.id());
        let mut command = Command::new("nsenter");
        command.args([format!("--mount={namespaces}/mnt"), format!("--pid={namespaces}/pid_for_children")]);
        command.args(offline.then(|| format!("--net={namespaces}/net")));
        let is_of_this_machine = |name: &str| {
            ["LOCKSTEP_", "XDG_", "TMPDIR", "DOCKER_", "COMPOSE_"].iter().any(|start| name.starts_with(start))
        };
        for (name, _) in std::env::vars().filter(|(name, _)| is_of_this_machine(name)) {
            command.env_remove(name);
        }
        command.envs(std::env::vars().filter(|(name, _)| name == "LOCKSTEP_BACKEND"));
        command.envs(self.variables.iter().cloned()).args(["timeout", "900"]);
        command
    }

    /// Starts a shell command as root on a computer, which boots first if it is down.
    pub fn start(&self, computer: &str, command: &str) -> Terminal {
        self.start_typing(computer, command, "", true)
    }

    /// The same with this input. `offline` is false for a command of `you` that needs this machine's network.
    pub fn start_typing(&self, computer: &str, command: &str, typed: &str, offline: bool) -> Terminal {
        self.terminals.set(self.terminals.get() + 1);
        let output = self.directory.join(format!("terminal-{}.log", self.terminals.get()));
        let file = File::create(&output).expect("a file");
        let mut script = self.command(offline);
        script.args(["/mnt/bin/site", "on", computer, command]);
        script.stdin(Stdio::piped()).stdout(file.try_clone().expect("a descriptor")).stderr(file);
        let mut process = script.spawn().expect("there is `nsenter`");
        process.stdin.take().expect("a pipe").write_all(typed.as_bytes()).expect("room in the pipe");
        Terminal { command: format!("{computer}# {command}"), process, output }
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub fn run(&self, computer: &str, command: &str) -> String {
        println!("{computer}# {command}");
        self.start(computer, command).ends().unwrap_or_else(|error| panic!("{error}"))
    }

    /// Runs a command that must fail with this text.
    #[track_caller]
    pub fn refuses(&self, computer: &str, command: &str, text: &str) {
        println!("{computer}# {command}");
        let result = self.start(computer, command).ends();
        assert!(result.as_ref().is_err_and(|error| error.contains(text)), "`{command}` lacks `{text}`: {result:?}");
    }

    /// Repeats a command until it succeeds and prints this text.
    #[track_caller]
    pub fn prints(&self, computer: &str, command: &str, text: &str) {
        println!("{computer}# {command}");
        eventually(text, || self.start(computer, command).ends().ok().filter(|output| output.contains(text)));
    }

    /// Runs a shell command in the router's network.
    #[track_caller]
    pub fn on_router(&self, command: &str) {
        assert!(self.command(true).args(["sh", "-ec", command]).status().expect("a status").success(), "{command}");
    }

    /// Cuts a computer's power. Its disk loses what was not flushed, and is healthy at the next boot unless it is full.
    pub fn crash(&self, computer: &str) {
        println!("{computer} loses its power");
        self.on_router(&format!("/mnt/bin/site crash {computer}"));
    }

    /// The same for several computers at the same moment.
    pub fn crash_together(&self, computers: &[&str]) {
        let names = computers.join(" ");
        println!("{names} lose their power");
        self.on_router(&format!("/mnt/bin/site crash {names}"));
    }

    /// Has the real systemd shut these computers down at the same moment, and waits until they are off.
    pub fn shut_down(&self, computers: &[&str]) {
        println!("{computers:?} shut down");
        self.on_router(&format!("/mnt/bin/site halt poweroff {}", computers.join(" ")));
    }

    /// Has the real systemd reboot a computer, and waits until it has booted.
    pub fn reboot(&self, computer: &str) {
        println!("{computer} reboots");
        self.on_router(&format!("/mnt/bin/site halt reboot {computer}"));
    }

    /// Fills a computer's disk until only so many bytes are free.
    pub fn leave_room(&self, computer: &str, bytes: u64) {
        self.disk(&format!("fill {computer} {bytes}"));
    }

    /// Fills a computer's disk.
    pub fn fill_disk(&self, computer: &str) {
        self.leave_room(computer, 0);
    }

    /// Deletes what has filled a computer's disk.
    pub fn make_room(&self, computer: &str) {
        self.disk(&format!("make-room {computer}"));
    }

    /// Lets all writes to a computer's disk wait, until [`heal_disk`](Self::heal_disk).
    pub fn hang_disk(&self, computer: &str) {
        self.disk(&format!("hang {computer}"));
    }

    /// Lets writes to a computer's disk wait for up to 0.3 s each, until [`heal_disk`](Self::heal_disk).
    pub fn slow_disk(&self, computer: &str) {
        self.disk(&format!("slow {computer}"));
    }

    /// Lets all accesses to a computer's disk fail with `EIO`, until its next boot.
    pub fn fail_disk(&self, computer: &str) {
        self.disk(&format!("fail {computer}"));
    }

    /// Ends the delays of a hung or slow disk.
    pub fn heal_disk(&self, computer: &str) {
        self.disk(&format!("heal {computer}"));
    }

    fn disk(&self, arguments: &str) {
        println!("disk: {arguments}");
        self.on_router(&format!("/mnt/bin/disk {arguments}"));
    }

    /// Where this machine sees a computer's `/root`.
    pub fn home(&self, computer: &str) -> PathBuf {
        self.directory.join(computer).join("root")
    }

    /// Replaces a computer's `lockstep`. Running processes keep theirs.
    pub fn install(&self, computer: &str, program: &Path) {
        let directory = self.home(computer).join("bin");
        let new = directory.join("new");
        // With a link, all computers share the program's pages.
        let installed = fs::create_dir_all(&directory)
            .and_then(|()| fs::hard_link(program.canonicalize()?, &new).or_else(|_| fs::copy(program, &new).map(drop)))
            .and_then(|()| fs::rename(&new, directory.join("lockstep")));
        installed.expect("room for the program");
    }

    /// Runs `what` in a computer's network. Sockets and threads that it creates stay there.
    pub fn within<T: Send>(&self, computer: &str, what: impl FnOnce() -> T + Send) -> T {
        let pid = fs::read_to_string(self.directory.join(computer).join("pid")).expect("the computer runs");
        Self::within_network(&format!("/proc/{}/root/proc/{}/ns/net", self.init.id(), pid.trim()), what)
    }

    /// The same in the router's network.
    pub fn within_router<T: Send>(&self, what: impl FnOnce() -> T + Send) -> T {
        Self::within_network(&format!("/proc/{}/ns/net", self.init.id()), what)
    }

    fn within_network<T: Send>(path: &str, what: impl FnOnce() -> T + Send) -> T {
        let network = File::open(path);
        let entered = || {
            setns(network.expect("its network"), CloneFlags::CLONE_NEWNET).expect("root may enter it");
            what()
        };
        std::thread::scope(|scope| scope.spawn(entered).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Computers {
    fn drop(&mut self) {
        // This closes its input, and all processes of the computers end with it.
        let _ = self.init.wait();
        if !std::thread::panicking() {
            fs::remove_dir_all(&self.directory).expect("the computers' files are removed");
        }
    }
}
