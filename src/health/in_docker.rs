//! Finds the services that were left to Docker on a host that is gone, or that a restore could not bring back.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::table::{docker_hosts, in_docker};
use lockstep_cluster::state::View;
use tokio::time::timeout;

use super::finding::{Finding, Problem, Subject};
use super::services;

type ByService<T> = BTreeMap<String, BTreeMap<String, T>>;

pub(super) async fn ask(sessions: &Arc<Sessions>, view: &View) -> anyhow::Result<Vec<Finding>> {
    let (recorded, hosts) = (in_docker(sessions), docker_hosts(sessions));
    let read = timeout(ELECTION, async { tokio::try_join!(recorded.peek(), hosts.peek()) });
    let (recorded, hosts) = read.await.map_err(|_| sessions.no_answer())??;
    let projects = view.vms.values().filter(|vm| !vm.stays_down()).filter_map(services::project).collect();
    Ok(examine(&projects, &recorded, &hosts, |host| view.agent(host).is_some()))
}

/// The records outlast `stop` and `down`, so only the projects that are `running` count.
fn examine(
    running: &BTreeSet<String>,
    recorded: &ByService<String>,
    hosts: &ByService<Option<String>>,
    answers: impl Fn(&str) -> bool,
) -> Vec<Finding> {
    let mut lost = BTreeMap::<_, Vec<String>>::new();
    for (project, services) in hosts.iter().filter(|(project, _)| running.contains(*project)) {
        let is_recorded = |service| recorded.get(project).is_some_and(|all| all.contains_key(service));
        for (service, host) in services.iter().filter(|(service, _)| is_recorded(*service)) {
            if !host.as_deref().is_some_and(&answers) {
                lost.entry((project.clone(), host.clone())).or_default().push(service.clone());
            }
        }
    }
    let problems =
        lost.into_iter().map(|((project, host), services)| Problem::MissingInDocker { project, services, host });
    problems.map(|problem| Finding { subject: Subject::Cluster, problem }).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_is_missing_with_its_host_and_after_a_restore() {
        let places = [("here", Some("a")), ("lost", Some("b")), ("moved-in", Some("b")), ("restored", None)];
        let hosts = BTreeMap::from_iter(places.map(|(service, host)| (service.to_owned(), host.map(String::from))));
        let recorded = ["here", "lost", "on-a-laptop", "restored"].map(|service| (service.to_owned(), String::new()));
        let (recorded, hosts) = ([("shop".into(), recorded.into())].into(), [("shop".into(), hosts)].into());
        let missing = |running: &str| {
            let findings = examine(&[running.into()].into(), &recorded, &hosts, |host| host == "a");
            Vec::from_iter(findings.iter().map(|it| it.to_string().split('.').next().unwrap().to_owned()))
        };
        let expected = [
            "the project shop was restored without what Docker ran: restored",
            "b is out of reach, with what Docker runs there of the project shop: lost",
        ];
        assert_eq!(missing("shop"), expected);
        assert!(missing("other").is_empty());
    }
}
