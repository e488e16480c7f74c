//! Refusals and warnings. They are collected, so that one run shows all of them.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::inputs::Inputs;
use crate::source::Source;

/// What all files of a project may expand to, through aliases, variables, `extends` and `include`.
const BUDGET_BYTES: usize = 32 << 20;
const MAX_PROBLEMS: usize = 1000;
const MAX_SUGGESTIONS: usize = 200;
const MAX_MESSAGE_CHARS: usize = 1000;

/// Why a project is refused. It is displayed as one line for each reason, in the order of the files' lines.
#[derive(Clone, Debug, PartialEq)]
pub struct Error {
    problems: Vec<Problem>,
}

impl Error {
    pub(crate) fn new(message: impl fmt::Display) -> Self {
        Problem::new(None, message).into()
    }

    /// The reasons, each of one line.
    pub fn reasons(&self) -> impl Iterator<Item = String> {
        self.problems.iter().map(Problem::to_string)
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reasons().collect::<Vec<_>>().join("\n"))
    }
}

impl std::error::Error for Error {}

impl From<Problem> for Error {
    fn from(problem: Problem) -> Self {
        Error { problems: vec![problem] }
    }
}

/// A message about a line of a file, or about the whole project.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Problem {
    place: Option<(String, usize)>,
    message: String,
    /// The keys that lead to its value, if they are known.
    path: String,
}

impl Problem {
    pub fn new(place: Option<(&str, usize)>, message: impl fmt::Display) -> Self {
        let place = place.map(|(file, line)| (one_line(file), line));
        Problem { place, message: one_line(&message.to_string()), path: String::new() }
    }

    pub fn at(self, path: &str) -> Self {
        Problem { path: path.to_owned(), ..self }
    }

    pub fn path(&self) -> &str {
        &self.path
    }

    pub fn place(&self) -> Option<(&str, usize)> {
        self.place.as_ref().map(|(file, line)| (file.as_str(), *line))
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.place {
            Some((file, line)) => write!(f, "{file}:{line}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

/// Messages quote the file, which must not be able to break a line or to control the terminal.
fn one_line(text: &str) -> String {
    let mut line = String::new();
    for (index, c) in text.chars().enumerate() {
        if index == MAX_MESSAGE_CHARS {
            return line + "…";
        } else if c.is_control() {
            line.extend(c.escape_default());
        } else {
            line.push(c);
        }
    }
    line
}

/// What reading a project has found, and how much memory it has taken.
#[derive(Default)]
pub(crate) struct Report {
    errors: RefCell<BTreeSet<Problem>>,
    warnings: RefCell<BTreeSet<Problem>>,
    notices: RefCell<BTreeSet<Problem>>,
    causes: RefCell<BTreeSet<Problem>>,
    spent_bytes: Cell<usize>,
    suggestions: Cell<usize>,
    /// See [`Source::tolerates_absence`](crate::Source::tolerates_absence).
    pub tolerates_absence: bool,
    pub inputs: Rc<RefCell<Inputs>>,
}

impl Report {
    pub fn new(source: &Source) -> Self {
        let inputs = Rc::new(RefCell::new(Inputs { source: source.clone(), ..Inputs::default() }));
        Report { tolerates_absence: source.tolerates_absence, inputs, ..Report::default() }
    }

    /// A report on the same computer's files, for keys that Docker Compose judges.
    pub fn unheard(&self) -> Self {
        Report { tolerates_absence: true, inputs: self.inputs.clone(), ..Report::default() }
    }

    /// See [`Source::locate`]. Every access to the host's files goes through here, so that the inputs are complete.
    pub fn locate(&self, path: &Path) -> PathBuf {
        let mut inputs = self.inputs.borrow_mut();
        inputs.examined.insert(path.into());
        inputs.source.locate(path)
    }

    /// Notes that the project depends on a variable.
    pub fn consult(&self, name: &str) {
        self.inputs.borrow_mut().variables.insert(name.into());
    }

    pub fn refuse(&self, problem: Problem) {
        add(&self.errors, problem);
    }

    /// What has been refused so far.
    pub fn errors(&self) -> BTreeSet<Problem> {
        self.errors.borrow().clone()
    }

    pub fn warn(&self, problem: Problem) {
        add(&self.warnings, problem);
    }

    /// A warning that asks for no action.
    pub fn notice(&self, problem: Problem) {
        add(&self.notices, problem.clone());
        self.warn(problem);
    }

    /// Those warnings, each with its text without the file and line.
    pub fn notices(&self) -> BTreeMap<String, String> {
        self.notices.borrow().iter().map(|problem| (problem.to_string(), problem.message.clone())).collect()
    }

    /// A warning that is also shown with a refusal, because it is the likely cause.
    pub fn warn_of_cause(&self, problem: Problem) {
        add(&self.causes, problem.clone());
        self.warn(problem);
    }

    /// The warnings that ask for an action.
    pub fn without_notices(&self) -> Vec<String> {
        self.warnings.borrow().difference(&self.notices.borrow()).map(Problem::to_string).collect()
    }

    /// As `suggestion`, but only for the first mistakes: each search compares with all names.
    pub fn suggestion<'a>(&self, word: &str, names: impl IntoIterator<Item = &'a str>) -> String {
        self.suggestions.set(self.suggestions.get() + 1);
        if self.suggestions.get() > MAX_SUGGESTIONS { String::new() } else { suggestion(word, names) }
    }

    /// Accounts for memory that is about to be used.
    pub fn spend(&self, bytes: usize) -> Result<(), String> {
        self.spent_bytes.set(self.spent_bytes.get().saturating_add(bytes));
        if self.spent_bytes.get() > BUDGET_BYTES {
            return Err(format!("the project expands to more than {} MiB", BUDGET_BYTES >> 20));
        }
        Ok(())
    }

    /// The result and the warnings, unless something was refused.
    pub fn finish<T>(self, result: Result<T, Problem>) -> Result<(T, Vec<String>), Error> {
        let mut errors = self.errors.into_inner();
        match result {
            Ok(value) if errors.is_empty() => {
                return Ok((value, self.warnings.into_inner().iter().map(Problem::to_string).collect()));
            }
            Ok(_) => {}
            Err(problem) => errors.extend([problem]),
        }
        errors.extend(self.causes.into_inner());
        Err(Error { problems: errors.into_iter().collect() })
    }
}

fn add(problems: &RefCell<BTreeSet<Problem>>, problem: Problem) {
    let mut problems = problems.borrow_mut();
    if problems.len() < MAX_PROBLEMS {
        problems.insert(problem);
    } else {
        problems.insert(Problem::new(None, format!("only {MAX_PROBLEMS} messages are shown")));
    }
}

/// "; did you mean `NAME`?", if one of the names is near enough to be meant. Otherwise it is empty.
pub(crate) fn suggestion<'a>(word: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    let is_comparable = |name: &&str| word.len() <= 32 && name.len() <= 32;
    let distances =
        names.into_iter().take(1000).filter(is_comparable).map(|name| (strsim::osa_distance(word, name), name));
    match distances.min() {
        Some((distance, name)) if distance <= (word.len() + 1) / 3 => format!("; did you mean `{name}`?"),
        _ => String::new(),
    }
}
