//! A project in a temporary directory, from one text.
//!
//! A line `-- PATH` starts a file. The lines before the first are commands: each has `NAME=VALUE`, `cd DIR`, and
//! Compose's options. In the directory, the project is in `app`, which is also the home directory.

use std::fs;
use std::path::PathBuf;

use super::Source;

pub struct Fixture {
    _temporary: tempfile::TempDir,
    pub directory: PathBuf,
    commands: Vec<String>,
}

impl Fixture {
    pub fn new(text: &str) -> Self {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().canonicalize().unwrap().join("app");
        fs::create_dir(&directory).unwrap();
        let text = format!("\n{text}");
        let mut parts = text.split("\n-- ");
        let commands = parts.next().unwrap().lines().filter(|line| !line.is_empty()).map(str::to_owned).collect();
        for part in parts {
            let (name, contents) = part.split_once('\n').unwrap_or((part, ""));
            let path = directory.join(name);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, format!("{contents}\n")).unwrap();
        }
        Fixture { _temporary: temporary, directory, commands }
    }

    /// One for each command, or one without options.
    pub fn sources(&self) -> Vec<Source> {
        if self.commands.is_empty() {
            return vec![self.source("")];
        }
        self.commands.iter().map(|command| self.source(command)).collect()
    }

    pub fn source(&self, command: &str) -> Source {
        let home = [("HOME".to_owned(), self.directory.display().to_string())];
        let mut source = Source::new(&self.directory, home.into());
        let mut words = command.split_whitespace().map(str::to_owned);
        while let Some(word) = words.next() {
            let mut value = || words.next().unwrap();
            match (word.as_str(), word.split_once('=')) {
                ("cd", _) => source.working_directory.push(value()),
                ("-f", _) => source.files.push(value().into()),
                ("-p", _) => source.project_name = Some(value()),
                ("--env-file", _) => source.env_files.push(value().into()),
                ("--profile", _) => source.profiles.push(value()),
                ("--project-directory", _) => source.project_directory = Some(value().into()),
                (_, Some((name, value))) => _ = source.environment.insert(name.to_owned(), value.to_owned()),
                (_, None) => source.services.push(word),
            }
        }
        source
    }
}
