//! The requests to one repository of a registry, with its login and its redirects.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use serde::Deserialize;
use ureq::http::Uri;
use ureq::{Agent, Body};

use super::challenge::Challenge;
use super::login::{self, Login};
use super::retry::Failure;
use super::settings::{Endpoint, Security, is_loopback};
use super::tls::Tls;
use super::{Progress, Report, agent, proxy};
use crate::oci::{Digest, printable};
use crate::reference::Version;

type Response = ureq::http::Response<Body>;
/// Values of the header `Authorization`, by the [`origin`] that gets them.
type Authorizations = BTreeMap<String, String>;

/// How long a server may take to accept a connection, or be silent.
const PATIENCE: Duration = Duration::from_secs(30);
const MOST_REDIRECTS: usize = 10;
/// The most bytes of a token or an error message.
const LARGEST_ANSWER: u64 = 1 << 20;
const MANIFESTS: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
     application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";

pub(super) struct Client<'a> {
    agent: Agent,
    endpoint: Endpoint,
    /// The URL below which the repository is.
    base: String,
    repository: &'a str,
    /// It is looked up when the registry first asks for it.
    login: OnceLock<Option<Login>>,
    /// What has answered the last challenge of each server.
    authorizations: Mutex<Authorizations>,
    report: Report<'a>,
}

/// A GET request.
#[derive(Clone, Copy)]
struct Get<'a> {
    url: &'a str,
    headers: &'a [(&'a str, &'a str)],
    /// Whether the answer is checked against a digest, so that a redirect may lead to plain HTTP.
    is_checked: bool,
}

impl<'a> Client<'a> {
    pub(super) fn new(endpoint: Endpoint, repository: &'a str, report: Report<'a>) -> anyhow::Result<Self> {
        let config = agent::config()
            .timeout_connect(Some(PATIENCE))
            .timeout_recv_response(Some(2 * PATIENCE))
            .timeout_per_read(Some(PATIENCE))
            .timeout_per_write(Some(PATIENCE))
            .build();
        let tls = Tls::new(endpoint.certificate_directories(), endpoint.security == Security::Insecure)?;
        let agent = agent::new(config.clone(), config, tls);
        let at = |scheme| format!("{scheme}://{}{}/v2/", endpoint.host, endpoint.path);
        let base = match endpoint.security {
            Security::Verified => at("https"),
            Security::Insecure if send(&agent, &at("https").parse()?, &[]).is_ok() => at("https"),
            Security::Insecure | Security::Plain => at("http"),
        };
        let (login, authorizations) = Default::default();
        Ok(Client { agent, endpoint, base: base + repository, repository, login, authorizations, report })
    }

    pub(super) fn manifest(&self, version: &Version) -> Result<Response, Failure> {
        let url = match version {
            Version::Tag(tag) => format!("{}/manifests/{tag}", self.base),
            Version::Digest(digest) => format!("{}/manifests/{digest}", self.base),
        };
        self.get(Get { url: &url, headers: &[("accept", MANIFESTS)], is_checked: false })
    }

    /// A blob from this offset on, or with status 200 from its beginning.
    pub(super) fn blob(&self, digest: &Digest, from: u64) -> Result<Response, Failure> {
        let range = format!("bytes={from}-");
        let headers: &[_] = if from > 0 { &[("range", range.as_str())] } else { &[] };
        self.get(Get { url: &format!("{}/blobs/{digest}", self.base), headers, is_checked: true })
    }

    /// Sends a request, and again with a new token if a server asks for one: tokens expire during long pulls.
    fn get(&self, request: Get) -> Result<Response, Failure> {
        let authorizations = || self.authorizations.lock().unwrap_or_else(PoisonError::into_inner);
        let (own, mut answered) = (origin(&parse(request.url)?), Vec::new());
        loop {
            let known = authorizations().clone();
            let (response, server) = self.follow(request, &known)?;
            if response.status() != 401 || answered.contains(&server) || answered.len() > MOST_REDIRECTS {
                return self.succeeded(response);
            }
            let challenges = response.headers().get_all("www-authenticate").iter().filter_map(|all| all.to_str().ok());
            let challenge = Challenge::parse(&challenges.collect::<Vec<_>>().join(", "));
            // A registry to which this one redirects gets an anonymous token.
            let answer = |challenge| self.answer(challenge, if server == own { self.login() } else { None });
            let Some(answer) = challenge.map(answer).transpose()?.flatten() else { return self.succeeded(response) };
            authorizations().insert(server.clone(), answer);
            answered.push(server);
        }
    }

    /// Follows redirects. Also returns the [`origin`] of the response.
    fn follow(&self, request: Get, authorizations: &Authorizations) -> Result<(Response, String), Failure> {
        let mut url = parse(request.url)?;
        for _ in 0..=MOST_REDIRECTS {
            let server = origin(&url);
            let login = authorizations.get(&server).map(|value| ("authorization", value.as_str()));
            let response = send(&self.agent, &url, &[request.headers, login.as_slice()].concat())?;
            let location = header(&response, "location").filter(|_| response.status().is_redirection());
            let Some(location) = location else { return Ok((response, server)) };
            url = parse(&join(&url, location))?;
            if !request.is_checked {
                self.check_encrypted(&url)?;
            }
        }
        Err(anyhow!("it redirects more than {MOST_REDIRECTS} times").into())
    }

    /// Refuses to leave TLS if the registry has it.
    fn check_encrypted(&self, url: &Uri) -> anyhow::Result<()> {
        let host = url.host().unwrap_or_default();
        let may_be_plain = self.endpoint.security != Security::Verified || is_loopback(host);
        ensure!(url.scheme_str() == Some("https") || may_be_plain, "it refers to {host} without TLS");
        Ok(())
    }

    fn login(&self) -> Option<&Login> {
        let warn = |error: &anyhow::Error| (self.report)(Progress::Warning(error));
        let find = || login::find(&self.endpoint.host, self.repository).inspect_err(warn).ok().flatten();
        self.login.get_or_init(find).as_ref()
    }

    /// The value of `Authorization` for a challenge. `None`: it needs a login, and there is none.
    fn answer(&self, challenge: Challenge, login: Option<&Login>) -> Result<Option<String>, Failure> {
        let Challenge::Bearer { realm, service, scope } = challenge else {
            return Ok(login.and_then(Login::basic));
        };
        let server = parse(&realm)?;
        self.check_encrypted(&server)?;
        let scope = scope.unwrap_or_else(|| format!("repository:{}:pull", self.repository));
        let mut fields: Vec<(&str, &str)> = service.iter().map(|service| ("service", service.as_str())).collect();
        let response = match login {
            Some(Login::RegistryToken(token)) => return Ok(Some(format!("Bearer {token}"))),
            Some(Login::IdentityToken(token)) => {
                fields.extend([("scope", scope.as_str()), ("client_id", "lockstep")]);
                fields.extend([("grant_type", "refresh_token"), ("refresh_token", token)]);
                let request = self.agent.post(&server).config().proxy(proxy::of(&server)?).build();
                request.send_form(fields).map_err(|error| failure(&server, error))?
            }
            Some(Login::Password { .. }) | None => {
                fields.extend(scope.split(' ').map(|scope| ("scope", scope)));
                let query: Vec<String> = fields.iter().map(|(key, value)| format!("{key}={}", escape(value))).collect();
                let url = format!("{realm}{}{}", if server.query().is_some() { '&' } else { '?' }, query.join("&"));
                let request = Get { url: &url, headers: &[], is_checked: false };
                let basic = login.and_then(Login::basic).map(|basic| (origin(&server), basic));
                self.follow(request, &Authorizations::from_iter(basic))?.0
            }
        };
        #[derive(Deserialize)]
        struct Issued {
            token: Option<String>,
            access_token: Option<String>,
        }
        let issued = serde_json::from_slice::<Issued>(&body(self.succeeded(response)?, LARGEST_ANSWER)?).ok();
        let token = issued.and_then(|issued| issued.token.filter(|token| !token.is_empty()).or(issued.access_token));
        Ok(Some(format!("Bearer {}", token.context("its token server has sent no token")?)))
    }

    /// Turns a status other than success into an error with the registry's own words.
    fn succeeded(&self, response: Response) -> Result<Response, Failure> {
        let status = response.status();
        if status.is_success() {
            return Ok(response);
        }
        let pause = header(&response, "retry-after").and_then(|seconds| seconds.parse().ok()).map(Duration::from_secs);
        let answer = body(response, LARGEST_ANSWER).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        let answer: serde_json::Value = answer.unwrap_or_default();
        let said = match answer["errors"][0]["message"].as_str().or(answer["details"].as_str()) {
            Some(message) => format!("{status}: {}", printable(message)),
            None => status.to_string(),
        };
        let command = login::command(&self.endpoint.host);
        Err(match status.as_u16() {
            408 | 429 | 500 | 502..=504 | 520..=524 => Failure::Transient(anyhow!("it answers {said}"), pause),
            407 => anyhow!("the proxy needs a login, or refuses the one in HTTP_PROXY ({said})").into(),
            404 => anyhow!("there is no such image ({said})").into(),
            // Registries do not tell strangers which repositories exist.
            401 | 403 if self.login.get().is_some_and(Option::is_some) => {
                anyhow!("there is no such image, or the login of `{command}` is refused ({said})").into()
            }
            401 | 403 => anyhow!("there is no such image, or it needs `{command}` ({said})").into(),
            _ => anyhow!("it answers {said}").into(),
        })
    }
}

/// The scheme, the host and the port of a URL.
fn origin(url: &Uri) -> String {
    format!("{}://{}", url.scheme_str().unwrap_or_default(), url.authority().map_or("", |all| all.as_str()))
}

fn send(agent: &Agent, url: &Uri, headers: &[(&str, &str)]) -> Result<Response, Failure> {
    let request = agent.get(url).config().proxy(proxy::of(url)?).build();
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    request.call().map_err(|error| failure(url, error))
}

/// Names only the host, because the URL of a blob may contain a signature.
fn failure(url: &Uri, error: ureq::Error) -> Failure {
    let host = url.authority().map_or("", |authority| authority.host());
    let context = format!("no answer from {host}");
    match error {
        ureq::Error::Io(error) if error.get_ref().is_some_and(|inner| inner.is::<rustls::Error>()) => anyhow!(
            "no TLS with {host}: {error} (a private authority's certificate belongs in /etc/docker/certs.d/HOST:PORT/\
             ca.crt, and a registry without TLS in `insecure-registries` of /etc/docker/daemon.json)"
        )
        .into(),
        ureq::Error::Io(error) => Failure::Transient(anyhow::Error::new(error).context(context), None),
        ureq::Error::Timeout(_) | ureq::Error::ConnectionFailed => {
            Failure::Transient(anyhow::Error::new(error).context(context), None)
        }
        other => anyhow::Error::new(other).context(context).into(),
    }
}

pub(super) fn header<'a>(response: &'a Response, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

/// The body of a response, which may have `limit` bytes.
pub(super) fn body(response: Response, limit: u64) -> Result<Vec<u8>, Failure> {
    let mut bytes = Vec::new();
    let read = response.into_body().into_reader().take(limit + 1).read_to_end(&mut bytes);
    read.map_err(|error: io::Error| {
        Failure::Transient(anyhow::Error::new(error).context("its answer broke off"), None)
    })?;
    if bytes.len() as u64 > limit {
        return Err(anyhow!("its answer has more than {limit} bytes").into());
    }
    Ok(bytes)
}

fn parse(url: &str) -> anyhow::Result<Uri> {
    let is_web = |url: &Uri| matches!(url.scheme_str(), Some("http" | "https")) && url.host().is_some();
    let shown = || printable(url.split('?').next().unwrap_or_default());
    url.parse().ok().filter(is_web).with_context(|| format!("it refers to `{}`, which is not a URL", shown()))
}

/// The URL that `location` means in a response from `base`.
fn join(base: &Uri, location: &str) -> String {
    let (scheme, server) = (base.scheme_str().unwrap_or_default(), base.authority().map_or("", |all| all.as_str()));
    let directory = base.path().rsplit_once('/').unwrap_or_default().0;
    match location.as_bytes() {
        [b'/', b'/', ..] => format!("{scheme}:{location}"),
        [b'/', ..] => format!("{scheme}://{server}{location}"),
        _ if location.split(['/', '?']).next().is_some_and(|first| first.ends_with(':')) => location.into(),
        _ => format!("{scheme}://{server}{directory}/{location}"),
    }
}

/// A value in the query of a URL.
fn escape(value: &str) -> String {
    let escaped = |byte: u8| match byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
        true => char::from(byte).to_string(),
        false => format!("%{byte:02X}"),
    };
    value.bytes().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_location_may_be_relative() {
        let base = parse("https://a.example:5000/v2/x/blobs/y?z").unwrap();
        for (location, url) in [
            ("http://b.example/c", "http://b.example/c"),
            ("//b.example/c", "https://b.example/c"),
            ("/c?to=http://d", "https://a.example:5000/c?to=http://d"),
            ("c", "https://a.example:5000/v2/x/blobs/c"),
        ] {
            assert_eq!(join(&base, location), url);
        }
        assert!(parse(&join(&base, "file:///etc/passwd")).is_err());
    }
}
