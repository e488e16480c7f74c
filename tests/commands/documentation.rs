//! Tests that the manual matches the project: its links and paths lead somewhere, the messages that it quotes exist,
//! its Rust is part of a guest that is built, and its commands are valid. `guides.rs` runs the guides.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::guides::FOLLOWED;
use crate::manual::{Page, files, pages, root, texts};

const CONTENTS: &str = "docs/README.md";

#[track_caller]
fn assert_none(faults: &[String]) {
    assert!(faults.is_empty(), "\n{}", faults.join("\n"));
}

/// The anchors that GitHub gives to a page's headings.
fn anchors(page: &Page) -> Vec<String> {
    let headings = page.prose.lines().filter(|line| line.starts_with('#'));
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        words.replace(|letter: char| !letter.is_alphanumeric() && !"-_".contains(letter), "")
    };
    headings.map(anchor).collect()
}

#[test]
fn links_lead_somewhere() {
    let (mut faults, mut linked) = (Vec::new(), Vec::new());
    for page in pages() {
        let links = page.prose.split("](").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        for link in links.filter(|link| !link.contains("://")) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let here = root().join(&page.path);
            match (if file.is_empty() { here } else { here.with_file_name(file) }).canonicalize() {
                Ok(target) if anchor.is_empty() || anchors(&Page::read(&target)).contains(&anchor.into()) => {
                    linked.push((page.path.clone(), target));
                }
                _ => faults.push(format!("{}: {link}", page.path.display())),
            }
        }
    }
    // The book has the pages of the table of contents. A picture needs only some page that shows it.
    for file in files("docs").into_iter().filter(|file| !file.ends_with("book.toml") && !file.ends_with("book.css")) {
        let (whole, is_page) = (root().join(&file).canonicalize().unwrap(), file.extension() == Some("md".as_ref()));
        let lister = Path::new(if file == Path::new(CONTENTS) { "README.md" } else { CONTENTS });
        if !linked.iter().any(|(page, target)| *target == whole && (page == lister || !is_page)) {
            faults.push(format!("{} does not list {}", lister.display(), file.display()));
        }
    }
    assert_none(&faults);
}

#[test]
fn the_book_is_built_without_broken_links() {
    let built = Command::new(root().join("scripts/book")).output().expect("there is Python");
    assert!(built.status.success(), "{}", String::from_utf8_lossy(&built.stderr));
}

fn is_guide(page: &Page) -> bool {
    page.path.starts_with("docs/guide") || page.path.starts_with("docs/recipes")
}

/// Guides need only the terms of "How it works", whose last section translates the others. They show whole output.
#[test]
fn guides_are_for_newcomers() {
    const PRIVATE: [&str; 14] = [
        "agent",
        "arbiter",
        "campaign",
        "checkpoint",
        "fence",
        "generation",
        "guest",
        "machine log",
        "operator",
        "output rule",
        "quorum",
        "replica",
        "safepoint",
        "storage node",
    ];
    let mut faults = Vec::new();
    for page in pages().into_iter().filter(is_guide) {
        let prose = page.prose.split("## Other words").next().unwrap_or_default().to_lowercase();
        let outside_code = String::from_iter(prose.split('`').step_by(2));
        let is_target = |word: &&str| word.contains(".md");
        let text = Vec::from_iter(outside_code.split(['(', ')']).filter(|part| !is_target(part))).join(" ");
        let words = text.replace(|letter: char| !letter.is_alphabetic(), " ");
        let is_used = |term: &&str| [" ", "s "].iter().any(|end| words.contains(&format!(" {term}{end}")));
        let shortened = page.steps().into_iter().flat_map(|step| step.shown).filter(|line| line.contains('…'));
        let found = PRIVATE.into_iter().filter(is_used).map(String::from).chain(shortened);
        faults.extend(found.map(|fault| format!("{}: {fault}", page.path.display())));
    }
    assert_none(&faults);
}

/// A page may leave out the beginning of a path.
#[test]
fn paths_in_the_manual_exist() {
    let files = files("");
    let all: Vec<&Path> = files.iter().flat_map(|file| file.ancestors()).collect();
    let mut faults = Vec::new();
    for page in pages() {
        for path in page.prose.split('`').skip(1).step_by(2).filter_map(|code| code.split_whitespace().next()) {
            let top = ["src/", "guest/", "tests/", "scripts/", "packaging/", "docs/", ".ci/"];
            let is_source = top.iter().any(|top| path.starts_with(top)) || path.ends_with(".rs");
            // Capitals are placeholders.
            let is_pattern = path.contains(|letter: char| letter.is_ascii_uppercase() || "*…".contains(letter));
            if is_source && !is_pattern && !all.iter().any(|known| known.ends_with(path)) {
                faults.push(format!("{}: {path}", page.path.display()));
            }
        }
    }
    assert_none(&faults);
}

/// The pages that files below these folders name, each with such a file.
pub fn pages_named_in(folders: &[&str]) -> Vec<(PathBuf, String)> {
    let mut named = Vec::new();
    for file in folders.iter().flat_map(files) {
        let Ok(text) = fs::read_to_string(root().join(&file)) else { continue };
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"/.-".contains(letter));
        let paths = words.filter_map(|word| Some(word[word.find("docs/")?..].trim_end_matches('.')));
        named.extend(paths.filter(|path| path.ends_with(".md")).map(|path| (file.clone(), path.to_owned())));
    }
    named
}

#[test]
fn pages_that_the_code_names_exist() {
    let named = pages_named_in(&["src", "guest", "tests", "scripts", "packaging"]);
    assert!(named.len() > 10, "{named:?}");
    let missing = named.iter().filter(|(_, page)| !root().join(page).exists());
    assert_none(&missing.map(|(file, page)| format!("{}: {page}", file.display())).collect::<Vec<_>>());
}

/// In a table whose first column is `message`, `;` separates messages, and `…` stands for a name or a number.
#[test]
fn quoted_messages_exist() {
    let sources = ["src", "guest"].iter().flat_map(|folder| texts(folder, "rs"));
    let sources = sources.filter(|(path, _)| !path.to_string_lossy().contains("tests"));
    let mut code = String::new();
    for (_, text) in sources {
        let lines = text.lines().map(str::trim_start).take_while(|line| *line != "mod tests {");
        // This also joins the lines of a string.
        code.extend(lines.filter(|line| !line.starts_with("//")).map(|line| line.trim_end_matches('\\')));
    }
    let page = Page::read("docs/reference/messages.md");
    let tables = page.prose.split("| message |").skip(1);
    let rows = tables.flat_map(|table| table.lines().skip(2).take_while(|line| line.starts_with('|')));
    let quoted: Vec<&str> = rows.filter_map(|row| row.split('|').nth(1)).collect();
    assert!(quoted.len() > 40, "{quoted:?}");
    let parts = quoted.iter().flat_map(|cell| cell.split([';', '…'])).map(str::trim);
    assert_none(&parts.filter(|part| !code.contains(part)).map(String::from).collect::<Vec<_>>());
}

#[test]
fn each_benchmark_has_its_method() {
    let page = Page::read("docs/reference/benchmarks.md").prose;
    let (_, rest) = page.split_once("<!-- begin: lockstep bench --markdown -->").expect("the table's first marker");
    let (_, methods) = rest.split_once("<!-- end -->").expect("the table's last marker");
    let names = lockstep_bench::MEASUREMENTS.iter().map(|measurement| format!("`{}`", measurement.name));
    assert_none(&names.filter(|name| !methods.contains(name)).collect::<Vec<_>>());
}

fn without_indentation<'a>(lines: impl IntoIterator<Item = &'a str>) -> String {
    lines.into_iter().map(|line| format!("{}\n", line.trim())).collect()
}

/// `scripts/test` runs no documentation tests, because they take a minute and there are none. Examples are in `docs/`.
#[test]
fn comments_have_no_examples_that_nobody_runs() {
    for (source, text) in ["src", "guest"].iter().flat_map(|folder| texts(folder, "rs")) {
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
    let sources = texts("guest/examples", "rs");
    let sources: Vec<String> = sources.iter().map(|(_, text)| without_indentation(text.lines())).collect();
    let blocks = pages().into_iter().flat_map(|page| page.blocks);
    let rust: Vec<_> = blocks.filter(|block| block.language == "rust").collect();
    assert!(rust.len() >= 3, "the guide has examples");
    for block in rust {
        let text = without_indentation(block.lines.iter().map(String::as_str));
        assert!(sources.iter().any(|source| source.contains(&text)), "nowhere in guest/examples:\n{text}");
    }
}

/// Whether lockstep's command line accepts a command, with valid text in the place of each `…`, and if necessary with
/// an arbiter.
fn is_understood(command: &str, arbiter: Option<&str>) -> bool {
    let is_argument = |word: &&str| !word.starts_with(['<', '>']);
    let accepts =
        |whole: &str| lockstep::cli::parse(whole.split_whitespace().filter(is_argument).map(OsString::from)).is_ok();
    let left_out = ["", "x", "--name x", "--name x --arbiter /x", "--name x --arbiter /x --primary 10.0.0.1:7700"];
    left_out.iter().map(|words| command.replace('…', words)).any(|whole| {
        // All words after `--` or after the name of an image are arguments of the guest.
        let (options, rest) = whole.split_at(whole.find(" -").unwrap_or(whole.len()));
        arbiter.is_some_and(|uri| accepts(&format!("{options} --arbiter {uri}{rest}"))) || accepts(&whole)
    })
}

#[test]
fn commands_are_understood() {
    let (mut understood, mut refused) = (0, Vec::new());
    for page in pages() {
        let (steps, place) = (page.steps(), page.path.display());
        let is_followed = is_guide(&page) || FOLLOWED.iter().any(|path| page.path == Path::new(path));
        let arbiter = steps.iter().find_map(|step| step.command.strip_prefix("export LOCKSTEP_ARBITER="));
        // The members of a cluster have this default.
        let arbiter = arbiter.or(Some(lockstep_arbiter::uri::OWN_CLUSTER));
        for command in steps.iter().flat_map(|step| step.command.split(" && ")) {
            match command.split(' ').next().unwrap_or_default() {
                "lockstep" if is_understood(command, arbiter) => understood += 1,
                "lockstep" => refused.push(format!("{place}: {command}")),
                script if ["scripts/", ".ci/", "packaging/"].iter().any(|top| script.starts_with(top)) => {
                    assert!(root().join(script).exists(), "{place}: {command}")
                }
                _ if is_followed => {}
                // `tests/guests/qemu_boot.rs` boots the image that these build and run.
                "cd" | "cargo" | "qemu-system-x86_64" => {}
                // `tests/machine/gdb.rs` runs these.
                "gcc" | "gdb" => {}
                // `tests/pairs/crash_story.rs` runs these.
                "echo" if page.path.ends_with("debugging.md") => {}
                // `scripts/test-stock amd-v debian` runs these.
                _ if page.path.ends_with("systems.md") => {}
                // The next test runs these.
                "ip" => {}
                "export" | "passt" => {}
                _ => refused.push(format!("{place}: no test runs `{command}`")),
            }
        }
    }
    assert!(refused.is_empty(), "{refused:#?}");
    assert!(understood > 20, "only {understood} commands of lockstep");
}

#[test]
fn networks_are_made_as_described() {
    assert!(nix::unistd::geteuid().is_root(), "this test makes network namespaces and needs root");
    for page in pages() {
        for block in &page.blocks {
            let commands = block.steps().into_iter().map(|step| step.command);
            let commands: Vec<String> = commands.filter(|command| command.starts_with("ip ")).collect();
            if commands.is_empty() {
                continue;
            }
            let script = format!("ip link add eth1 type veth peer name clients\n{}", commands.join("\n"));
            let mut shell = Command::new("unshare");
            let output = shell.args(["--net", "sh", "-ec", &script]).env("USER", "root").output().expect("`unshare`");
            assert!(output.status.success(), "{}: {}", page.path.display(), String::from_utf8_lossy(&output.stderr));
        }
    }
}
