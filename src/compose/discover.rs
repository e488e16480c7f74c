//! Finds a project's files, variables and name, in Docker Compose's order of precedence.

use std::path::{Path, PathBuf};
use std::rc::Rc;

use crate::dotenv::{self, Format};
use crate::error::{Problem, Report};
use crate::interpolate::{self, Variables};
use crate::node::{Origin, Tag};
use crate::{Source, paths, yaml};

const FILES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
const OVERRIDES: [&str; 4] =
    ["compose.override.yml", "compose.override.yaml", "docker-compose.override.yml", "docker-compose.override.yaml"];
const NAME_VARIABLE: &str = "COMPOSE_PROJECT_NAME";
/// The variables that choose a project's files and profiles.
const SETTINGS: [&str; 5] =
    ["COMPOSE_FILE", "COMPOSE_PATH_SEPARATOR", "COMPOSE_ENV_FILES", "COMPOSE_DISABLE_ENV_FILE", "COMPOSE_PROFILES"];
const NAME_RULE: &str = "at most 255 lower-case letters, digits, `_` and `-`, and starts with a letter or digit";

/// Where a project is.
pub(crate) struct Found {
    pub name: String,
    pub has_explicit_name: bool,
    pub files: Vec<PathBuf>,
    pub directory: PathBuf,
    pub variables: Variables,
}

pub(crate) fn project(source: &Source, report: &Report) -> Result<Found, Problem> {
    SETTINGS.into_iter().for_each(|name| report.consult(name));
    let start = start_directory(source);
    let mut variables = source.environment.clone();
    add_variables(&env_files(source, &start, report), &source.working_directory, &mut variables, report)?;
    let files = files(source, &start, &variables, report)?;
    let directory = if source.project_directory.is_some() { start.clone() } else { paths::parent(&files[0]) };
    if directory != start {
        add_variables(&env_files(source, &directory, report), &source.working_directory, &mut variables, report)?;
    }
    let mut inputs = report.inputs.borrow_mut();
    let read = Vec::from_iter(inputs.texts.keys().cloned());
    inputs.relative.extend(files.iter().cloned().chain(read));
    drop(inputs);
    let mut found = Found { name: String::new(), has_explicit_name: false, files, directory, variables };
    let explicit = match given_name(source, &found.variables)? {
        None => written_name(source, &found, report)?,
        given => given,
    };
    found.has_explicit_name = explicit.is_some();
    let of_directory = found.directory.file_name().map(|name| normalized(&name.to_string_lossy()));
    found.name = explicit.or(of_directory).filter(|name| !name.is_empty()).ok_or_else(|| {
        Problem::new(None, format!("the project needs a `name`, or `--project-name`, which has {NAME_RULE}"))
    })?;
    found.variables.insert(NAME_VARIABLE.to_owned(), found.name.clone());
    Ok(found)
}

/// A name from the command line or from a variable needs no Compose file.
pub(crate) fn name(source: &Source, report: &Report) -> Result<String, Problem> {
    let mut variables = source.environment.clone();
    if given_name(source, &variables)?.is_none() {
        let files = env_files(source, &start_directory(source), report);
        add_variables(&files, &source.working_directory, &mut variables, report)?;
    }
    match given_name(source, &variables)? {
        Some(name) => Ok(name),
        None => Ok(project(source, report)?.name),
    }
}

/// The project's directory, as far as the command line tells it.
fn start_directory(source: &Source) -> PathBuf {
    match (&source.project_directory, source.files.first()) {
        (Some(directory), _) => paths::absolute(&source.working_directory, directory),
        (None, Some(file)) => paths::parent(&paths::absolute(&source.working_directory, file)),
        (None, None) => paths::absolute(&source.working_directory, ""),
    }
}

fn setting<'a>(variables: &'a Variables, name: &str) -> Option<&'a str> {
    variables.get(name).map(String::as_str).filter(|value| !value.is_empty())
}

fn env_files(source: &Source, directory: &Path, report: &Report) -> Vec<PathBuf> {
    let absolute = |file: &Path| paths::absolute(&source.working_directory, file);
    let disable = setting(&source.environment, "COMPOSE_DISABLE_ENV_FILE");
    if !source.env_files.is_empty() {
        source.env_files.iter().map(|file| absolute(file)).collect()
    } else if let Some(list) = setting(&source.environment, "COMPOSE_ENV_FILES") {
        list.split(',').map(|file| absolute(file.as_ref())).collect()
    } else if disable.is_some_and(|value| value == "1" || value.eq_ignore_ascii_case("true")) {
        Vec::new()
    } else {
        default_env_file(directory, report)
    }
}

/// `.env`, unless it is missing or a directory, such as Python's virtual environment.
pub(crate) fn default_env_file(directory: &Path, report: &Report) -> Vec<PathBuf> {
    let is_there = |file: &PathBuf| report.locate(file).metadata().is_ok_and(|found| !found.is_dir());
    Some(directory.join(".env")).filter(is_there).into_iter().collect()
}

/// Adds those variables of the files that are not yet set. A later file overrides an earlier one.
pub(crate) fn add_variables(
    files: &[PathBuf],
    working_directory: &Path,
    variables: &mut Variables,
    report: &Report,
) -> Result<(), Problem> {
    let mut added = Variables::new();
    for file in files {
        let text = paths::read_variables(file, report).map_err(|message| Problem::new(None, message))?;
        let name = paths::short_name(file, working_directory);
        dotenv::parse(&name, &text, Format::Compose, &[variables], &mut added, report)?;
    }
    for (name, value) in added {
        variables.entry(name).or_insert(value);
    }
    Ok(())
}

/// At least one file.
fn files(source: &Source, start: &Path, variables: &Variables, report: &Report) -> Result<Vec<PathBuf>, Problem> {
    let mut named = source.files.clone();
    if let Some(list) = setting(variables, "COMPOSE_FILE").filter(|_| named.is_empty()) {
        let separator = setting(variables, "COMPOSE_PATH_SEPARATOR").unwrap_or(":");
        named = list.split(separator).filter(|file| !file.is_empty()).map(PathBuf::from).collect();
    }
    if named.iter().any(|file| file == Path::new("-")) {
        return Err(Problem::new(None, "`-f -` is not supported; write the standard input to a file, and name that"));
    } else if !named.is_empty() {
        return Ok(named.iter().map(|file| paths::absolute(&source.working_directory, file)).collect());
    }
    for directory in start.ancestors() {
        if let Some(file) = first_of(&FILES, directory, report) {
            return Ok([file].into_iter().chain(first_of(&OVERRIDES, directory, report)).collect());
        }
    }
    let (names, start) = (FILES.join(", "), start.display());
    let remedy = match source.project_name {
        Some(_) => "name one with `-f`",
        None => "name one with `-f`, or a project that exists with `-p`",
    };
    Err(Problem::new(None, format!("no Compose file ({names}) is in {start} or its parents; {remedy}")))
}

fn first_of(names: &[&str], directory: &Path, report: &Report) -> Option<PathBuf> {
    let mut present = names.iter().filter(|name| report.locate(&directory.join(name)).exists());
    let first = present.next()?;
    for other in present {
        report.warn(Problem::new(None, format!("{other} is not read, because {first} is in the same directory")));
    }
    Some(directory.join(first))
}

fn given_name(source: &Source, variables: &Variables) -> Result<Option<String>, Problem> {
    match source.project_name.as_deref().filter(|name| !name.is_empty()).or(setting(variables, NAME_VARIABLE)) {
        Some(name) if normalized(name) != name => {
            Err(Problem::new(None, format!("`{name}` is no project name: a name has {NAME_RULE}")))
        }
        name => Ok(name.map(str::to_owned)),
    }
}

/// The last `name` in the files. It is needed first, as the files can use it as a variable.
fn written_name(source: &Source, found: &Found, report: &Report) -> Result<Option<String>, Problem> {
    let variables = Rc::new(found.variables.clone());
    let mut last = None;
    for file in &found.files {
        let text = paths::read(file, report).map_err(|message| Problem::new(None, message))?;
        let name = paths::short_name(file, &source.working_directory);
        let origin = Rc::new(Origin { name, directory: found.directory.clone(), variables: variables.clone() });
        last = yaml::parse(&text, &origin, report)?.iter().rev().find_map(|root| root.get("name")).cloned().or(last);
    }
    let written = last.filter(|node| node.tag != Tag::Reset).and_then(|mut node| {
        interpolate::tree(&mut node, report);
        node.text().map(normalized)
    });
    Ok(written.filter(|name| !name.is_empty()))
}

fn normalized(name: &str) -> String {
    let mut name = name.to_lowercase();
    name.retain(|c| c.is_ascii_alphanumeric() || c == '_' || c == '-');
    name.trim_start_matches(['_', '-']).chars().take(255).collect()
}

/// Whether a command names Compose files, or would find some. They need not be valid.
pub fn has_files(source: &Source) -> bool {
    let is_named = !source.files.is_empty() || setting(&source.environment, "COMPOSE_FILE").is_some();
    is_named || files(source, &start_directory(source), &source.environment, &Report::default()).is_ok()
}
