//! Tests that the examples in the documentation work. Rust code is part of a guest that is built, lockstep's command
//! line accepts its commands, and `ip` commands run in a new network namespace.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A block of code in a document.
struct Example {
    place: String,
    language: String,
    lines: Vec<String>,
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All files below `folder` with this extension.
fn files(folder: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    let paths = entries.map(|entry| entry.expect("an entry").path());
    paths
        .flat_map(|path| if path.is_dir() { files(&path, extension) } else { vec![path] })
        .filter(|path| path.extension().is_some_and(|found| found == extension))
        .collect()
}

fn examples() -> Vec<Example> {
    let mut examples = Vec::new();
    for document in files(&root().join("docs"), "md").into_iter().chain([root().join("README.md")]) {
        let text = fs::read_to_string(&document).expect("a document");
        let mut open: Option<Example> = None;
        for (number, line) in text.lines().enumerate() {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(language), None) => {
                    let place = format!("{}:{}", document.display(), number + 1);
                    open = Some(Example { place, language: language.into(), lines: Vec::new() });
                }
                (Some(_), Some(_)) => examples.extend(open.take()),
                (None, Some(example)) => example.lines.push(line.into()),
                (None, None) => {}
            }
        }
        assert!(open.is_none(), "{}: an example without an end", document.display());
    }
    examples
}

fn without_indentation<'a>(lines: impl IntoIterator<Item = &'a str>) -> String {
    lines.into_iter().map(|line| format!("{}\n", line.trim())).collect()
}

/// `scripts/test` runs no documentation tests, because they take a minute and there are none. Examples are in `docs/`.
#[test]
fn comments_have_no_examples_that_nobody_runs() {
    let crates = ["src", "guest"];
    for source in crates.iter().flat_map(|folder| files(&root().join(folder), "rs")) {
        let text = fs::read_to_string(&source).expect("a source");
        let fences = text.lines().map(str::trim_start).filter(|line| line.starts_with("//"));
        let mut fences = fences.filter_map(|line| line.split_once("```").map(|(_, language)| language));
        while let Some(language) = fences.next() {
            assert_eq!(language, "text", "{}", source.display());
            assert_eq!(fences.next(), Some(""), "{}", source.display());
        }
    }
}

/// The build script compiles `guest/examples`, so code from there compiles.
#[test]
fn rust_is_part_of_a_guest_that_is_built() {
    let sources =
        files(&root().join("guest/examples"), "rs").into_iter().map(|path| fs::read_to_string(path).expect("a source"));
    let sources: Vec<String> = sources.map(|text| without_indentation(text.lines())).collect();
    let rust: Vec<Example> = examples().into_iter().filter(|example| example.language == "rust").collect();
    assert!(rust.len() >= 4, "the guide has examples");
    for example in rust {
        let text = without_indentation(example.lines.iter().map(String::as_str));
        assert!(sources.iter().any(|source| source.contains(&text)), "{}: nowhere in guest/examples", example.place);
    }
}

/// The commands of an example, without prompts, comments and output.
fn commands(example: &Example) -> Vec<String> {
    let whole = example.lines.join("\n").replace("\\\n", " ");
    let command = |line: &str| {
        let prompted = line.split_once(['$', '#']).filter(|(host, command)| {
            host.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-') && command.starts_with(' ')
        });
        let command = match prompted {
            Some((_, command)) => command,
            None if example.language == "sh" => line,
            None => return None,
        };
        let command = command.split(" #").next().unwrap_or_default().trim();
        (!command.is_empty()).then(|| command.to_owned())
    };
    whole.lines().filter_map(command).collect()
}

/// Whether lockstep's command line accepts a command, with valid text in the place of each `…` and with the arbiter
/// that the example exports.
fn is_understood(command: &str, arbiter: Option<&str>) -> bool {
    let left_out = ["", "x", "--name x", "--name x --arbiter /x", "--name x --arbiter /x --primary 10.0.0.1:7700"];
    left_out.iter().any(|words| {
        let mut whole = command.replace('…', words);
        if let Some(uri) = arbiter.filter(|_| !whole.contains("--arbiter")) {
            whole.push_str(&format!(" --arbiter {uri}"));
        }
        lockstep::cli::parse(whole.split_whitespace().map(OsString::from)).is_ok()
    })
}

#[test]
fn commands_are_understood() {
    let mut understood = 0;
    for example in examples().iter().filter(|example| ["sh", "console"].contains(&example.language.as_str())) {
        let commands = commands(example);
        let arbiter = commands.iter().find_map(|command| command.strip_prefix("export LOCKSTEP_ARBITER="));
        for command in &commands {
            let program = command.split(' ').next().unwrap_or_default();
            match program {
                "lockstep" => {
                    assert!(is_understood(command, arbiter), "{}: {command}", example.place);
                    understood += 1;
                }
                script if script.starts_with("scripts/") => {
                    assert!(root().join(script).exists(), "{}: {command}", example.place)
                }
                // `tests/guests/qemu_boot.rs` boots this image.
                "cd" | "qemu-system-x86_64" => {}
                // `tests/machine/gdb.rs` runs these.
                "gcc" | "gdb" => {}
                // The next test runs these.
                "ip" => {}
                "export" | "passt" | "reboot" | "redis-cli" => {}
                _ => panic!("{}: no test runs `{command}`", example.place),
            }
        }
    }
    assert!(understood > 20, "only {understood} commands of lockstep");
}

#[test]
fn networks_are_made_as_described() {
    assert!(nix::unistd::geteuid().is_root(), "this test makes network namespaces and needs root");
    for (number, example) in examples().iter().enumerate() {
        let lines = commands(example);
        if !lines.iter().any(|line| line.starts_with("ip ")) {
            continue;
        }
        let name = format!("docs-{}-{number}", std::process::id());
        let script = ["ip link add eth1 type veth peer name clients".to_owned()]
            .into_iter()
            .chain(lines)
            .collect::<Vec<_>>()
            .join("\n");
        let ip = |words: &[&str]| Command::new("ip").args(words).env("USER", "root").output().expect("there is `ip`");
        assert!(ip(&["netns", "add", &name]).status.success());
        let output = ip(&["netns", "exec", &name, "sh", "-ec", &script]);
        assert!(ip(&["netns", "delete", &name]).status.success());
        assert!(output.status.success(), "{}: {}", example.place, String::from_utf8_lossy(&output.stderr));
    }
}
