//! Follows the guides for several computers: runs each command where its prompt says, and compares its output with the
//! lines below it, in which `…` stands for any text.
//!
//! The computers are namespaces (`guides/site`), on which scripts stand in for ssh and systemd.

use std::fs::{self, File};
use std::io::{BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use lockstep::testbed::process::program;
use support::eventually;

use crate::manual::{Page, Step, root};

/// The pages whose commands these tests run.
pub const FOLLOWED: [&str; 5] = ["keys", "pairs", "postgresql", "cluster", "upgrading"];

/// This machine has the program and the packages already.
const DONE: [&str; 2] = ["cargo build ", "sudo apt-get "];
/// A reader repeats these until they show what the page does.
const REPEATED: [&str; 6] =
    ["lockstep hosts", "lockstep vms", "lockstep status", "lockstep versions", "pg_isready", "redis-cli"];
/// These keep running in a terminal of their own.
const LASTING: [&str; 4] = ["lockstep primary", "lockstep backup", "psql", "scripts/count"];
const PASSWORD: &str = "secret";

/// The computers, and a reader's terminals on them.
struct Site {
    init: Child,
    /// Has the computers' files and logs. It stays if the test fails.
    directory: PathBuf,
    /// The `export` commands so far.
    exports: String,
    lasting: Vec<Terminal>,
    terminals: usize,
}

/// A command that was started.
struct Terminal {
    command: String,
    shown: Vec<String>,
    process: Child,
    output: PathBuf,
}

impl Terminal {
    fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.output).expect("its output")).into_owned()
    }

    /// Waits for the end. The error has the output, if the command failed or did not print what the page shows.
    fn ends(mut self) -> Result<(), String> {
        let status = self.process.wait().expect("a status");
        let output = self.output();
        if status.success() && self.shown.iter().all(|shown| output.lines().any(|line| matches(shown, line))) {
            return Ok(());
        }
        Err(format!("`{}`: {status}\n{output}", self.command))
    }
}

/// Whether a line has the words of `shown`.
fn matches(shown: &str, line: &str) -> bool {
    let [shown, line] =
        [shown, line].map(|text| format!(" {} ", text.split_whitespace().collect::<Vec<_>>().join(" ")));
    let mut parts = shown.split('…');
    let rest = line.strip_prefix(parts.next().unwrap_or_default().trim_end());
    // The space after one part may be the one before the next.
    let rest = rest.and_then(|rest| {
        parts.try_fold(rest, |rest, part| rest.find(part).map(|at| &rest[at + part.trim_end().len()..]))
    });
    rest.is_some_and(|rest| rest.trim().is_empty() || shown.ends_with("… "))
}

fn begins_with(command: &str, beginnings: &[&str]) -> bool {
    beginnings.iter().any(|beginning| command.starts_with(beginning))
}

impl Site {
    fn up() -> Site {
        assert!(nix::unistd::geteuid().is_root(), "this test makes namespaces and needs root");
        let directory = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory").keep();
        println!("the computers' files and logs are in {}", directory.display());
        let mut init = Command::new("unshare");
        init.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        init.args(["tests/commands/guides/site", "up"]).arg(&directory).arg(program()).current_dir(root());
        let mut init = init.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("there is `unshare`");
        let mut said = String::new();
        BufReader::new(init.stdout.take().expect("a pipe")).read_line(&mut said).expect("a line");
        assert_eq!(said, "ready\n");
        Site { init, directory, exports: String::new(), lasting: Vec::new(), terminals: 0 }
    }

    /// A command of `guides/site`. `offline`: it reaches only the site's networks.
    fn script(&self, offline: bool) -> Command {
        let namespaces = format!("/proc/{}/ns", self.init.id());
        let mut command = Command::new("nsenter");
        command.args([format!("--mount={namespaces}/mnt"), format!("--pid={namespaces}/pid_for_children")]);
        command.args(offline.then(|| format!("--net={namespaces}/net")));
        for (name, _) in std::env::vars().filter(|(name, _)| begins_with(name, &["LOCKSTEP_", "XDG_", "TMPDIR"])) {
            command.env_remove(name);
        }
        command.env("PGPASSWORD", PASSWORD).args(["timeout", "900", "/mnt/bin/site"]);
        command
    }

    fn start(&mut self, computer: &str, step: &Step) -> Terminal {
        // Lines at psql's prompt are typed.
        let (typed, shown): (Vec<_>, Vec<_>) = step.shown.iter().cloned().partition(|line| line.contains("=# "));
        let mut typed: String = typed.iter().map(|line| format!("{}\n", line.replace("postgres=# ", ""))).collect();
        if step.command.contains("--pwprompt") {
            typed = format!("{PASSWORD}\n{PASSWORD}\n");
        }
        self.terminals += 1;
        let output = self.directory.join(format!("terminal-{}.log", self.terminals));
        let file = File::create(&output).expect("a file");
        let mut script = self.script(!step.command.starts_with("scripts/debian-image"));
        script.args(["on", computer, &format!("{}{}", self.exports, step.command.trim_start_matches("sudo "))]);
        script.stdin(Stdio::piped()).stdout(file.try_clone().expect("a descriptor")).stderr(file);
        let mut process = script.spawn().expect("there is `nsenter`");
        process.stdin.take().expect("a pipe").write_all(typed.as_bytes()).expect("room in the pipe");
        Terminal { command: step.command.clone(), shown, process, output }
    }

    fn take(&mut self, computer: &str, step: &Step) {
        let command = step.command.as_str();
        println!("{computer}: {command}");
        if begins_with(command, &DONE) {
        } else if command.starts_with("export ") {
            self.exports += &format!("{command}; ");
        } else if command == "reboot -f" {
            assert!(self.script(true).args(["crash", computer]).status().expect("a status").success());
        } else if begins_with(command, &LASTING) {
            let terminal = self.start(computer, step);
            self.lasting.push(terminal);
            self.waits_for_clients();
        } else if begins_with(command, &REPEATED) {
            let mut last = String::new();
            eventually(command, || {
                let error = self.start(computer, step).ends().err();
                error.as_ref().filter(|error| **error != last).inspect(|error| println!("{error}"));
                last = error.clone().unwrap_or_default();
                error.is_none().then_some(())
            });
        } else {
            self.start(computer, step).ends().unwrap_or_else(|error| panic!("{error}"));
        }
    }

    /// Waits until the client that was started last has got answers.
    fn waits_for_clients(&mut self) {
        let last = self.lasting.last().expect("a terminal");
        if last.command.starts_with("psql") {
            eventually("the session commits", || (beats(last).len() > 2).then_some(()));
        } else if last.command.starts_with("scripts/count") {
            self.runs("redis-cli -h 10.9.0.2 exists count", &["1"]);
        }
    }

    /// Runs a command that no page has.
    fn runs(&mut self, command: &str, shown: &[&str]) {
        let shown = shown.iter().map(|line| line.to_string()).collect();
        self.take("you", &Step { computer: String::new(), command: command.into(), shown });
    }

    fn follows(&mut self, guide: &str) {
        for step in Page::read(format!("docs/guide/{guide}.md")).steps() {
            let computers = match step.computer.as_str() {
                "" => vec!["you"],
                "both" => vec!["a", "b"],
                "each" => vec!["a", "b", "c"],
                one => vec![one],
            };
            if step.command.starts_with("lockstep stop") {
                // The guide's client must end by itself before its server does.
                self.lasting("scripts/count").into_iter().for_each(|count| count.ends().unwrap());
            }
            computers.into_iter().for_each(|computer| self.take(computer, &step));
        }
    }

    /// Takes the terminal in which this command runs.
    fn lasting(&mut self, command: &str) -> Option<Terminal> {
        let index = self.lasting.iter().position(|terminal| terminal.command.starts_with(command))?;
        Some(self.lasting.remove(index))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // This closes its input, and all processes of the site end with it.
        let _ = self.init.wait();
        if !std::thread::panicking() {
            fs::remove_dir_all(&self.directory).expect("the site's files are removed");
        }
    }
}

/// The rows that the guide's session has printed: a serial number, and the server's process.
fn beats(session: &Terminal) -> Vec<(usize, u32)> {
    let row = |line: &str| {
        let (number, process) = line.split_once('|')?;
        Some((number.trim().parse().ok()?, process.trim().parse().ok()?))
    };
    session.output().split_inclusive('\n').filter(|line| line.ends_with('\n')).filter_map(row).collect()
}

#[test]
fn a_shown_line_matches_by_its_words() {
    assert!(matches("db  protected  …  b  c  …", "db protected 3 b c 20 µs"));
    assert!(matches("… protected …", "state protected") && !matches("… protected …", "state unprotected"));
    assert!(matches("agent 0.1.0+…", "agent 0.1.0+5c1e") && !matches("agent 0.1.0+…", "agent 0.1.0"));
    assert!(!matches("PONG", "PONG PONG") && !matches("db … b c …", "db protected c b"));
}

#[test]
fn keys_are_made_and_replaced() {
    let mut site = Site::up();
    site.runs("packaging/install", &[]);
    site.follows("keys");
    site.runs("ssh root@a cat /etc/lockstep/keys.pem >a.pem && openssl verify -CAfile new.crt a.pem", &["a.pem: OK"]);
    // Its own certificate, and one authority.
    site.runs("grep -c 'BEGIN CERTIFICATE' a.pem", &["2"]);
}

#[test]
#[ignore = "downloads Debian's packages: scripts/campaign guides"]
fn a_pair_is_started_by_hand() {
    let mut site = Site::up();
    site.follows("pairs");
    while let Some(backup) = site.lasting("lockstep backup") {
        backup.ends().unwrap();
    }
}

#[test]
#[ignore = "downloads Debian's packages: scripts/campaign guides"]
fn postgresql_is_protected_on_three_hosts() {
    let mut site = Site::up();
    site.follows("postgresql");
    let session = site.lasting("psql").expect("the guide opens a session");
    let before = beats(&session).len();
    let beats = eventually("the session continues", || Some(beats(&session)).filter(|beats| beats.len() > before));
    assert!(beats.iter().copied().eq((1..=beats.len()).map(|number| (number, beats[0].1))), "{beats:?}");
    site.follows("cluster");
    site.follows("upgrading");
}
