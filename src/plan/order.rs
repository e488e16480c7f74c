//! Arranges the starts and stops of both engines' services by their dependencies.

use std::collections::{BTreeMap, BTreeSet};

use super::{Edge, OnProject, Planner};
use crate::in_rounds;

/// Services that stop at the same time.
#[derive(Default)]
pub(super) struct Round {
    /// Each after the name of its VM.
    pub in_vms: Vec<(String, String)>,
    pub in_docker: Vec<String>,
}

/// For each service whose start is planned, the step of the last stage after which it has started.
pub(super) type Started = BTreeMap<String, usize>;

impl Planner<'_> {
    /// Groups services so that each comes before its dependencies. Those that the files do not have come first.
    pub(super) fn stop_rounds(
        &self,
        mut in_vms: BTreeSet<(String, String)>,
        in_docker: &[String],
    ) -> anyhow::Result<Vec<Round>> {
        let (mut in_docker, mut rounds) = (in_docker.to_vec(), Vec::new());
        for round in in_rounds(self.project.whole().start_order(&[], true)?) {
            let has = |name: &String| round.iter().any(|service| service.name == *name);
            rounds.push(Round {
                in_vms: in_vms.extract_if(.., |(_, name)| has(name)).collect(),
                in_docker: in_docker.extract_if(.., |name| has(name)).collect(),
            });
        }
        rounds.push(Round { in_vms: in_vms.into_iter().collect(), in_docker });
        rounds.reverse();
        Ok(rounds)
    }

    /// The edges that let a service start after its dependencies. It also waits for the conditions of those that are
    /// `awaited`.
    pub(super) fn after_dependencies(
        &mut self,
        service: &str,
        started: &Started,
        awaited: impl Fn(&String, &lockstep_compose::Dependency) -> bool,
    ) -> Vec<Edge> {
        let dependencies = self.project.whole().services.get(service).into_iter().flat_map(|it| &it.depends_on);
        let (mut edges, mut among) = (Vec::new(), Vec::new());
        for (name, dependency) in dependencies {
            let Some(&step) = started.get(name) else { continue };
            edges.push(Edge { step, is_required: dependency.is_required });
            among.extend(awaited(name, dependency).then(|| name.clone()));
        }
        if among.is_empty() {
            return edges;
        }
        vec![Edge::required(self.add(OnProject::AwaitDependencies { service: service.into(), among }, edges))]
    }
}
