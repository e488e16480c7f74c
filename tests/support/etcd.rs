//! A cluster of Debian's `etcd` on loopback for one test, with reserved ports and a temporary directory.

use std::io::Write;
use std::process::{Command, Output, Stdio};

use lockstep_testbed::ensemble::Port;
use lockstep_testbed::process::Process;
use tempfile::TempDir;

use crate::eventually;

pub struct Etcd {
    members: Vec<Process>,
    clients: Vec<Port>,
    _between: Vec<Port>,
    _directory: TempDir,
}

impl Etcd {
    /// Starts a cluster of `count` servers and waits until it accepts requests.
    #[track_caller]
    pub fn start(count: usize) -> Etcd {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let clients: Vec<Port> = (0..count).map(|_| Port::reserve().unwrap()).collect();
        let between: Vec<Port> = (0..count).map(|_| Port::reserve().unwrap()).collect();
        let url = |port: &Port| format!("http://{}", port.address());
        let all: Vec<String> =
            between.iter().enumerate().map(|(index, port)| format!("m{index}={}", url(port))).collect();
        let all = all.join(",");
        let member = |index: usize| {
            let data = directory.path().join(format!("data{index}"));
            let arguments = [
                "--name".into(),
                format!("m{index}"),
                "--data-dir".into(),
                data.display().to_string(),
                "--listen-client-urls".into(),
                url(&clients[index]),
                "--advertise-client-urls".into(),
                url(&clients[index]),
                "--listen-peer-urls".into(),
                url(&between[index]),
                "--initial-advertise-peer-urls".into(),
                url(&between[index]),
                "--initial-cluster".into(),
                all.clone(),
                "--initial-cluster-token".into(),
                format!("test-{}", clients[0].number),
                "--heartbeat-interval".into(),
                "50".into(),
                "--election-timeout".into(),
                "500".into(),
                // With the default, a busy machine takes seconds for each password.
                "--bcrypt-cost".into(),
                "4".into(),
                "--log-level".into(),
                "warn".into(),
                "--logger".into(),
                "zap".into(),
            ];
            let mut command = Command::new("etcd");
            command.args(&arguments);
            Process::start(&format!("etcd {index}"), command, None).unwrap()
        };
        let members = (0..count).map(member).collect();
        let mut cluster = Etcd { members, clients, _between: between, _directory: directory };
        cluster.serves();
        cluster
    }

    /// Waits until all running servers accept requests.
    #[track_caller]
    pub fn serves(&mut self) {
        for index in 0..self.members.len() {
            if !self.members[index].is_over() {
                eventually("a server serves", || {
                    assert_eq!(self.members[index].ended(), None, "{:?}", self.members[index].said());
                    self.ctl_at(index, &["endpoint", "health"]).status.success().then_some(())
                });
            }
        }
    }

    /// The `--arbiter` URI for registers below `path`.
    pub fn uri(&self, path: &str) -> String {
        self.uri_as("", path)
    }

    /// The same, with credentials (`user:password@`).
    pub fn uri_as(&self, credentials: &str, path: &str) -> String {
        let servers: Vec<String> = self.clients.iter().map(Port::address).collect();
        format!("etcd://{credentials}{}{path}", servers.join(","))
    }

    /// The same, with server `first` first, so that clients ask it first.
    pub fn uri_beginning_with(&self, first: usize, path: &str) -> String {
        let mut addresses: Vec<String> = self.clients.iter().map(Port::address).collect();
        addresses.rotate_left(first);
        format!("etcd://{}{path}", addresses.join(","))
    }

    /// The `HOST:PORT` of a server.
    pub fn address(&self, index: usize) -> String {
        self.clients[index].address()
    }

    /// The number of servers.
    pub fn count(&self) -> usize {
        self.members.len()
    }

    pub fn member(&mut self, index: usize) -> &mut Process {
        &mut self.members[index]
    }

    /// Runs `etcdctl`, etcd's own client, against one server.
    pub fn ctl_at(&self, index: usize, arguments: &[&str]) -> Output {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &self.address(index)]).args(arguments);
        command
            .output()
            .unwrap_or_else(|error| panic!("cannot start {command:?}: {error}: install Debian's `etcd-client`"))
    }

    /// Runs `etcdctl` against the first running server and returns its output. Panics if it fails.
    #[track_caller]
    pub fn ctl(&self, arguments: &[&str]) -> String {
        let index = self.members.iter().position(|member| !member.is_over()).expect("a server that runs");
        let output = self.ctl_at(index, arguments);
        assert!(output.status.success(), "etcdctl {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Reads a key with `etcdctl`.
    pub fn get(&self, key: &str) -> Option<Vec<u8>> {
        let index = self.members.iter().position(|member| !member.is_over()).expect("a server that runs");
        let output = self.ctl_at(index, &["get", "--print-value-only", key]);
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        // `etcdctl` adds a newline to a value, and prints nothing for a missing key.
        output.stdout.strip_suffix(b"\n").map(<[u8]>::to_vec)
    }

    /// Writes a key with `etcdctl`.
    pub fn put(&self, key: &str, value: &[u8]) {
        let index = self.members.iter().position(|member| !member.is_over()).expect("a server that runs");
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").args(["--endpoints", &self.address(index), "put", key]);
        if value.is_empty() {
            // An empty value cannot be passed through a pipe.
            command.arg("");
        }
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("etcdctl starts");
        let written = child.stdin.take().expect("a pipe").write_all(value);
        assert!(child.wait().expect("it ends").success() && written.is_ok(), "etcdctl put {key}");
    }

    /// The index of the leader.
    #[track_caller]
    pub fn leader(&self) -> usize {
        let leads = |&index: &usize| {
            let said = self.ctl_at(index, &["endpoint", "status", "-w", "fields"]);
            let said = String::from_utf8_lossy(&said.stdout).into_owned();
            let field = |name: &str| {
                said.lines().find_map(|line| line.strip_prefix(&format!("\"{name}\" : "))).map(str::to_owned)
            };
            let leader = field("Leader");
            leader.is_some() && leader.as_deref() != Some("0") && leader == field("MemberID")
        };
        eventually("somebody leads", || (0..self.count()).filter(|&index| !self.members[index].is_over()).find(leads))
    }

    /// The index of a follower.
    #[track_caller]
    pub fn follower(&self) -> usize {
        let leader = self.leader();
        (0..self.count()).find(|&index| index != leader && !self.members[index].is_over()).expect("a follower")
    }
}
