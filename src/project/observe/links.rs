//! Finds the networks that an `up` links to Docker's.

use std::collections::BTreeSet;

use anyhow::ensure;
use lockstep_plan::Link;

use crate::Stack;

/// The link for an `up` that starts these services in Docker. Fails if one is needed and not possible.
pub(super) async fn find(stack: &Stack<'_>, in_docker: &[String]) -> anyhow::Result<Option<Link>> {
    let (project, shared) = (stack.project, stack.project.shared_networks());
    let needed = in_docker.iter().flat_map(|service| &project.in_docker.services[service]);
    let needed = BTreeSet::from_iter(needed.filter(|network| shared.contains(*network)).cloned());
    let host = match needed.is_empty() {
        false => Some(stack.require_linking_host(&needed).await?),
        // A command for protected services also works on a computer that has no engine.
        true if !project.in_docker.services.is_empty() => stack.linking_host().await.ok().and_then(Result::ok),
        true => None,
    };
    let Some(host) = host else { return Ok(None) };
    let present = stack.bridges(&shared).await?;
    for name in needed.difference(&present) {
        let is_external = project.networks.values().any(|it| it.name == *name && it.is_external);
        ensure!(!is_external, "Docker has no external network `{name}`: docker network create {name}");
    }
    Ok(Some(Link { host, exists_in_docker: needed.is_subset(&present), networks: &needed | &present }))
}
