//! Finds the login for a registry where `docker login` or `podman login` has stored it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::Deserialize;

use super::settings::{configuration, docker_directory, read_json};
use crate::oci::printable;
use crate::reference::is_docker_hub;

/// The name under which Docker stores the login for Docker Hub.
const HUB_KEY: &str = "https://index.docker.io/v1/";

/// It has no `Debug`, so that no secret is printed.
pub(super) enum Login {
    Password {
        user: String,
        password: String,
    },
    /// A refresh token of OAuth 2, for the registry's token server.
    IdentityToken(String),
    /// A token for the registry itself.
    RegistryToken(String),
}

impl Login {
    /// The value of `Authorization` for a password.
    pub(super) fn basic(&self) -> Option<String> {
        let Login::Password { user, password } = self else { return None };
        Some(format!("Basic {}", STANDARD.encode(format!("{user}:{password}"))))
    }
}

/// Docker's `config.json`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    auths: Option<BTreeMap<String, Stored>>,
    creds_store: String,
    cred_helpers: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Stored {
    /// `USER:PASSWORD` in Base64.
    auth: String,
    username: String,
    password: String,
    identitytoken: String,
    registrytoken: String,
}

/// The command that stores a login for this registry.
pub(super) fn command(host: &str) -> String {
    if is_docker_hub(host) { "docker login".into() } else { format!("docker login {host}") }
}

/// The login for a repository of the registry at `HOST[:PORT]`.
pub(super) fn find(host: &str, repository: &str) -> anyhow::Result<Option<Login>> {
    let variable = |name| std::env::var_os(name).map(PathBuf::from);
    let runtime = variable("XDG_RUNTIME_DIR").map(|directory| directory.join("containers"));
    let runtime = runtime.unwrap_or_else(|| format!("/run/containers/{}", nix::unistd::getuid()).into());
    let files = [
        (variable("REGISTRY_AUTH_FILE"), Some(repository)),
        (docker_directory().map(|directory| directory.join("config.json")), None),
        (Some(runtime.join("auth.json")), Some(repository)),
        (configuration("containers").map(|directory| directory.join("auth.json")), Some(repository)),
    ];
    for (file, repository) in files {
        let Some(file) = file else { continue };
        let login = read_json::<Config>(&file)?.map(|config| config.login(host, repository)).transpose();
        if let Some(login) = login.with_context(|| format!("no login for {host} from {}", file.display()))?.flatten() {
            return Ok(Some(login));
        }
    }
    Ok(None)
}

/// The entry for a registry. Keys may be URLs. With a `repository`, a key such as `HOST/team` is only for that part of
/// the registry, as with Podman, and the longest one counts. Docker ignores the path.
fn entry<T>(entries: Option<BTreeMap<String, T>>, host: &str, repository: Option<&str>) -> Option<T> {
    let length_of_match = |key: &str| {
        let url = key.split_once("://").map(|(_, rest)| rest);
        let (named, path) = url.unwrap_or(key).split_once('/').unwrap_or((url.unwrap_or(key), ""));
        let is_for_host = named.eq_ignore_ascii_case(host) || is_docker_hub(named) && is_docker_hub(host);
        match repository.filter(|_| url.is_none() && !matches!(path, "" | "v1/" | "v2/")) {
            Some(repository) => (is_for_host && Path::new(repository).starts_with(path)).then_some(path.len()),
            None => is_for_host.then_some(0),
        }
    };
    let matches = entries?.into_iter().filter_map(|(key, value)| Some((length_of_match(&key)?, value)));
    matches.min_by_key(|(length, _)| Reverse(*length)).map(|(_, value)| value)
}

impl Config {
    fn login(self, host: &str, repository: Option<&str>) -> anyhow::Result<Option<Login>> {
        let helper = entry(self.cred_helpers, host, None).unwrap_or(self.creds_store);
        if !helper.is_empty()
            && let Some(login) = ask_helper(&helper, if is_docker_hub(host) { HUB_KEY } else { host })?
        {
            return Ok(Some(login));
        }
        let Some(stored) = entry(self.auths, host, repository) else { return Ok(None) };
        Ok(if !stored.registrytoken.is_empty() {
            Some(Login::RegistryToken(stored.registrytoken))
        } else if !stored.identitytoken.is_empty() {
            Some(Login::IdentityToken(stored.identitytoken))
        } else if !stored.auth.is_empty() {
            let text = STANDARD.decode(&stored.auth).ok().and_then(|bytes| String::from_utf8(bytes).ok());
            let parts = text.as_deref().and_then(|text| text.split_once(':'));
            let (user, password) = parts.context("`auth` is not USER:PASSWORD in Base64")?;
            Some(Login::Password { user: user.into(), password: password.into() })
        } else {
            (!stored.username.is_empty())
                .then_some(Login::Password { user: stored.username, password: stored.password })
        })
    }
}

/// Runs `docker-credential-HELPER get`.
fn ask_helper(helper: &str, server: &str) -> anyhow::Result<Option<Login>> {
    #[derive(Deserialize)]
    #[serde(rename_all = "PascalCase")]
    struct Answer {
        username: String,
        secret: String,
    }
    let program = format!("docker-credential-{helper}");
    let started = Command::new(&program).arg("get").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
    let mut child = started.with_context(|| format!("cannot start {program}"))?;
    // A helper that has ended already says why by its status.
    let _ = child.stdin.take().expect("it is a pipe").write_all(server.as_bytes());
    let output = child.wait_with_output()?;
    if !output.status.success() {
        let said = String::from_utf8_lossy(&output.stdout);
        // Docker's protocol for helpers has no other sign of this.
        ensure!(said.contains("credentials not found"), "{program} has failed: {}", printable(&said));
        return Ok(None);
    }
    let answer = serde_json::from_slice(&output.stdout).ok();
    let Answer { username, secret } = answer.with_context(|| format!("{program} has an unexpected answer"))?;
    Ok(match username.as_str() {
        _ if secret.is_empty() => None,
        "<token>" => Some(Login::IdentityToken(secret)),
        _ => Some(Login::Password { user: username, password: secret }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_goes_only_to_its_registry() {
        let text =
            r#"{"auths": {"https://index.docker.io/v1/": {"auth": "YTpi"}, "r.example:5000": {"auth": "Yzpk"}}}"#;
        let basic = |host| serde_json::from_str::<Config>(text).unwrap().login(host, None).unwrap()?.basic();
        assert_eq!(basic("registry-1.docker.io").unwrap(), "Basic YTpi");
        assert_eq!(basic("r.example:5000").unwrap(), "Basic Yzpk");
        assert_eq!([basic("r.example"), basic("evil-docker.io"), basic("r.example:5001")], [None, None, None]);
    }

    #[test]
    fn podmans_login_for_the_smallest_part_of_a_registry_counts() {
        let found = |keys: &[&'static str], repository| {
            entry(Some(keys.iter().map(|key| (key.to_string(), *key)).collect()), "r.example", repository)
        };
        let keys = ["r.example/a", "r.example/team", "r.example/team/app", "s.example/b", "https://r.example/v1/"];
        assert_eq!(found(&keys, Some("team/app")), Some("r.example/team/app"));
        assert_eq!(found(&keys, Some("team/application")), Some("r.example/team"));
        assert_eq!(found(&keys, Some("b/app")), Some("https://r.example/v1/"));
        assert_eq!(found(&keys[..4], Some("b/app")), None);
        assert_eq!(found(&keys[..4], None), Some("r.example/a"));
    }
}
