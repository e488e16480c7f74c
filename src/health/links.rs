//! Finds the links to Docker's networks that do not work, and what is out of reach because of that.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::View;
use lockstep_docker::links::tables;
use lockstep_docker::links::tables::{Fault, Link, Report};
use tokio::time::timeout;

use super::finding::{Finding, Problem, Subject};

pub(super) async fn ask(sessions: &Arc<Sessions>, view: &View) -> anyhow::Result<Vec<Finding>> {
    let (links, reports) = (tables::links(sessions), tables::reports(sessions));
    let read = timeout(ELECTION, async { tokio::try_join!(links.peek(), reports.peek()) });
    let (links, reports) = read.await.map_err(|_| sessions.no_answer())??;
    Ok(examine(view, &links, &reports))
}

fn examine(view: &View, links: &BTreeMap<String, Link>, reports: &BTreeMap<String, Report>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (host, link) in links {
        let (last, mut problems) = (reports.get(host), Vec::new());
        let current = tables::current(view, host, last);
        for network in &link.networks {
            // Without Docker's network, there is nobody to reach. The link returns with it.
            let fault = current.clone().and_then(|report| report.check(network)).err();
            let Some(fault) = fault.filter(|fault| *fault != Fault::NoNetwork) else { continue };
            let containers = last.iter().flat_map(|report| report.containers_in(network));
            let mut unreachable = Vec::from_iter(containers.map(|(container, _)| container.listing.name.clone()));
            unreachable.sort();
            problems.push(Problem::LinkDown { network: network.clone(), why: fault.to_string(), unreachable });
        }
        if let Ok(Report { problems: own, duplicates, .. }) = current {
            problems.extend(own.iter().map(|what| Problem::LinkImpaired { what: what.clone() }));
            problems.extend(duplicates.iter().map(|name| Problem::RunsInDockerToo { container: name.clone() }));
        }
        findings
            .extend(problems.into_iter().map(|problem| Finding { subject: Subject::Machine(host.clone()), problem }));
    }
    findings
}
