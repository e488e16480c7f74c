//! Links and unlinks networks, and waits until a host has followed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::View;
use lockstep_hypervisor::net::user::docker_link::Block;
use tokio::time::{Instant, sleep};

use super::tables::{self, Link, Report};

/// How long an agent may show no progress. It takes about a second for each stand-in.
pub const TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The host that this computer is.
pub fn this_host(view: &View) -> Option<&String> {
    let is_local = |address: &String| UdpSocket::bind((address.as_str(), 0)).is_ok();
    let agents = view.hosts.keys().filter_map(|name| Some((name, view.agent(name)?)));
    let mut here = agents.filter(|(_, it)| it.process.runs_here() && it.addresses.iter().any(is_local));
    here.next().map(|(name, _)| name)
}

/// Changes what is asked of a host, which gets a block of addresses if it has none.
async fn ask(sessions: &Arc<Sessions>, host: &str, change: impl Fn(&mut Link)) -> anyhow::Result<()> {
    let table = tables::links(sessions);
    let add = |all: &mut BTreeMap<String, Link>| {
        let free = (0..Block::COUNT).find(|block| all.values().all(|link| link.block != *block));
        if let Some(block) = all.get(host).map(|link| link.block).or(free) {
            change(all.entry(host.into()).or_insert(Link { block, ..Link::default() }));
        }
    };
    table.change(add).await?;
    ensure!(table.read().await?.contains_key(host), "at most {} hosts can have links", Block::COUNT);
    Ok(())
}

/// Asks a host to link these networks. Returns those that are new.
pub async fn link(sessions: &Arc<Sessions>, host: &str, networks: &BTreeSet<String>) -> anyhow::Result<Vec<String>> {
    let before = tables::links(sessions).read().await?.remove(host).unwrap_or_default().networks;
    ask(sessions, host, |link| link.networks.extend(networks.clone())).await?;
    Ok(networks.difference(&before).cloned().collect())
}

/// Asks a host to keep Docker from creating containers of a project's protected services.
pub async fn hold_names(sessions: &Arc<Sessions>, host: &str, project: &str) -> anyhow::Result<()> {
    ask(sessions, host, |link| _ = link.projects.insert(project.into())).await
}

/// Ends that on all hosts.
pub async fn release_names(sessions: &Arc<Sessions>, project: &str) -> anyhow::Result<()> {
    tables::links(sessions).change(|all| all.values_mut().for_each(|link| _ = link.projects.remove(project))).await
}

/// Asks the `chosen` host, or all, to unlink a network. Returns those that had linked it.
pub async fn unlink(sessions: &Arc<Sessions>, chosen: Option<&str>, network: &str) -> anyhow::Result<Vec<String>> {
    let (table, is_meant) = (tables::links(sessions), |host: &str| chosen.is_none_or(|chosen| chosen == host));
    let mut hosts = table.read().await?;
    hosts.retain(|host, link| is_meant(host) && link.networks.contains(network));
    if !hosts.is_empty() {
        let remove = |all: &mut BTreeMap<String, Link>| {
            all.iter_mut().filter(|(host, _)| is_meant(host)).for_each(|(_, link)| _ = link.networks.remove(network));
        };
        table.change(remove).await?;
    }
    Ok(hosts.into_keys().collect())
}

/// Waits until `check` accepts a host's report. It returns what is still missing.
pub async fn await_report(
    sessions: &Arc<Sessions>,
    host: &str,
    check: impl Fn(Option<&Report>) -> anyhow::Result<Option<String>>,
) -> anyhow::Result<()> {
    let (table, mut seen, mut changed_at) = (tables::reports(sessions), None::<(u64, Option<Report>)>, Instant::now());
    let mut last = None;
    loop {
        if let Some((version, mut all)) = table.read_if_changed(seen.as_ref().map(|it| it.0)).await? {
            seen = Some((version, all.remove(host)));
        }
        let report = seen.as_ref().and_then(|it| it.1.as_ref());
        let Some(missing) = check(report)? else { return Ok(()) };
        let progress = report.map(|report| report.stand_ins.clone());
        if last.replace(progress.clone()) != Some(progress) {
            changed_at = Instant::now();
        } else if changed_at.elapsed() > TIMEOUT {
            let problems = report.iter().flat_map(|report| &report.problems);
            return Err(anyhow!(problems.fold(missing, |text, problem| format!("{text}; {problem}"))));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits until Docker on this host has nothing of a link any more.
pub async fn await_unlinked(sessions: &Arc<Sessions>, view: &View, host: &str, network: &str) -> anyhow::Result<()> {
    let waited = await_report(sessions, host, |report| {
        let Some(report) = report.filter(|report| report.networks.contains_key(network)) else { return Ok(None) };
        view.agent(host).context(tables::Fault::NoAgent)?;
        report.check_engine()?;
        Ok(Some("its agent is still at it".into()))
    });
    waited.await.with_context(|| format!("the stand-ins of `{network}` on {host} are not removed yet"))
}

/// Takes a network's containers out of the report of a host that cannot do so itself.
pub async fn forget_containers(sessions: &Arc<Sessions>, host: &str, network: &str) -> anyhow::Result<()> {
    let forget = |all: &mut BTreeMap<String, Report>| {
        if let Some(report) = all.get_mut(host) {
            report.containers.iter_mut().for_each(|container| _ = container.places.remove(network));
            report.containers.retain(|container| !container.places.is_empty());
        }
    };
    tables::reports(sessions).change(forget).await
}

/// Ends all links of a host that leaves the cluster. It is not waited for if it does not answer.
pub async fn forget_host(sessions: &Arc<Sessions>, view: &View, host: &str) -> anyhow::Result<()> {
    let Some(Link { block, .. }) = tables::links(sessions).read().await?.remove(host) else { return Ok(()) };
    ask(sessions, host, |link| *link = Link { block, ..Link::default() }).await?;
    let removed = await_report(sessions, host, |report| {
        let Some(report) = report else { return Ok(None) };
        view.agent(host).context(tables::Fault::NoAgent)?;
        report.check_engine()?;
        Ok(Some("its agent is still at it".into()))
    });
    if let Err(error) = removed.await {
        let list = format!("docker ps --all --quiet --filter label={}", super::STAND_IN_LABEL);
        note!(
            "warning: Docker on {host} may keep stand-ins: {error:#}. To remove them there: docker rm --force $({list})"
        );
    }
    tables::links(sessions).change(|all| _ = all.remove(host)).await?;
    tables::reports(sessions).change(|all| _ = all.remove(host)).await
}

/// Waits until the stand-ins on this host are as the records have them: all that are `meant`, by their names.
#[cfg(feature = "full")]
pub async fn await_stand_ins(
    sessions: &Arc<Sessions>,
    host: &str,
    view: impl Fn() -> anyhow::Result<Arc<View>>,
    is_meant: impl Fn(&str) -> bool,
) -> anyhow::Result<()> {
    let rows = lockstep_cluster::records::listings::table(sessions).read().await?;
    let Some(link) = tables::links(sessions).read().await?.remove(host) else { return Ok(()) };
    let waited = await_report(sessions, host, |report| {
        let view = view()?;
        if link.is_empty() && report.is_none() {
            return Ok(None);
        }
        let report = match tables::current(&view, host, report) {
            Err(fault @ tables::Fault::NotBegun) => return Ok(Some(fault.to_string())),
            report => report?,
        };
        report.check_engine()?;
        let networks = link.networks.iter().filter(|network| report.check(network).is_ok()).collect();
        let wanted = super::stand_ins::wanted(&view, &rows, &networks, &link.projects);
        let expected =
            |name: &String| wanted.get(name).map(|it| it.aliases.keys().filter(|_| it.runs).cloned().collect());
        let mut names = wanted.keys().chain(report.stand_ins.keys()).filter(|name| is_meant(name));
        let behind = names.find(|name| report.stand_ins.get(*name) != expected(name).as_ref());
        Ok(behind.map(|name| format!("the stand-in of `{name}` is not up to date")))
    });
    waited.await.with_context(|| format!("the link to Docker on {host}"))
}
