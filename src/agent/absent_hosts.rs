//! Keeps what each member's processor and release can run at the arbiters. A guest that boots while a host is down must
//! get nothing which that host lacks, or it could never be its standby.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::Host;
use lockstep_cluster::records::table::Table;
use lockstep_cluster::state::View;
use lockstep_cluster::state::watcher::ViewResult;
use lockstep_transport::roster::{self, Kind, Roster};
use tokio::sync::watch;
use tokio::time::sleep;

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Hosts = BTreeMap<String, Host>;

fn table(sessions: &Arc<Sessions>) -> Table<String, Host> {
    Table::open(sessions, "known-hosts")
}

fn hosts_of(roster: &Roster) -> impl Iterator<Item = &String> {
    roster.members.iter().filter(|(_, member)| member.kind == Kind::Host).map(|(name, _)| name)
}

/// The records of the agents that run, without what changes with their VMs.
fn present(view: &View, roster: &Roster) -> Hosts {
    let lasting = |agent: &Host| {
        let Host { name, cpu, instruction_sets, labels, program, control, routes, .. } = agent.clone();
        (name.clone(), Host { name, cpu, instruction_sets, labels, program, control, routes, ..Host::default() })
    };
    hosts_of(roster).filter_map(|host| view.agent(host)).map(lasting).collect()
}

/// Updates the table until there are no more views. Each agent writes all rows.
pub(super) async fn keep(sessions: Arc<Sessions>, mut views: watch::Receiver<ViewResult>) {
    let (table, mut written) = (table(&sessions), Hosts::new());
    while views.changed().await.is_ok() {
        let view = views.borrow_and_update().as_ref().ok().map(|seen| seen.view.clone());
        let Some((view, roster)) = view.zip(roster::known()) else { continue };
        let present = present(&view, &roster);
        if present.iter().all(|(name, host)| written.get(name) == Some(host)) {
            continue;
        }
        let update = |all: &mut Hosts| {
            // This host's roster may lack a new member, so only a removal counts.
            all.retain(|name, _| roster.members.contains_key(name) || roster.removed.values().all(|it| it != name));
            all.extend(present.clone());
        };
        if let Err(error) = table.change(update).await {
            tracing::info!("the hosts' processors are not recorded yet: {error:#}");
            sleep(RETRY_INTERVAL).await;
            views.mark_changed();
        } else {
            written = present;
        }
    }
}

/// The view as if the members that are down were back.
pub(super) async fn added_to(view: &View, sessions: &Arc<Sessions>) -> View {
    let (roster, mut view) = (roster::known().unwrap_or_default(), view.clone());
    let absent = Vec::from_iter(hosts_of(&roster).filter(|host| view.agent(host).is_none()));
    if absent.is_empty() {
        return view;
    }
    let known = table(sessions).read().await;
    let known = known.inspect_err(|error| note!("the processors of the hosts that are down are unknown: {error:#}"));
    for (name, host) in known.unwrap_or_default().into_iter().filter(|(name, _)| absent.contains(&name)) {
        view.hosts.entry(name).or_default().record = Some(host);
    }
    view
}
