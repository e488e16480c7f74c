//! The order in which services start.

use std::collections::{BTreeMap, BTreeSet};

use crate::error::suggestion;
use crate::{Error, Project, Service};

impl Project {
    /// The `named` services, or all enabled ones if there is no name, each after its dependencies. Those that are not
    /// named are included only `with_dependencies`.
    ///
    /// # Errors
    /// If a name is not that of an enabled service.
    pub fn start_order(&self, named: &[String], with_dependencies: bool) -> Result<Vec<&Service>, Error> {
        if let Some(name) = named.iter().find(|name| !self.services.contains_key(*name)) {
            return Err(Error::new(if self.disabled.contains(name) {
                format!("no profile of the service `{name}` is active; activate one with `--profile`")
            } else {
                no_such_service(name, self.services.keys().map(String::as_str))
            }));
        }
        let roots = self.services.keys().filter(|name| named.is_empty() || named.contains(name));
        let mut order = sort(&self.services, roots).map_err(|cycle| Error::new(describe_cycle(&cycle)))?;
        order.retain(|service| with_dependencies || named.is_empty() || named.contains(&service.name));
        Ok(order)
    }
}

pub(crate) fn no_such_service<'a>(name: &str, names: impl IntoIterator<Item = &'a str>) -> String {
    format!("there is no service `{name}`{}", suggestion(name, names))
}

pub(crate) fn describe_cycle(cycle: &[&str]) -> String {
    format!("the dependencies form a cycle: {}", cycle.join(" -> "))
}

/// The roots and all that they depend on, in order; or a cycle, whose first name is also its last.
pub(crate) fn sort<'a>(
    services: &'a BTreeMap<String, Service>,
    roots: impl Iterator<Item = &'a String>,
) -> Result<Vec<&'a Service>, Vec<&'a str>> {
    let (mut order, mut entered, mut done) = (Vec::new(), BTreeSet::new(), BTreeSet::new());
    for root in roots {
        // The stack is explicit, because the file decides how long a chain is.
        let mut stack = Vec::<(&Service, std::collections::btree_map::Keys<'_, _, _>)>::new();
        let mut next = Some(root);
        loop {
            if let Some(name) = next.filter(|name| !done.contains(name))
                && let Some(service) = services.get(name)
            {
                if !entered.insert(name) {
                    let path = stack.iter().map(|(service, _)| &service.name).skip_while(|other| *other != name);
                    return Err(path.chain([name]).map(String::as_str).collect());
                }
                stack.push((service, service.depends_on.keys()));
            }
            let Some((service, dependencies)) = stack.last_mut() else { break };
            next = dependencies.next();
            if next.is_none() {
                done.insert(&service.name);
                order.push(*service);
                stack.pop();
            }
        }
    }
    Ok(order)
}
