//! A restic repository's address, and restic's variables with its credentials.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_compose::schedule::check_repository;
use lockstep_hypervisor::files;
use serde::{Deserialize, Serialize};

const PASSWORD: &str = "RESTIC_PASSWORD";
const PASSWORD_FILE: &str = "RESTIC_PASSWORD_FILE";
const LOCATION: &str = "RESTIC_REPOSITORY";
const MAX_FILE_BYTES: u64 = 16 << 10;
/// The variables for any repository. None of them lets restic run another program.
const COMMON: [&str; 5] = [PASSWORD, PASSWORD_FILE, "RESTIC_COMPRESSION", "RESTIC_PACK_SIZE", "RESTIC_CACERT"];
/// The variables that a file may have too. In the environment, they describe only this computer's network.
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

/// How the names of the variables end whose values a message may show.
const HARMLESS: [&str; 8] =
    ["_COMPRESSION", "_PACK_SIZE", "_CACERT", "_CERT_FILE", "NO_PROXY", "_REGION", "_REGION_NAME", "_VERSION"];
const MASK: &str = "***";

type Variables = BTreeMap<String, String>;

/// A repository. It has secrets, and therefore no `Debug`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Repository {
    /// What restic takes as `--repo`.
    pub location: String,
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

/// The parts of an address that may be secret, although they are no `USER:PASSWORD@`, which is refused: a token in the
/// place of the user, a query, and the parameters of a remote of rclone. A proxy's address may also have a password.
fn secrets_in(address: &str) -> impl Iterator<Item = &str> {
    let url = address.split_once("://").filter(|_| !address.starts_with("sftp:")).map(|(_, rest)| rest);
    let user = url.and_then(|url| Some(url.split('/').next()?.rsplit_once('@')?.0));
    let query = address.split_once('?').filter(|(start, _)| !start.starts_with('/')).map(|(_, query)| query);
    let parameters = address.strip_prefix("rclone:").and_then(|it| Some(it.split_once(',')?.1.rsplit_once(':')?.0));
    let password = user.and_then(|user| Some(user.split_once(':')?.1));
    [parameters, query, user, password].into_iter().flatten().filter(|secret| !secret.is_empty())
}

/// The longest goes first, because it may contain another.
fn without<'a>(text: &str, secrets: impl Iterator<Item = &'a str>) -> String {
    let mut secrets = Vec::from_iter(secrets);
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    secrets.into_iter().fold(text.to_owned(), |text, secret| text.replace(secret, MASK))
}

fn shown(location: &str) -> String {
    without(location, secrets_in(location))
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
            // Its value may be the password itself, by mistake.
            let unnamed =
                |error: anyhow::Error| anyhow!(format!("{error:#}").replacen(&path, &format!("${PASSWORD_FILE}"), 1));
            // restic trims it too.
            let password = read_text(Path::new(&path)).map_err(unnamed)?.trim().to_owned();
            ensure!(!password.is_empty(), "the file that {PASSWORD_FILE} names is empty");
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
                let location = shown(&location);
                format!("{location} needs a password: export {PASSWORD}, or name an env file with restic's variables")
            }),
        }
    }

    /// What restic gets.
    pub fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        let variables = self.variables.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        variables.filter(|(name, _)| is_supported(name)).chain([(LOCATION, self.location.as_str())])
    }

    /// The repository's address for listings and messages.
    pub fn shown(&self) -> String {
        shown(&self.location)
    }

    /// Masks the secrets in a message. A server may quote them.
    pub(crate) fn masked(&self, text: &str) -> String {
        let variables = self.variables.iter().filter(|(name, _)| !HARMLESS.iter().any(|end| name.ends_with(end)));
        let values = variables.flat_map(|(_, value)| secrets_in(value).chain([value.as_str()]));
        without(text, values.chain(secrets_in(&self.location)))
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
    fn no_message_shows_a_secret_of_the_address_or_of_the_variables() {
        let variables =
            parse("OS_USERNAME=hush-1\nHTTPS_PROXY=http://me:hush-2@proxy\nAWS_DEFAULT_REGION=west").unwrap();
        for (location, shown) in [
            ("rest:https://hush@nas/a@b", "rest:https://***@nas/a@b"),
            ("rest:https://nas/a?token=hush", "rest:https://nas/a?***"),
            ("rclone::sftp,host=nas,pass=hush:a", "rclone::sftp,***:a"),
            ("sftp://me@nas//a", "sftp://me@nas//a"),
            ("/srv/a?b", "/srv/a?b"),
        ] {
            let repository = Repository { location: location.into(), variables: variables.clone() };
            assert_eq!(repository.shown(), shown);
            assert_eq!(repository.masked(&format!("{location} hush-1 hush-2 west")), format!("{shown} *** *** west"));
        }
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
        for written in [
            "hush hush",
            "hush$x",
            "\"hush`x`\"",
            "'hush",
            "x\nhush",
            "x\nLD_PRELOAD=hush",
            "x\nRESTIC_PASSWORD_FILE=hush",
            "",
        ] {
            assert!(read(written).is_err_and(|error| !error.contains("hush")), "{written}");
        }
    }
}
