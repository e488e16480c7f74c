//! The HTTP server: accepts connections, checks requests, and answers them.
//!
//! Each request has its own connection, and each connection a time limit, whatever its client does.

use std::convert::Infallible;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::Full;
use hyper::body::{Bytes, Incoming};
use hyper::header::{ALLOW, CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderMap, IF_MATCH, ORIGIN};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use lockstep_arbiter::names::unescape;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_os::task;
use lockstep_transport::accept::Acceptor;
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::timeout;

use super::actions::Action;
use super::output::Outputs;
use super::source::{Data, Latest};
use super::{Metrics, Refused, Report, Reporter, metrics, unavailable};

/// The most requests at a time.
const REQUESTS: usize = 64;
/// The most bytes of a request's head. No request has a body that is read.
const MAX_HEAD: usize = 16 << 10;
/// Time limit for a connection. A switch may take 15 s.
const TIMEOUT: Duration = Duration::from_secs(20);

const PAGE: &str = include_str!("page.html");
const OPENAPI: &str = include_str!("openapi.json");

/// Why a stranger cannot switch, stop or start VMs.
const NOT_HERE: &str = "the web page changes VMs only for root and its owner on its own host: use a tunnel (ssh -L), or \
                        `lockstep switch`, `lockstep stop` and `lockstep start`";

/// Why a stranger sees no output of a VM. It may contain secrets.
const NO_LOGS: &str = "the web page shows a VM's output only to root and its owner on its own host: use a tunnel (ssh -L), \
                       or `lockstep logs`";

const JSON: &str = "application/json";

/// What is served.
pub struct Content {
    /// The VMs and hosts.
    pub data: Data,
    /// The output of VMs and services.
    pub outputs: Outputs,
    /// Makes the daemon's report about itself.
    pub report: Reporter,
    /// The newest one: whether it is ready, and its metrics.
    pub reported: Latest<(Result<(), String>, Metrics)>,
    /// Names of this host. Its addresses count as well.
    pub names: Vec<String>,
    /// Where the agents take orders, if this process knows that.
    pub arbiter: Option<ArbiterUri>,
}

type Answer = Response<Full<Bytes>>;

/// Serves until `closing` completes, and then answers the requests that have begun.
pub async fn serve(listener: TcpListener, site: Arc<Content>, mut closing: oneshot::Receiver<()>) {
    let places = Arc::new(Semaphore::new(REQUESTS));
    let mut acceptor = Acceptor::new("the web page");
    loop {
        // A connection takes a place only when its client has sent something.
        let stream = acceptor
            .next(|| listener.accept(), |stream, _| async move { stream.readable().await.ok().map(|()| stream) });
        let stream: TcpStream = tokio::select! {
            stream = stream => stream,
            _ = &mut closing => break,
        };
        // A browser shows no keys.
        let may_act = lockstep_transport::check_peer(&stream).is_ok();
        // Without a place, this closes the connection.
        let Ok(place) = places.clone().try_acquire_owned() else { continue };
        let site = site.clone();
        task::spawn(async move {
            let answer = service_fn(move |request| {
                let site = site.clone();
                async move { Ok::<_, Infallible>(answer(&site, &request, may_act).await) }
            });
            let mut http = http1::Builder::new();
            http.keep_alive(false).max_buf_size(MAX_HEAD).timer(TokioTimer::new());
            // The client learns of every error that matters to it.
            let _ = timeout(TIMEOUT, http.serve_connection(TokioIo::new(stream), answer)).await;
            drop(place);
        });
    }
    drop(listener);
    let _ = places.acquire_many(REQUESTS as u32).await;
}

fn answer_with(status: StatusCode, kind: &str, body: impl Into<Bytes>) -> Answer {
    let answer = Response::builder()
        .status(status)
        .header(CONTENT_TYPE, kind)
        .header(CACHE_CONTROL, "no-store")
        .header("X-Content-Type-Options", "nosniff")
        // The page uses nothing of other sites, and none may show it in a frame.
        .header(
            CONTENT_SECURITY_POLICY,
            "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; img-src data:; \
             connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        );
    answer.body(Full::new(body.into())).expect("the headers are valid")
}

fn json_with(status: StatusCode, body: &Value) -> Answer {
    answer_with(status, JSON, body.to_string())
}

impl Content {
    async fn reported(&self) -> (Result<(), String>, Metrics) {
        let report = async {
            let Report { ready, metrics } = (self.report)().await;
            (ready, metrics)
        };
        self.reported.get("", report).await
    }
}

/// `may_act`: the client may change something, and read the VMs' output.
async fn answer(site: &Content, request: &Request<Incoming>, may_act: bool) -> Answer {
    let answered = match check(request.method(), request.headers(), &site.names) {
        Ok(()) if may_act || is_read(request.method()) => route(site, request, may_act).await,
        Ok(()) => Err((StatusCode::FORBIDDEN, NOT_HERE.into())),
        Err(refused) => Err(refused),
    };
    answered.unwrap_or_else(|(status, error)| json_with(status, &json!({ "error": error })))
}

fn is_read(method: &Method) -> bool {
    [Method::GET, Method::HEAD].contains(method)
}

/// Refuses requests that a page of another site makes in a visitor's browser. Such a page can give its own name this
/// host's address, so the request must be for an address or a name of this host. A request that changes something must
/// come from this site.
fn check(method: &Method, headers: &HeaderMap, names: &[String]) -> Result<(), Refused> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let asked = text(HOST).and_then(|host| host.parse::<Authority>().ok());
    let is_own = asked.as_ref().is_some_and(|asked| {
        let host = asked.host();
        host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() || names.iter().any(|name| name == host)
    });
    if !is_own {
        return Err((StatusCode::MISDIRECTED_REQUEST, "use an address of this host, or its name".into()));
    }
    let origin = text(ORIGIN).map(|origin| origin.split_once("://").map_or("", |(_, host)| host));
    let is_foreign = headers.contains_key(ORIGIN) && origin != asked.as_ref().map(Authority::as_str);
    if !is_read(method) && is_foreign {
        return Err((StatusCode::FORBIDDEN, "the request comes from another site".into()));
    }
    Ok(())
}

async fn route(site: &Content, request: &Request<Incoming>, may_act: bool) -> Result<Answer, Refused> {
    let (method, path) = (request.method(), request.uri().path());
    let parts: Vec<String> = path.split('/').skip(1).map(unescape).collect();
    let mut parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    // A service of a shared VM has some of that VM's routes.
    let service = match parts[..] {
        ["api", "vms", _, "services", service, "logs" | "stop" | "start"] => {
            parts.drain(3..5);
            Some(service)
        }
        _ => None,
    };
    let acts = matches!(parts[..], ["api", "vms", _, "switch" | "stop" | "start"]);
    let allowed = if acts { vec![Method::POST] } else { vec![Method::GET, Method::HEAD] };
    if !allowed.contains(method) {
        let mut answer = answer_with(StatusCode::METHOD_NOT_ALLOWED, JSON, r#"{"error":"wrong method"}"#);
        let allow = if acts { "POST" } else { "GET, HEAD" };
        answer.headers_mut().insert(ALLOW, allow.parse().expect("a valid header"));
        return Ok(answer);
    }
    let ok = StatusCode::OK;
    let records = |status, mut records: Value| {
        if !may_act {
            lockstep_ensemble::redact::guests_output(&mut records);
        }
        json_with(status, &records)
    };
    let action = |vm| {
        let seen = request.headers().get(IF_MATCH).map(|tags| String::from_utf8_lossy(tags.as_bytes()).into_owned());
        Action { data: &site.data, arbiter: site.arbiter.as_ref(), vm, service, seen }
    };
    let done = |text: String| json_with(ok, &json!({ "text": text }));
    Ok(match parts[..] {
        [""] => answer_with(ok, "text/html; charset=utf-8", PAGE),
        ["metrics"] => answer_with(ok, metrics::CONTENT_TYPE, site.data.complete(site.reported().await.1).await.text()),
        ["health"] => match site.reported().await.0 {
            Ok(()) => json_with(ok, &json!({ "ready": true })),
            Err(reason) => json_with(StatusCode::SERVICE_UNAVAILABLE, &json!({ "ready": false, "reason": reason })),
        },
        ["api", "openapi.json"] => answer_with(ok, JSON, OPENAPI),
        ["api", "cluster"] => match site.data.cluster().await {
            Ok(cluster) => records(ok, cluster),
            Err(known) => records(StatusCode::SERVICE_UNAVAILABLE, known),
        },
        ["api", "vms", vm, "events"] => records(ok, site.data.events(vm).await.map_err(unavailable)?),
        ["api", "vms", _, "logs"] if !may_act => return Err((StatusCode::FORBIDDEN, NO_LOGS.into())),
        ["api", "vms", vm, "logs"] => {
            let view = site.data.view().await.map_err(unavailable)?;
            json_with(ok, &site.outputs.of(&view, vm, service).await?)
        }
        ["api", "vms", vm, "start"] => done(action(vm).start().await?),
        ["api", "vms", vm, "stop"] => done(action(vm).stop().await?),
        ["api", "vms", vm, "switch"] => done(action(vm).switch().await?),
        _ => return Err((StatusCode::NOT_FOUND, format!("there is no {path}"))),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn checked(method: Method, headers: &[(hyper::header::HeaderName, &str)]) -> Option<StatusCode> {
        let headers = headers.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        check(&method, &headers, &["localhost".into(), "alpha".into()]).err().map(|(status, _)| status)
    }

    #[test]
    fn a_page_of_another_site_can_neither_read_nor_act() {
        for own in ["127.0.0.1:7780", "[::1]:7780", "localhost:1", "alpha"] {
            assert_eq!(checked(Method::GET, &[(HOST, own)]), None, "{own}");
            assert_eq!(checked(Method::POST, &[(HOST, own)]), None, "{own}");
            assert_eq!(checked(Method::POST, &[(HOST, own), (ORIGIN, &format!("http://{own}"))]), None, "{own}");
        }
        for other in ["evil.example:7780", "alpha.evil.example", ""] {
            assert_eq!(checked(Method::GET, &[(HOST, other)]), Some(StatusCode::MISDIRECTED_REQUEST), "{other}");
        }
        assert_eq!(checked(Method::GET, &[]), Some(StatusCode::MISDIRECTED_REQUEST));
        for other in ["http://evil.example", "null", "http://127.0.0.1:7781", "http://127.0.0.1"] {
            let headers = [(HOST, "127.0.0.1:7780"), (ORIGIN, other)];
            assert_eq!(checked(Method::POST, &headers), Some(StatusCode::FORBIDDEN), "{other}");
        }
    }

    /// The description names every path of [`route`], and no other.
    #[test]
    fn the_api_is_described() {
        let description: Value = serde_json::from_str(OPENAPI).unwrap();
        let paths: Vec<&String> = description["paths"].as_object().unwrap().keys().collect();
        let expected = [
            "/api/cluster",
            "/api/vms/{vm}/events",
            "/api/vms/{vm}/logs",
            "/api/vms/{vm}/services/{service}/logs",
            "/api/vms/{vm}/services/{service}/start",
            "/api/vms/{vm}/services/{service}/stop",
            "/api/vms/{vm}/start",
            "/api/vms/{vm}/stop",
            "/api/vms/{vm}/switch",
            "/health",
            "/metrics",
        ];
        assert_eq!(paths, expected);
    }
}
