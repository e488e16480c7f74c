//! Keeps the [`listings`] of a project's services, from which proxies get their labels.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use lockstep_cluster::records::listings;
use lockstep_cluster::records::listings::{Listing, Row, expect_proxy};
use lockstep_service::settings::Settings;

use super::Stack;

/// Each service with the socket, and another project whose labels it reads, if one of the two is of `project`.
fn readers<'a>(rows: &'a BTreeMap<String, Row>, project: &str) -> BTreeSet<(&'a String, &'a String)> {
    let all = || rows.values().flat_map(|row| &row.services);
    let is_news = |(reader, other): &(&Listing, &Listing)| {
        (reader.project == project) != (other.project == project) && reader.sees(other)
    };
    let pairs = all().filter(|reader| reader.has_socket).flat_map(|reader| all().map(move |other| (reader, other)));
    pairs.filter(is_news).map(|(reader, other)| (&reader.name, &other.project)).collect()
}

/// Each service whose socket hides such services by default, with those. One of each two is of `project`.
fn hidden<'a>(rows: &'a BTreeMap<String, Row>, project: &str) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut hidden = BTreeMap::<_, Vec<_>>::new();
    for other in rows.values().flat_map(|row| &row.services).filter(|it| expect_proxy(&it.labels)) {
        // All sockets of a VM show the same.
        let blind = rows.values().filter(|row| !row.services.iter().any(|it| it.sees(other)));
        for reader in blind.flat_map(|row| &row.services).filter(|it| it.has_socket && it.socket_shows_all.is_none()) {
            if reader.project == project || other.project == project {
                hidden.entry(reader.name.as_str()).or_default().push(other.name.as_str());
            }
        }
    }
    hidden
}

impl Stack<'_> {
    /// Warns of services that a proxy would find in Docker, and misses here.
    pub(super) async fn warn_of_hidden_labels(&self) -> anyhow::Result<()> {
        let rows = listings::table(&self.managed.writer.sessions).read().await?;
        for (reader, others) in hidden(&rows, &self.project.name) {
            note!(
                "warning: the Docker socket of `{reader}` hides the proxy labels of `{}`: they share no network. Give \
                 `{reader}` `x-lockstep: {{docker_socket: all}}`, or `docker_socket: networks` if that is intended",
                others.join("`, `")
            );
        }
        Ok(())
    }

    /// Lists these services, whose VMs exist, and drops those whose VMs are gone.
    pub(super) async fn update_listings(&self, services: &[&Settings<'_>]) -> anyhow::Result<()> {
        let table = listings::table(&self.managed.writer.sessions);
        // A row is written after its VM, so one without a VM in a later view is stale.
        let mut rows = table.read().await?;
        self.managed.renewed().await?;
        let (view, now) = (self.managed.view()?, UNIX_EPOCH.elapsed()?.as_secs());
        let id_of = |vm: &String| Some(view.vms.get(vm)?.spec.as_ref()?.is.id);
        let stale = BTreeMap::from_iter(rows.extract_if(.., |vm, row| id_of(vm) != Some(row.id)));
        let mut new = BTreeMap::<String, Row>::new();
        for settings @ Settings { vm, .. } in services {
            let (id, created) = (id_of(vm).flatten(), rows.get(vm).map_or(now, |row| row.created));
            let row = new.entry(vm.clone()).or_insert(Row { id, created, services: Vec::new() });
            row.services.push(settings.listing(self.project));
        }
        let change = |all: &mut BTreeMap<String, Row>| {
            all.retain(|vm, row| stale.get(vm) != Some(row));
            all.extend(new.clone());
        };
        table.change(change).await?;
        let before = rows.clone();
        change(&mut rows);
        for (reader, project) in readers(&rows, &self.project.name).difference(&readers(&before, &self.project.name)) {
            note!("through its Docker socket, `{reader}` can read the labels of the project `{project}`");
        }
        Ok(())
    }
}
