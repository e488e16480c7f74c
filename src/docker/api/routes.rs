//! Answers the requests that only read, and refuses all others.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Bytes, Frame};
use hyper::header::CONTENT_TYPE;
use hyper::http::request::Parts;
use hyper::{Method, Response, StatusCode};
use lockstep_machine::os::clock::wall_clock_ns;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::container::{Container, State, id_of};
use super::documents::{self, API_VERSION};
use super::events::{History, parse_time};
use super::filters::{self, Filters};
use super::inventory::Inventory;

/// How long a request waits for the first list.
const LIST_TIMEOUT: Duration = Duration::from_secs(20);
const READ_ONLY: &str = "lockstep's Docker socket is read-only, and has only ping, version, info, containers, images, \
                         networks and events: services are VMs, which `lockstep compose` manages";

type Body = UnsyncBoxBody<Bytes, Infallible>;
type Containers = watch::Receiver<History>;
type Refusal = (StatusCode, String);

pub(crate) async fn answer(request: &Parts, inventory: &Inventory) -> Response<Body> {
    let (status, body) = match route(request, inventory.0.clone()).await {
        Ok(body) => (StatusCode::OK, body),
        Err((status, message)) => (status, whole(json!({ "message": message }))),
    };
    let kind = if request.uri.path().ends_with("/_ping") { "text/plain" } else { "application/json" };
    let response = Response::builder().status(status).header(CONTENT_TYPE, kind);
    response.header("Api-Version", API_VERSION).header("Ostype", "linux").body(body).expect("the headers are constant")
}

fn whole(value: Value) -> Body {
    format!("{value}\n").boxed_unsync()
}

async fn current(containers: &mut Containers) -> Result<Arc<[Container]>, Refusal> {
    let known = timeout(LIST_TIMEOUT, containers.wait_for(|known| known.containers.is_some())).await;
    let known = known.ok().and_then(|known| known.ok()?.containers.clone());
    known.ok_or((StatusCode::SERVICE_UNAVAILABLE, "the cluster's arbiters do not answer".into()))
}

async fn route(request: &Parts, mut containers: Containers) -> Result<Body, Refusal> {
    let query = BTreeMap::from_iter(form_urlencoded::parse(request.uri.query().unwrap_or_default().as_bytes()));
    let parameter = |name: &str| query.get(name).map(|value| &**value).filter(|value| !value.is_empty());
    let filters = |known| Filters::parse(parameter("filters"), known).map_err(|why| (StatusCode::BAD_REQUEST, why));
    let is_version = |part: &&str| part.strip_prefix("v1.").is_some_and(|minor| minor.parse::<u8>().is_ok());
    let path = Vec::from_iter(request.uri.path().split('/').filter(|part| !part.is_empty()).skip_while(is_version));
    let forbidden = || (StatusCode::FORBIDDEN, format!("{} /{}: {READ_ONLY}", request.method, path.join("/")));
    let networks = |all: &[Container]| BTreeSet::from_iter(all.iter().flat_map(|it| it.listing.networks.clone()));
    Ok(match path[..] {
        _ if ![Method::GET, Method::HEAD].contains(&request.method) => return Err(forbidden()),
        ["_ping"] => String::from("OK").boxed_unsync(),
        ["version"] => whole(documents::version()),
        ["info"] => whole(documents::info(&current(&mut containers).await?)),
        ["containers", "json"] => {
            let (filters, mut all) = (filters(filters::OF_CONTAINERS)?, current(&mut containers).await?.to_vec());
            let limit = parameter("limit").and_then(|limit| limit.parse().ok()).filter(|limit| *limit > 0);
            let is_on = |value: &str| !["0", "no", "false", "none"].contains(&value.to_lowercase().as_str());
            let has_exited = parameter("all").is_some_and(is_on) || filters.has("status") || limit.is_some();
            all.retain(|it| (has_exited || it.state != State::Exited) && filters.admit_container(it));
            all.sort_by_key(|it| std::cmp::Reverse(it.created));
            whole(all.iter().take(limit.unwrap_or(usize::MAX)).map(Container::summary).collect())
        }
        ["containers", name, "json"] => {
            let all = current(&mut containers).await?;
            // A program finds its own container by its host name, which by default lacks the number.
            let named = |suffix| all.iter().find(|it| it.listing.name.strip_prefix(name) == Some(suffix));
            let own = all.iter().find(|it| it.is_own && it.hostname.as_deref() == Some(name));
            let found = named("").or(own).or(named("-1")).or(all.iter().find(|it| it.id.starts_with(name)));
            whole(found.ok_or((StatusCode::NOT_FOUND, format!("No such container: {name}")))?.details())
        }
        ["images", "json"] => {
            if parameter("filters").is_some_and(|text| text != "{}") || parameter("filter").is_some() {
                return Err((StatusCode::BAD_REQUEST, "filters of images are not supported".into()));
            }
            let all = current(&mut containers).await?;
            whole(
                BTreeSet::from_iter(all.iter().map(|it| &*it.listing.image))
                    .into_iter()
                    .map(documents::image)
                    .collect(),
            )
        }
        ["images", ref name @ .., "json"] => {
            let (name, all) = (name.join("/"), current(&mut containers).await?);
            let (mut images, id) = (all.iter().map(|it| &it.listing.image), name.trim_start_matches("sha256:"));
            let named = images.clone().find(|it| it.trim_end_matches(":latest") == name.trim_end_matches(":latest"));
            let found = named.or_else(|| images.find(|it| id_of(it).starts_with(id)));
            whole(documents::image(found.ok_or((StatusCode::NOT_FOUND, format!("No such image: {name}")))?))
        }
        ["networks"] => {
            let (filters, all) = (filters(filters::OF_NETWORKS)?, current(&mut containers).await?);
            whole(
                networks(&all)
                    .iter()
                    .filter(|it| filters.admit_network(it))
                    .map(|it| documents::network(it, &all))
                    .collect(),
            )
        }
        ["networks", name] => {
            let all = current(&mut containers).await?;
            let known = networks(&all);
            let found = known.get(name).or(known.iter().find(|it| id_of(it).starts_with(name)));
            whole(documents::network(found.ok_or((StatusCode::NOT_FOUND, format!("network {name} not found")))?, &all))
        }
        ["events"] => {
            let time = |name: &str| {
                let invalid = || (StatusCode::BAD_REQUEST, format!("`{name}` must be in seconds since 1970"));
                parameter(name).map(|text| parse_time(text).ok_or_else(invalid)).transpose()
            };
            let (filters, since, until) = (filters(filters::OF_EVENTS)?, time("since")?, time("until")?);
            if until.is_some() && since > until {
                return Err((StatusCode::BAD_REQUEST, "`since` is after `until`".into()));
            }
            current(&mut containers).await?;
            let since = since.or(until.and(Some(0))).unwrap_or_else(|| containers.borrow().end_ns());
            events(filters, since, until.unwrap_or(u64::MAX), containers)
        }
        _ => return Err(forbidden()),
    })
}

/// The events between two times, as they come.
fn events(filters: Filters, since_ns: u64, until_ns: u64, mut containers: Containers) -> Body {
    containers.mark_changed();
    let stream = futures_util::stream::unfold(
        (filters, since_ns, containers),
        move |(filters, from_ns, mut containers)| async move {
            let left = Duration::from_nanos(until_ns.saturating_sub(wall_clock_ns()));
            timeout(left, containers.changed()).await.ok()?.ok()?;
            let history = containers.borrow_and_update();
            let due = history.events.iter().filter(|it| (from_ns..=until_ns).contains(&it.at_ns));
            let admitted = due.filter(|it| filters.admit_event(&it.container, &it.action));
            let lines = String::from_iter(admitted.map(|event| format!("{}\n", documents::event(event))));
            let next_ns = from_ns.max(history.end_ns());
            drop(history);
            Some((Ok(Frame::data(Bytes::from(lines))), (filters, next_ns, containers)))
        },
    );
    StreamBody::new(stream).boxed_unsync()
}
