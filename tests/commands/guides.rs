//! Follows the guides for several computers: runs each command where its prompt says, and compares its output with the
//! lines below it.

mod backups;
mod output;
mod tasks;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use support::computers::{self, Computers, Layout};
use support::eventually;
use support::registry::{Image, Registry};

use self::output::{is_writing, masked};
use crate::manual::{Page, Step};

/// Besides the guides and the recipes, these tests run the commands of these pages.
pub const FOLLOWED: [&str; 4] =
    ["docs/advanced/keys.md", "docs/advanced/pairs.md", "docs/reference/backups.md", "docs/reference/cluster.md"];

/// This machine has the program and the packages already.
const DONE: [&str; 2] = ["cargo build ", "sudo apt-get "];
/// A reader repeats these until they show what the page does.
const REPEATED: [&str; 13] = [
    "curl",
    "lockstep compose logs",
    "lockstep compose ps",
    "lockstep events",
    "lockstep snapshots list",
    "mosquitto_pub",
    "lockstep cluster status",
    "lockstep hosts",
    "lockstep vms",
    "lockstep status",
    "lockstep versions",
    "pg_isready",
    "redis-cli",
];
/// These keep running in a terminal of their own.
const LASTING: [&str; 6] = ["lockstep primary", "lockstep backup", "lockstep forward", "psql", "scripts/count", COUNT];
/// The tutorial's client.
const COUNT: &str = "redis-cli -h host-c --raw -r";
const PASSWORD: &str = "secret";
pub const HOSTS: [&str; 3] = ["host-a", "host-b", "host-c"];

/// The computers, and a reader's terminals on them.
pub struct Site {
    pub computers: Computers,
    /// Where `cd` has led on each computer.
    directories: BTreeMap<String, String>,
    /// The `export` commands so far.
    exports: String,
    /// What `cluster init` has printed in the place of `TOKEN`.
    token: String,
    lasting: Vec<Terminal>,
}

/// A command of a page that was started.
struct Terminal {
    step: Step,
    running: computers::Terminal,
}

impl Terminal {
    fn output(&self) -> String {
        self.running.output()
    }

    /// Waits for the end, and returns the output: as an error, unless the exit status is as the page says.
    fn result(self) -> Result<String, String> {
        match (self.running.ends(), self.step.fails) {
            (Ok(output), true) => Err(format!("`{}` does not fail:\n{output}", self.step.command)),
            // The first line has the command and its status.
            (Err(error), true) => Ok(error.split_once('\n').expect("two parts").1.into()),
            (result, false) => result,
        }
    }

    /// Waits for the end, and checks the output.
    #[track_caller]
    fn ends(self) -> String {
        let step = self.step.clone();
        let output = self.result().unwrap_or_else(|error| panic!("{error}"));
        step.has_printed(&output);
        output
    }
}

fn begins_with(command: &str, beginnings: &[&str]) -> bool {
    beginnings.iter().any(|beginning| command.starts_with(beginning))
}

impl Site {
    /// The computers of the guides for hosts that are set up by hand.
    fn up() -> Site {
        Site::of(Computers::up(Layout::Switched, &["you", "a", "b"]))
    }

    /// Those of the guides for a cluster.
    fn routed(registry: &Registry) -> Site {
        let mut computers = Computers::up(Layout::RoutedWithSystemd, &[&HOSTS[..], &["you"]].concat());
        computers.reach_registry(HOSTS[0], registry);
        Site::of(computers)
    }

    pub fn of(mut computers: Computers) -> Site {
        computers.variables.push(("PGPASSWORD".into(), PASSWORD.into()));
        Site {
            computers,
            directories: BTreeMap::new(),
            exports: String::new(),
            token: String::new(),
            lasting: Vec::new(),
        }
    }

    fn start(&mut self, computer: &str, step: &Step) -> Terminal {
        // Lines at psql's prompt are typed.
        let (typed, shown): (Vec<_>, Vec<_>) = step.shown.iter().cloned().partition(|line| line.contains("=# "));
        let typed: String = typed.iter().map(|line| format!("{}\n", line.replace("postgres=# ", ""))).collect();
        let command = step.command.trim_start_matches("sudo ").replace("TOKEN", &self.token);
        let command = format!("{}{}{command}", self.enter(computer), self.exports);
        let offline = !step.command.starts_with("scripts/debian-image");
        let running = self.computers.start_typing(computer, &command, &typed, offline);
        Terminal { step: Step { shown, ..step.clone() }, running }
    }

    /// The beginning of a command that runs where the reader is on that computer.
    fn enter(&self, computer: &str) -> String {
        self.directories.get(computer).map(|directory| format!("cd {directory}; ")).unwrap_or_default()
    }

    pub fn take(&mut self, computer: &str, step: &Step) {
        let command = step.command.as_str();
        println!("{computer}: {command}");
        if begins_with(command, &DONE) {
        } else if command.starts_with("export ") {
            self.exports += &format!("{command}; ");
        } else if command == "reboot -f" {
            self.computers.crash(computer);
        } else if let Some((_, directory)) = command.split_once(" && cd ") {
            self.start(computer, step).ends();
            self.directories.insert(computer.into(), directory.into());
        } else if ["lockstep cluster init", "lockstep cluster token"].contains(&command) {
            let mut init = self.start(computer, step);
            let join = init.running.line_with("lockstep cluster join");
            self.token = join.rsplit(' ').next().expect("a token").into();
            init.ends();
        } else if command.starts_with("lockstep protect db -p") {
            let mut protect = self.start(computer, step);
            protect.running.line_with("protected by");
            assert!(!protect.output().contains("unprotected"), "its guest starts with a standby: {}", protect.output());
            protect.ends();
        } else if begins_with(command, &LASTING) {
            let terminal = self.start(computer, step);
            self.lasting.push(terminal);
            self.waits_for_clients();
        } else if begins_with(command, &REPEATED) {
            step.has_printed(&self.repeats(computer, step));
        } else {
            self.start(computer, step).ends();
        }
    }

    /// Repeats a step until it prints what the page shows. For a page that is being written, and may be out of date, it
    /// is enough that the output has come to rest.
    fn repeats(&mut self, computer: &str, step: &Step) -> String {
        let (mut last, mut since) = (String::new(), Instant::now());
        eventually(&step.command, || {
            let result = self.start(computer, step).result();
            let (Ok(output) | Err(output)) = &result;
            let missing = step.missing_from(output);
            if masked(output) != last {
                missing.inspect(|missing| println!("no `{missing}` yet in:\n{output}"));
                (last, since) = (masked(output), Instant::now());
            }
            let rest = Duration::from_secs(if missing.is_none() { 4 } else { 40 });
            let is_final =
                if is_writing() && step.origin.is_some() { since.elapsed() > rest } else { missing.is_none() };
            if is_writing() {
                std::thread::sleep(Duration::from_secs(1));
            }
            result.ok().filter(|_| is_final)
        })
    }

    /// Waits until the client that was started last has got answers.
    fn waits_for_clients(&mut self) {
        let last = self.lasting.last().expect("a terminal");
        if last.step.command.starts_with("psql") {
            eventually("the session commits", || (beats(last).len() > 2).then_some(()));
        } else if last.step.command.starts_with(COUNT) {
            eventually("the client counts", || (last.output().lines().count() > 2).then_some(()));
        } else if last.step.command.starts_with("scripts/count") {
            self.runs("redis-cli -h 10.9.0.2 exists count", &["1"]);
        }
    }

    /// Runs a command that no page has.
    fn runs(&mut self, command: &str, shown: &[&str]) {
        let shown = shown.iter().map(|line| line.to_string()).collect();
        self.take("you", &Step { command: command.into(), shown, ..Step::default() });
    }

    /// Takes the steps of a page's `console` blocks. A file that it shows is saved where the next command runs.
    pub fn follows(&mut self, page: &str) {
        let (page, mut files) = (Page::read(format!("docs/{page}.md")), Vec::new());
        for block in &page.blocks {
            files.extend(block.file().map(|name| (name, block.lines.join("\n") + "\n")));
            for step in block.steps().iter().filter(|_| block.language == "console") {
                let computers = match step.computer.as_str() {
                    "" => vec!["you"],
                    "both" => vec!["a", "b"],
                    one => vec![one],
                };
                for (name, text) in files.drain(..) {
                    let save = format!("{}cat >{name}", self.enter(computers[0]));
                    self.computers.start_typing(computers[0], &save, &text, true).ends().unwrap();
                }
                if step.command.starts_with("lockstep stop") {
                    // The guide's client must end by itself before its server does.
                    self.lasting("scripts/count").map(Terminal::ends);
                }
                computers.into_iter().for_each(|computer| self.take(computer, step));
            }
        }
    }

    /// Takes the terminal in which this command runs.
    fn lasting(&mut self, command: &str) -> Option<Terminal> {
        let index = self.lasting.iter().position(|terminal| terminal.step.command.starts_with(command))?;
        Some(self.lasting.remove(index))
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
fn keys_are_made_and_replaced() {
    let mut site = Site::up();
    site.runs("packaging/install", &[]);
    site.follows("advanced/keys");
    site.runs("ssh root@a cat /etc/lockstep/keys.pem >a.pem && openssl verify -CAfile new.crt a.pem", &["a.pem: OK"]);
    // Its own certificate, and one authority.
    site.runs("grep -c 'BEGIN CERTIFICATE' a.pem", &["2"]);
}

#[test]
#[ignore = "downloads Debian's packages: scripts/campaign guides"]
fn a_pair_is_started_by_hand() {
    let mut site = Site::up();
    site.follows("advanced/pairs");
    while let Some(backup) = site.lasting("lockstep backup") {
        backup.ends();
    }
}

/// Follows the PostgreSQL recipe, and returns its session too.
fn with_postgresql(models: &[u8]) -> (Site, Terminal) {
    let registry = Registry::start();
    registry.push("postgres:17", &Image::postgres());
    let mut site = Site::routed(&registry);
    for (host, model) in HOSTS.iter().zip(models) {
        site.computers.run(host, &format!("echo {model} >/etc/cpu-model"));
    }
    site.follows("recipes/postgresql");
    let session = site.lasting("psql").expect("the guide opens a session");
    (site, session)
}

/// Waits for the session's next commit. It must have got each number once, from one server process.
fn commits(session: &Terminal) -> usize {
    let before = beats(session).len();
    let beats = eventually("the session continues", || {
        assert!(!session.output().contains("connection"), "{}", session.output());
        Some(beats(session)).filter(|beats| beats.len() > before)
    });
    assert!(beats.iter().copied().eq((1..=beats.len()).map(|number| (number, beats[0].1))), "{beats:?}");
    beats.len()
}

#[test]
fn the_readme_leads_with_the_commands_of_the_guide() {
    let on_hosts = |page: &str| -> Vec<(String, String)> {
        let steps = Page::read(page).steps().into_iter().filter(|step| HOSTS.contains(&step.computer.as_str()));
        steps.take(4).map(|step| (step.computer, step.command.replace('…', PASSWORD))).collect()
    };
    assert_eq!(on_hosts("README.md"), on_hosts("docs/recipes/postgresql.md"));
}

#[test]
fn postgresql_keeps_its_session_and_its_commits_while_each_host_is_killed() {
    survives_kills(&[], &HOSTS[1..]);
}

#[test]
fn postgresql_does_the_same_on_three_models_of_processor() {
    let site = survives_kills(&[1, 2, 3], &HOSTS[1..2]);
    site.computers.prints("you", "lockstep vms", "db: its standby verifies its outputs");
    site.computers.crash_together(&HOSTS);
    for booting in HOSTS.map(|host| site.computers.start(host, "true")) {
        booting.ends().unwrap();
    }
    site.computers.prints("you", "lockstep events db", "restored from its log");
    site.computers.prints("you", "lockstep vms", "db: its standby verifies its outputs");
    assert!(!site.computers.run("you", "lockstep events db").contains("diverged"));
}

/// Follows the guide, which kills the first host, and then kills the `others` in turn.
fn survives_kills(models: &[u8], others: &[&str]) -> Site {
    let (mut site, session) = with_postgresql(models);
    for host in others {
        commits(&session);
        site.runs("lockstep cluster status", &["The cluster survives the loss of any one host."]);
        site.computers.crash(host);
        // The first number may have been on its way.
        commits(&session);
        commits(&session);
        site.computers.run(host, "lockstep cluster start");
    }
    let seen = commits(&session);
    let stored = format!("psql -h host-a -U postgres -Atc 'select count(*) from beats where n <= {seen}'");
    assert_eq!(site.computers.run("you", &stored).trim(), seen.to_string());
    assert!(site.computers.run("you", "lockstep events db").contains("took over from"));
    site
}

#[test]
fn a_cluster_is_operated_and_upgraded() {
    let (mut site, session) = with_postgresql(&[]);
    commits(&session);
    site.follows("reference/cluster");
    site.follows("guide/upgrading");
}

#[test]
fn a_database_is_restored_on_a_new_cluster() {
    let registry = Registry::start();
    registry.push("postgres:17", &Image::postgres());
    let mut computers = Computers::up(Layout::RoutedWithSystemd, &["host-a", "host-new", "you"]);
    computers.reach_registry("host-a", &registry);
    computers.reach_registry("host-new", &registry);
    let mut site = Site::of(computers);
    // What the guide begins with, on one host.
    let step = |command: &str| Step { command: command.into(), ..Step::default() };
    let guide = Page::read("docs/reference/backups.md").steps();
    site.take("host-a", &step("lockstep cluster init"));
    let protect = guide.iter().find(|step| step.command.starts_with("lockstep protect")).expect("a VM");
    site.take("host-a", &step(&protect.command));
    site.runs("lockstep cluster login host-a TOKEN", &[]);
    site.runs("pg_isready -h host-a", &[]);
    let fill = "create table beats as select generate_series(1, 1000) n";
    site.runs(&format!("PGPASSWORD={PASSWORD} psql -h host-a -U postgres -c '{fill}'"), &[]);
    guide.iter().for_each(|step| site.take(&step.computer, step));
}
