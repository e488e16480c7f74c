//! A restic repository's address, and restic's variables with its credentials.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use lockstep_compose::schedule::check_repository;
use lockstep_hypervisor::files;
use serde::{Deserialize, Serialize};

const PASSWORD: &str = "RESTIC_PASSWORD";
const PASSWORD_FILE: &str = "RESTIC_PASSWORD_FILE";
const LOCATION: &str = "RESTIC_REPOSITORY";
const MAX_FILE_BYTES: u64 = 16 << 10;
/// The variables for any repository. None of them lets restic run another program.
const COMMON: [&str; 5] = [PASSWORD, PASSWORD_FILE, "RESTIC_COMPRESSION", "RESTIC_PACK_SIZE", "RESTIC_CACERT"];
/// Those that a file may have too. In the environment, they describe only this computer's network.
const OF_NETWORK: [&str; 4] = ["HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY", "SSL_CERT_FILE"];
/// How the variables for each kind of repository begin.
const PREFIXES: [(&str, &str); 6] = [
    ("s3:", "AWS_"),
    ("rest:", "RESTIC_REST_"),
    ("b2:", "B2_"),
    ("azure:", "AZURE_"),
    ("gs:", "GOOGLE_"),
    ("swift:", "OS_"),
];

type Variables = BTreeMap<String, String>;

/// A repository. It has secrets, and therefore no `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    pub(crate) location: String,
    variables: Variables,
}

fn is_supported(name: &str) -> bool {
    COMMON.contains(&name) || OF_NETWORK.contains(&name) || PREFIXES.iter().any(|(_, start)| name.starts_with(start))
}

fn read_text(path: &Path) -> anyhow::Result<String> {
    let text = String::from_utf8(files::read(path, MAX_FILE_BYTES)?).ok().filter(|text| !text.contains('\0'));
    Ok(text.with_context(|| format!("{} is not UTF-8 text", path.display()))?.trim_start_matches('\u{feff}').into())
}

/// Takes only what a shell reads alike, so that the same file opens the repository without lockstep. No error quotes it.
fn parse(text: &str) -> anyhow::Result<Variables> {
    let mut variables = Variables::new();
    let lines = (1..).zip(text.lines().map(str::trim));
    for (number, line) in lines.filter(|(_, line)| !line.is_empty() && !line.starts_with('#')) {
        let pair = line.strip_prefix("export ").unwrap_or(line).trim_start().split_once('=');
        let Some((name, value)) = pair.filter(|(name, _)| *name == LOCATION || is_supported(name)) else {
            if line.split('=').next().is_some_and(|name| name.contains('\u{a0}')) {
                bail!("line {number}: replace the no-break space (U+00A0) with a space");
            }
            bail!("line {number} sets no supported variable, such as {PASSWORD} or AWS_ACCESS_KEY_ID");
        };
        let special = match value.chars().next() {
            Some('\'') => "",
            Some('"') => "$`",
            _ => "$`\\'\";&|<>()~",
        };
        // With the name, a `#` at the start of the value begins no comment.
        let words =
            shlex::split(&format!("{name}={value}")).filter(|_| !value.contains(|it: char| special.contains(it)));
        let Some([word]) = words.as_deref() else { bail!("line {number}: put the value into single quotes") };
        variables.extend(word.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    Ok(variables)
}

/// A shell that has only the password must not drop the stored keys.
fn updated(mut stored: Variables, exported: Variables) -> Variables {
    if exported.contains_key("AWS_ACCESS_KEY_ID") {
        // It belongs to the former key.
        stored.remove("AWS_SESSION_TOKEN");
    }
    stored.extend(exported);
    stored
}

impl Repository {
    /// The one at `location`, or else the one that the file names. Its credentials are in the file, or else in this
    /// process's environment, or else those of `known`.
    pub fn find(location: Option<&str>, env_file: Option<&Path>, known: Option<&Repository>) -> anyhow::Result<Self> {
        let read = |path: &Path| parse(&read_text(path)?).with_context(|| path.display().to_string());
        let mut variables = env_file.map(read).transpose()?.unwrap_or_default();
        let location = location.map(|text| text.trim().to_owned()).or(variables.remove(LOCATION));
        let location =
            location.with_context(|| format!("name the repository with --repo, or with {LOCATION} in the file"))?;
        check_repository(&location).map_err(anyhow::Error::msg)?;
        if env_file.is_none() {
            let is_needed = |name: &str| {
                COMMON.contains(&name)
                    || PREFIXES.iter().any(|(kind, start)| location.starts_with(kind) && name.starts_with(start))
            };
            let all =
                std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
            variables.extend(all.filter(|(name, _)| is_needed(name)));
        }
        variables.retain(|_, value| !value.is_empty());
        if let Some(path) = variables.remove(PASSWORD_FILE) {
            // restic trims it too.
            let password = read_text(Path::new(&path)).context(PASSWORD_FILE)?.trim().to_owned();
            ensure!(!password.is_empty(), "{path} is empty ({PASSWORD_FILE})");
            variables.insert(PASSWORD.into(), password);
        }
        let known = known.filter(|known| known.location == location && env_file.is_none());
        if variables.contains_key(PASSWORD) {
            if let Some(known) = known {
                variables = updated(known.variables.clone(), variables);
            }
            return Ok(Repository { location, variables });
        }
        match env_file {
            Some(file) => bail!("{} sets neither {PASSWORD} nor {PASSWORD_FILE}", file.display()),
            None => known.cloned().with_context(|| {
                format!("{location} needs a password: export {PASSWORD}, or name an env file with restic's variables")
            }),
        }
    }

    /// What restic gets.
    pub(crate) fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        let variables = self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        variables.filter(|(name, _)| is_supported(name)).chain([(LOCATION, self.location.as_str())])
    }

    /// Masks the secrets in a message. A server may quote them.
    pub(crate) fn masked(&self, text: &str) -> String {
        let is_secret = |name: &str| ["PASSWORD", "SECRET", "KEY", "TOKEN", "SAS"].iter().any(|it| name.contains(it));
        let mut secrets = Vec::from_iter(self.variables.iter().filter(|(name, _)| is_secret(name)).map(|it| it.1));
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        secrets.into_iter().fold(text.to_owned(), |text, secret| text.replace(secret.as_str(), "***"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_variables_stay_unless_they_are_exported() {
        let of = |words: &str| parse(&words.replace(' ', "\n")).unwrap();
        let stored = |password: &str| of(&format!("{PASSWORD}={password} AWS_ACCESS_KEY_ID=k AWS_SESSION_TOKEN=t"));
        assert_eq!(updated(stored("a"), of("RESTIC_PASSWORD=b")), stored("b"));
        let new = of("RESTIC_PASSWORD=a AWS_ACCESS_KEY_ID=new");
        assert_eq!(updated(stored("a"), new.clone()), new);
    }

    #[test]
    fn a_password_is_read_as_a_shell_does_or_refused_without_being_shown() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let read = |value: &str| {
            std::fs::write(&file, format!("\u{feff}# note\r\n\r\nexport {PASSWORD}={value}\r\n")).unwrap();
            Repository::find(Some("/srv"), Some(file.path()), None).map_err(|error| format!("{error:#}"))
        };
        for (written, meant) in [("a/b+c=", "a/b+c="), ("'a $b' # note", "a $b"), ("\"a'b\"", "a'b"), ("#a", "#a")] {
            let repository = read(written).unwrap();
            assert_eq!(repository.variables[PASSWORD], meant);
            assert_eq!(repository.masked(&format!("<{meant}>")), "<***>");
        }
        for written in ["hush hush", "hush$x", "\"hush`x`\"", "'hush", "x\nhush", "x\nLD_PRELOAD=hush", ""] {
            assert!(read(written).is_err_and(|error| !error.contains("hush")), "{written}");
        }
    }
}
