//! Turns restic's exit status and messages into a result, for releases from 0.14 on. Nothing else reads its texts.
//!
//! The status alone does not tell: 10 and 11 exist only since 0.17, and some commands end with 0 after they have left
//! out a part of their work.

use std::collections::BTreeSet;

use crate::schedules::Repository;

const NO_REPOSITORY_STATUS: i32 = 10;
const LOCKED_STATUS: i32 = 11;
const MAX_SUMMARY_CHARACTERS: usize = 500;

/// How each back end says that the file `config` does not exist, as opposed to that it cannot be read.
const NOT_FOUND: [&str; 12] = [
    "no such file or directory",
    "file does not exist",
    "<config/> does not exist",
    "The specified key does not exist",
    "The specified bucket does not exist",
    "The specified blob does not exist",
    "The specified container does not exist",
    "BlobNotFound",
    "ContainerNotFound",
    "b2_download_file_by_name: 404",
    "storage: object doesn't exist",
    "Object Not Found",
];
/// The verdicts of `check` and `prune`.
const DAMAGED: [&str; 5] = [
    "repository contains errors",
    "LoadIndex returned errors",
    "index is not complete",
    "packs from index missing in repo",
    "pack size does not match calculated size from index",
];
/// What precedes the ID of a snapshot that restic cannot read.
const UNREADABLE: [&str; 3] = ["could not load snapshot ", "failed to load snapshot ", "Ignoring \""];
/// The digits of an ID that restic always prints.
const SHORT_ID_DIGITS: usize = 8;
const RETRY: &str = " returned error, retrying after ";
/// The requests with which every command begins.
const OPENING: [&str; 4] = ["Stat(<config/", "List(key)", "Load(<key/", "Load(<config/"];

/// Why a command has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The server has answered that there is none.
    NoRepository,
    /// Another process has a lock, or has died with one.
    Locked,
    Damaged,
    /// The command has done its work, except for some files that it could not read or remove.
    Incomplete,
    Other,
}

#[derive(Debug, thiserror::Error)]
#[error("restic: {summary}")]
pub(super) struct Failure {
    pub cause: Cause,
    pub summary: String,
    /// The short IDs of the snapshots that restic has named as unreadable.
    pub unreadable_snapshots: BTreeSet<String>,
}

impl Cause {
    pub fn of(error: &anyhow::Error) -> Self {
        error.downcast_ref::<Failure>().map_or(Cause::Other, |failure| failure.cause)
    }
}

/// The lines of restic's standard error. They may have secrets.
pub(super) struct Messages(Vec<String>);

fn is_not_found(text: &str) -> bool {
    NOT_FOUND.iter().any(|it| text.contains(it))
}

impl Messages {
    pub fn parse(text: &str) -> Self {
        // With `--json`, the last error is an object since 0.17.
        let unwrapped = |line: &str| {
            let object = serde_json::from_str::<serde_json::Value>(line).unwrap_or_default();
            Vec::from_iter(object["message"].as_str().unwrap_or(line).lines().map(String::from))
        };
        let is_stack_trace =
            |line: &str| ["\t", "github.com/", "main.", "runtime."].iter().any(|it| line.starts_with(it));
        let lines = text.lines().flat_map(unwrapped);
        Messages(lines.filter(|line| !line.trim().is_empty() && !is_stack_trace(line)).collect())
    }

    fn has(&self, is_meant: impl Fn(&str) -> bool) -> bool {
        self.0.iter().any(|line| is_meant(line))
    }

    /// Why a command with this exit status has failed, if it has.
    pub fn cause(&self, status: Option<i32>) -> Option<Cause> {
        let is_skipped = |line: &str| {
            UNREADABLE.iter().any(|it| line.starts_with(it))
                || (line.starts_with("unable to remove ") && line.contains(" from the repository"))
        };
        // Azure's answer has several lines.
        let about_config = self.0.iter().skip_while(|line| !line.contains("unable to open config file: "));
        let mut about_config = about_config.take_while(|line| !line.starts_with("Is there a repository"));
        Some(match status {
            Some(0) if self.has(|line| line.starts_with("could not load snapshots: ")) => Cause::Other,
            Some(0) if self.has(is_skipped) => Cause::Incomplete,
            Some(0) => return None,
            Some(NO_REPOSITORY_STATUS) => Cause::NoRepository,
            Some(LOCKED_STATUS) => Cause::Locked,
            Some(1) if about_config.any(|line| is_not_found(line)) => Cause::NoRepository,
            Some(1) if self.has(|line| line.contains("repository is already locked")) => Cause::Locked,
            Some(1) if self.has(|line| DAMAGED.iter().any(|it| line.contains(it))) => Cause::Damaged,
            _ => Cause::Other,
        })
    }

    /// The error of a command that has printed these messages.
    pub fn failure(&self, cause: Cause, repository: &Repository) -> Failure {
        Failure { cause, summary: self.summary(repository), unreadable_snapshots: self.unreadable_snapshots() }
    }

    fn unreadable_snapshots(&self) -> BTreeSet<String> {
        let rests = self.0.iter().flat_map(|line| UNREADABLE.iter().filter_map(|it| Some(line.split_once(it)?.1)));
        let ids = rests.filter_map(|rest| rest.get(..SHORT_ID_DIGITS));
        ids.filter(|id| id.bytes().all(|byte| byte.is_ascii_hexdigit())).map(String::from).collect()
    }

    fn retries(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter(|line| line.contains(RETRY))
    }

    /// How many requests restic has retried. Unless `counts_all`, only those that open the repository.
    pub(crate) fn count_retries(&self, counts_all: bool) -> usize {
        self.retries().filter(|line| counts_all || OPENING.iter().any(|it| line.starts_with(it))).count()
    }

    /// Whether restic waits for a repository to appear, as it does if the bucket is missing.
    pub(crate) fn awaits_repository(&self) -> bool {
        self.retries().any(|line| line.starts_with(OPENING[0]) && is_not_found(line))
    }

    /// One line without secrets. A long one keeps the first cause and the verdict.
    pub fn summary(&self, repository: &Repository) -> String {
        let others = self.0.iter().filter(|line| !line.contains(RETRY));
        let lines = Vec::from_iter(self.retries().last().into_iter().chain(others).map(String::as_str));
        let text = repository.masked(&lines.join("\n")).replace(char::is_control, " ");
        let mut characters = Vec::from_iter(Vec::from_iter(text.split_whitespace()).join(" ").chars());
        if characters.len() > MAX_SUMMARY_CHARACTERS {
            characters.splice(MAX_SUMMARY_CHARACTERS / 2..characters.len() - MAX_SUMMARY_CHARACTERS / 2, ['…']);
        }
        String::from_iter(characters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For the back ends and releases that the other tests do not run.
    #[test]
    fn only_a_server_that_says_so_has_no_repository() {
        let cause = |why: &str| {
            let location = "Is there a repository at the following location?\nsftp:nas:/file does not exist";
            Messages::parse(&format!("Fatal: unable to open config file: {why}\n{location}\n")).cause(Some(1))
        };
        for why in [
            "<config/> does not exist",
            "Lstat: file does not exist",
            "Stat: b2_download_file_by_name: 404: ",
            "blob.GetProperties: HEAD https://a/config\n---\nRESPONSE 404: 404\nERROR CODE: BlobNotFound\n---",
        ] {
            assert_eq!(cause(why), Some(Cause::NoRepository), "{why}");
        }
        for why in [
            "Stat: The Access Key Id you provided does not exist in our records.",
            "Stat: b2_download_file_by_name: 403: ",
            "unexpected HTTP response (401): 401 Unauthorized",
            "Lstat: permission denied",
        ] {
            assert_eq!(cause(why), Some(Cause::Other), "{why}");
        }
    }

    /// The other tests run no release after 0.19.1.
    #[test]
    fn a_listing_that_fails_altogether_names_its_unreadable_snapshot() {
        let error = |text| format!(r#"{{"message_type":"exit_error","code":1,"message":"{text}"}}"#);
        let named = |text| Vec::from_iter(Messages::parse(&error(text)).unreadable_snapshots());
        assert_eq!(
            named("failed to load snapshot 0a1b2c3d: LoadRaw(<snapshot/0a1b2c3d4e>): invalid data returned"),
            ["0a1b2c3d"]
        );
        assert!(named("Fatal: wrong password or no key found").is_empty());
    }

    #[test]
    fn a_status_of_zero_does_not_hide_work_that_was_left_out() {
        for (text, status, cause) in [
            ("could not load snapshots: Access Denied.", Some(0), Some(Cause::Other)),
            ("unable to remove <data/0a1b2c3d4e> from the repository", Some(0), Some(Cause::Incomplete)),
            ("unable to open cache: unable to locate cache directory", Some(0), None),
            ("Warning: at least one source file could not be read", Some(3), Some(Cause::Other)),
            ("", None, Some(Cause::Other)),
        ] {
            assert_eq!(Messages::parse(text).cause(status), cause, "{text}");
        }
    }
}
