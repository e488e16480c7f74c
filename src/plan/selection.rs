//! Which services of each engine a command means, and their order.

use std::collections::BTreeMap;

use lockstep_compose::Project;

/// Services, each after its dependencies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Selection {
    /// Those that lockstep runs.
    pub protected: Vec<String>,
    /// Those that Docker runs.
    pub in_docker: Vec<String>,
}

impl Selection {
    /// The `named` services, or all.
    pub fn of(project: &Project, named: &[String], with_dependencies: bool) -> anyhow::Result<Self> {
        let order = project.whole().start_order(named, with_dependencies)?.into_iter().map(|it| it.name.clone());
        let (in_docker, protected) = order.partition(|name| project.in_docker.has(name));
        Ok(Selection { protected, in_docker })
    }

    /// Those of both engines.
    pub fn all(&self) -> impl Iterator<Item = &String> {
        self.protected.iter().chain(&self.in_docker)
    }

    /// Splits it so that a service depends on those of the other engine only in earlier stages.
    pub fn in_stages(&self, project: &Project) -> anyhow::Result<Vec<Selection>> {
        let mut levels = BTreeMap::<&String, usize>::new();
        for service in project.whole().start_order(&[], true)? {
            let crosses = |other: &String| project.in_docker.has(other) != project.in_docker.has(&service.name);
            let after = service.depends_on.keys().filter_map(|it| Some(levels.get(it)? + usize::from(crosses(it))));
            levels.insert(&service.name, after.max().unwrap_or(0));
        }
        let (mut stages, level) = (BTreeMap::<_, Selection>::new(), |name| levels.get(name).copied().unwrap_or(0));
        self.protected.iter().for_each(|name| stages.entry(level(name)).or_default().protected.push(name.clone()));
        self.in_docker.iter().for_each(|name| stages.entry(level(name)).or_default().in_docker.push(name.clone()));
        Ok(stages.into_values().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_project::test_project;

    #[test]
    fn a_stage_ends_where_a_dependency_crosses_the_engines() {
        let project = test_project(
            "x-lockstep: {engine: docker}
services:
  app: {image: x, depends_on: [cache, db], x-lockstep: {engine: lockstep}}
  cache: {image: x, x-lockstep: {engine: lockstep}}
  db: {image: x}
  dump: {image: x, depends_on: [db]}
  proxy: {image: x, depends_on: [app]}",
        );
        let stages = |named: &[String]| {
            let stages = Selection::of(&project, named, true).unwrap().in_stages(&project).unwrap();
            Vec::from_iter(stages.iter().map(|it| format!("{}|{}", it.protected.join(" "), it.in_docker.join(" "))))
        };
        assert_eq!(stages(&[]), ["cache|db dump", "app|", "|proxy"]);
        assert_eq!(stages(&["app".into()]), ["cache|db", "app|"]);
    }
}
