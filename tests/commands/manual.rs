//! Reads the manual: its pages, their blocks of code, and the commands in those.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

/// A Markdown file.
pub struct Page {
    /// From the root of the repository.
    pub path: PathBuf,
    /// The lines outside of blocks of code.
    pub prose: String,
    pub blocks: Vec<Block>,
}

/// A block of code.
pub struct Block {
    pub language: String,
    pub lines: Vec<String>,
    page: PathBuf,
    /// The index of its first line in the page.
    start: usize,
    /// The number of steps in the blocks before it.
    earlier_steps: usize,
}

/// A shell command, and what the page shows below it.
#[derive(Clone, Default)]
pub struct Step {
    /// The computer in its prompt; empty for a bare `$`.
    pub computer: String,
    pub command: String,
    pub shown: Vec<String>,
    /// Its comment begins with `fails`.
    pub fails: bool,
    pub origin: Option<Origin>,
}

/// Where a page has a step.
#[derive(Clone)]
pub struct Origin {
    pub page: PathBuf,
    /// Among the steps of the page.
    pub index: usize,
    /// The lines of the page that have its output.
    pub output: Range<usize>,
}

pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// All files below `folder` of the repository, except those of builds and version control.
pub fn files(folder: impl AsRef<Path>) -> Vec<PathBuf> {
    let folder = folder.as_ref();
    let entries = fs::read_dir(root().join(folder)).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
    entries
        .map(|entry| folder.join(entry.expect("an entry").file_name()))
        .filter(|path| !path.ends_with("target") && !path.ends_with(".git"))
        .flat_map(|path| if root().join(&path).is_dir() { files(&path) } else { vec![path] })
        .collect()
}

/// The paths and contents of the files below `folder` that have this extension.
pub fn texts(folder: &str, extension: &str) -> Vec<(PathBuf, String)> {
    let paths = files(folder).into_iter().filter(|path| path.extension().is_some_and(|found| found == extension));
    paths.map(|path| (path.clone(), fs::read_to_string(root().join(path)).expect("a text"))).collect()
}

pub fn pages() -> Vec<Page> {
    let top = ["README.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md"].map(PathBuf::from);
    texts("docs", "md").into_iter().map(|(path, _)| path).chain(top).map(Page::read).collect()
}

impl Page {
    pub fn read(path: impl Into<PathBuf>) -> Page {
        let mut page = Page { path: path.into(), prose: String::new(), blocks: Vec::new() };
        let mut open: Option<Block> = None;
        for (index, line) in fs::read_to_string(root().join(&page.path)).expect("a page").lines().enumerate() {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(language), None) => {
                    let (language, earlier_steps, page) = (language.into(), page.steps().len(), page.path.clone());
                    open = Some(Block { language, lines: Vec::new(), page, start: index + 1, earlier_steps });
                }
                (Some(_), Some(_)) => page.blocks.extend(open.take()),
                (None, Some(block)) => block.lines.push(line.into()),
                (None, None) => page.prose += &format!("{line}\n"),
            }
        }
        assert!(open.is_none(), "{}: a block without an end", page.path.display());
        page
    }

    pub fn steps(&self) -> Vec<Step> {
        self.blocks.iter().flat_map(Block::steps).collect()
    }
}

impl Block {
    /// The name of the file that this block shows in full: its first line is a comment with only that name.
    pub fn file(&self) -> Option<&str> {
        let name = self.lines.first()?.strip_prefix("# ")?;
        (!name.contains(' ') && ["yaml", "text"].contains(&self.language.as_str())).then_some(name)
    }

    /// Every line of an `sh` block is a command. In a `console` block, a command follows a prompt.
    pub fn steps(&self) -> Vec<Step> {
        if !["sh", "console"].contains(&self.language.as_str()) {
            return Vec::new();
        }
        let (mut lines, mut steps) = (self.lines.iter(), Vec::<Step>::new());
        while let Some(line) = lines.next() {
            let prompted = line.split_once(['$', '#']).filter(|(computer, command)| {
                computer.chars().all(|letter| letter.is_ascii_lowercase() || letter == '-') && command.starts_with(' ')
            });
            let Some((computer, command)) = prompted.or((self.language == "sh").then_some(("", line))) else {
                if let Some(Step { shown, origin: Some(origin), .. }) = steps.last_mut() {
                    shown.push(line.clone());
                    origin.output.end += 1;
                }
                continue;
            };
            let mut whole = command.to_owned();
            while let Some(beginning) = whole.strip_suffix('\\') {
                whole = format!("{beginning} {}", lines.next().expect("the rest of the command"));
            }
            let (command, comment) = whole.split_once(" #").unwrap_or((&whole, ""));
            let (mut command, fails) = (command.trim().to_owned(), comment.starts_with(" fails"));
            if command.ends_with("<<END") {
                let text = Vec::from_iter(lines.by_ref().take_while(|line| *line != "END").cloned());
                command += &format!("\n{}\nEND", text.join("\n"));
            }
            let (index, below) = (self.earlier_steps + steps.len(), self.start + self.lines.len() - lines.len());
            let origin = Some(Origin { page: self.page.clone(), index, output: below..below });
            steps.push(Step { computer: computer.into(), command, shown: Vec::new(), fails, origin });
        }
        steps
    }
}
