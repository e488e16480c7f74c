//! Follows "From a crash to its cause" in docs/advanced/debugging.md: runs its commands, and compares their output with the
//! lines below them, in which `…` stands for any text.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use lockstep_testbed::process::Process;
use serde_json::json;
use support::registry::{Image, Layer, Registry};
use support::{TIMEOUT, eventually};

use crate::agent_cluster::{Cluster, HOSTS};

/// A command, and the lines below it.
type Step<'a> = (&'a str, Vec<&'a str>);

fn steps(block: &str) -> Vec<Step<'_>> {
    let mut steps: Vec<Step> = Vec::new();
    for line in block.lines() {
        match line.strip_prefix("$ ") {
            Some(command) => steps.push((command.split(" #").next().unwrap().trim_end(), Vec::new())),
            None => steps.last_mut().expect("a block begins with a command").1.push(line),
        }
    }
    steps
}

/// Whether the output has all that the page shows, in its order.
fn shows(output: &str, shown: &[&str]) -> bool {
    let answers = shown.iter().filter(|line| !line.starts_with("(gdb) "));
    let mut parts = answers.flat_map(|line| line.split('…')).map(str::trim);
    parts.try_fold(output, |rest, part| Some(rest.split_once(part)?.1)).is_some()
}

fn image(directory: &Path, source: &str) -> Image {
    std::fs::write(directory.join("greeter.c"), source).unwrap();
    let built = Command::new("gcc").args(["-g", "-o", "greeter", "greeter.c"]).current_dir(directory).output();
    assert!(built.as_ref().is_ok_and(|built| built.status.success()), "{built:?}");
    // `true` needs the same libraries.
    let files = Layer::default()
        .programs(&["/usr/bin/true"])
        .file("usr/local/bin/greeter", std::fs::read(directory.join("greeter")).unwrap())
        .file("entry.sh", "#!/bin/sh\nset -e\nmkdir -p /tmp/greeter\nexec \"$@\"\n");
    let config = json!({ "Entrypoint": ["/entry.sh"], "Cmd": ["/usr/local/bin/greeter"], "User": "app" });
    Image::busybox(config).with(files.gzip())
}

/// The reader of the page.
struct Reader<'a> {
    registry: Registry,
    arbiter: String,
    /// Has the source, and the reader's home directories.
    directory: &'a Path,
    forward: Option<(Process, String)>,
}

impl Reader<'_> {
    fn start(&self, home: &str, words: &[&str]) -> Process {
        let mut command = self.registry.lockstep(&self.directory.join(home), words);
        command.env("LOCKSTEP_ARBITER", &self.arbiter).current_dir(self.directory);
        Process::start(words[0], command, None).unwrap()
    }

    /// Runs a command, and returns its output.
    fn types(&mut self, (command, shown): &Step) -> String {
        let mut words: Vec<&str> = command.split(' ').collect();
        let mut home = "home";
        match words[..] {
            ["echo", request, "|", "nc", "localhost", "7000"] => return self.asks(request).unwrap_or_default(),
            ["export", _] => return String::new(),
            ["lockstep", "forward", vm, "7000"] => {
                let forward = self.start(home, &["forward", vm, "0:7000"]);
                let address =
                    |line: &str| Some(line.split(' ').find(|word| word.starts_with("127.0.0.1:"))?.to_owned());
                let address = forward.hears("its address", address).unwrap();
                self.forward = Some((forward, address));
                return String::new();
            }
            // No failover but the story's, and no end of the minute, however busy this machine is.
            ["lockstep", "protect", ..] => {
                words.iter_mut().filter(|word| **word == "60s").for_each(|word| *word = "1h");
                words.splice(3..3, ["--timeout", "2s", "--memory", "300"]);
            }
            ["lockstep", "debug", ..] => {
                // This computer has never had the image.
                home = "other-home";
                words.extend(["--", "-nx", "-batch"]);
                words.extend(shown.iter().filter_map(|line| line.strip_prefix("(gdb) ")).flat_map(|it| ["-ex", it]));
            }
            ["lockstep", ..] => {}
            _ => panic!("this test cannot run `{command}`"),
        }
        self.start(home, &words[1..]).succeeds().unwrap()
    }

    /// Does what `nc` does.
    fn asks(&self, request: &str) -> std::io::Result<String> {
        let mut server = TcpStream::connect(&self.forward.as_ref().expect("a forwarded port").1)?;
        server.set_read_timeout(Some(TIMEOUT))?;
        server.write_all(format!("{request}\n").as_bytes())?;
        let mut answer = String::new();
        server.read_to_string(&mut answer).map(|_| answer)
    }

    /// Repeats a request or `lockstep events` until it shows what the page does. All else must do so at once.
    fn follows(&mut self, block: &str) {
        for step in steps(block) {
            let may_repeat = step.0.starts_with("echo hello") || step.0.starts_with("lockstep events");
            eventually(step.0, || {
                let output = self.types(&step);
                let is_right = shows(&output, &step.1);
                assert!(is_right || may_repeat, "{}: {output}", step.0);
                is_right.then_some(())
            });
        }
    }
}

#[test]
fn a_watchpoint_leads_from_a_crash_to_a_request_before_the_failover() {
    let page = include_str!("../../docs/advanced/debugging.md");
    let section = page.split("\n## ").find(|section| section.starts_with("From a crash")).expect("the story");
    let blocks: Vec<&str> = section.split("```").skip(1).step_by(2).map(|it| it.split_once('\n').unwrap().1).collect();
    let [source, before, after, debugging] = blocks[..] else { panic!("the story has four blocks") };

    support::offline::go_offline();
    let (mut cluster, directory) = (Cluster::of(&HOSTS, 400), tempfile::tempdir().unwrap());
    let (registry, directory) = (Registry::start(), directory.path());
    registry.push("example/greeter", &image(directory, source));
    let mut reader = Reader { registry, arbiter: cluster.agents.arbiter().into(), directory, forward: None };
    reader.follows(before);
    let [primary, survivor] = cluster.protected("greeter", None);
    cluster.agents.kill(primary);
    // The new backup saves the crash too, but has not seen its cause.
    let [_, newcomer] = cluster.protected("greeter", Some(primary));
    let control = cluster.sees("the new standby", |view| {
        Some(view.vms["greeter"].replicas.iter().find(|side| side.host == newcomer)?.control.clone())
    });
    eventually("it keeps a stretch", || support::console::status(&control, None)?.stretch);
    reader.follows(after);
    eventually("both hosts have the crash", || {
        let listed = reader.start("home", &["debug", "greeter", "--list"]).succeeds().unwrap();
        [survivor, newcomer].iter().all(|host| listed.contains(host)).then_some(())
    });
    reader.follows(debugging);

    reader.start("home", &["debug", "greeter", "--save", "crash.log"]).succeeds().unwrap();
    let replayed = reader.start("home", &["replay", "crash.log"]).succeeds().unwrap();
    assert!(replayed.contains("equivalent") && !replayed.contains("from the snapshot"), "{replayed}");
}
