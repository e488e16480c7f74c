//! Sends a message to the cluster's URL, or gives it to this machine's own program.

use std::io::{ErrorKind, Read};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lockstep_agent::membership::NOTIFY_OPTIONS;
use lockstep_cluster::local_system::options_file;
use lockstep_cluster::records::notifications::{SecretUrl, Settings};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use serde::Deserialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use ureq::http::Request;

use super::message::{Message, Post};

/// The time-out of a request, and of the program.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The statuses with which servers and their proxies refuse a message's size or content. Some have other causes too.
const REFUSING_STATUSES: [u16; 8] = [400, 403, 406, 413, 415, 422, 451, 500];
/// How the hosted healthchecks service answers, with status 200, a ping for a check that does not exist.
const UNKNOWN_CHECK: &[u8] = b"OK (not found)";

/// The error of a receiver or program that might take another message.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Refusal(String);

/// The contents of [`NOTIFY_OPTIONS`]. Only a machine's own root can name a program: no record of the cluster does.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Options {
    command: Option<String>,
}

fn own_command() -> anyhow::Result<Option<String>> {
    let text = match std::fs::read_to_string(NOTIFY_OPTIONS) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text?,
    };
    let Options { command } = options_file::parse(&text)?;
    ensure!(command.as_ref().is_none_or(|command| !command.trim().is_empty()), "its command is empty");
    Ok(command)
}

/// Returns whether this machine's own program got it.
pub(crate) async fn deliver(settings: &Settings, message: &Message<'_>) -> anyhow::Result<bool> {
    if let Some(command) = own_command().context(NOTIFY_OPTIONS)? {
        run(&command, message, TIMEOUT).await.with_context(|| format!("the command in {NOTIFY_OPTIONS}"))?;
        return Ok(true);
    }
    let url = settings.url.as_ref().with_context(|| format!("there is no URL, and no command in {NOTIFY_OPTIONS}"))?;
    request(url, Some(message.post(settings.format))).await.map(|_| false)
}

/// Pings the dead man's switch, if there is one.
pub async fn ping(settings: &Settings) -> anyhow::Result<()> {
    let Some(url) = &settings.ping else { return Ok(()) };
    let answer = request(url, None).await.context("the ping has failed")?;
    ensure!(answer != UNKNOWN_CHECK, "the ping has failed: {url}: it knows no such check");
    Ok(())
}

/// Sends a POST, or else a GET, and returns the beginning of the answer. No error quotes that: it may repeat the URL.
async fn request(url: &SecretUrl, post: Option<Post>) -> anyhow::Result<Vec<u8>> {
    let (uri, mut request) = (url.expose().clone(), Request::get(url.expose()));
    // The client would send the login without decoding it.
    if let Some(login) = url.login() {
        let colon = (!login.contains(':')).then_some(b':');
        let login = Vec::from_iter(percent_encoding::percent_decode_str(login).chain(colon));
        request = request.header("authorization", format!("Basic {}", STANDARD.encode(login)));
    }
    let send = move || {
        let agent = lockstep_image::registry::agent_for(&uri, TIMEOUT)?;
        let answer = match post {
            Some(Post { headers, body }) => {
                let request = headers.into_iter().fold(request, |request, (name, value)| request.header(name, value));
                agent.run(request.method("POST").body(body)?)
            }
            None => agent.run(request.body(())?),
        };
        match answer {
            Ok(answer) if answer.status().is_success() => {
                let mut beginning = Vec::new();
                // The status counts, also if the rest does not arrive.
                let _ = answer.into_body().into_reader().take(UNKNOWN_CHECK.len() as u64).read_to_end(&mut beginning);
                Ok(beginning)
            }
            Ok(answer) if REFUSING_STATUSES.contains(&answer.status().as_u16()) => {
                bail!(Refusal(format!("it answers {}", answer.status())))
            }
            Ok(answer) if answer.status().is_redirection() => bail!("it redirects: name the final URL"),
            Ok(answer) => bail!("it answers {}", answer.status()),
            Err(ureq::Error::Io(error)) if error.kind() == ErrorKind::InvalidData => {
                bail!("no TLS: {error} (a private certificate must be among those that the host's system trusts)")
            }
            Err(ureq::Error::Io(error)) => bail!(error),
            Err(ureq::Error::Timeout(_)) => bail!("no answer within {} s", TIMEOUT.as_secs()),
            Err(ureq::Error::BadUri(_)) => bail!("the URL is invalid"),
            Err(error) => bail!(error),
        }
    };
    let result: anyhow::Result<Vec<u8>> = spawn_blocking(send).await?;
    result.with_context(|| url.to_string())
}

/// Nothing of the message becomes part of the command.
pub async fn run(command: &str, message: &Message<'_>, limit: Duration) -> anyhow::Result<()> {
    let (mut shell, json) = (Command::new("/bin/sh"), message.json());
    shell.args(["-c", command]).stdin(Stdio::piped()).stdout(Stdio::null()).process_group(0);
    shell.env("LOCKSTEP_TITLE", message.title()).env("LOCKSTEP_JSON", json.to_string());
    let mut child = shell.env("LOCKSTEP_SEVERITY", json["severity"].as_str().unwrap_or_default()).spawn()?;
    let group = Pid::from_raw(child.id().context("it has no process ID")? as i32);
    let end = async {
        if let Some(input) = &mut child.stdin {
            // It need not read its input.
            let _ = input.write_all(format!("{}\n", message.text()).as_bytes()).await;
        }
        child.wait().await
    };
    let Ok(status) = timeout(limit, end).await else {
        let _ = killpg(group, Signal::SIGKILL);
        bail!("it has not ended within {} s", limit.as_secs());
    };
    let status = status?;
    ensure!(status.success(), Refusal(format!("it has ended with {status} (journalctl -u lockstep-cluster)")));
    Ok(())
}
