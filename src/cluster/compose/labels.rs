//! Keeps the [`listings`] of a project's services, from which proxies get their labels.

use std::collections::{BTreeMap, BTreeSet};
use std::time::UNIX_EPOCH;

use super::Stack;
use super::settings::Settings;
use crate::records::listings::{self, Listing, Row};

/// Each service with the socket, and another project whose labels it reads, if one of the two is of `project`.
fn readers<'a>(rows: &'a BTreeMap<String, Row>, project: &str) -> BTreeSet<(&'a String, &'a String)> {
    let all = || rows.values().flat_map(|row| &row.services);
    let is_news = |(reader, other): &(&Listing, &Listing)| {
        (reader.project == project) != (other.project == project) && !reader.networks.is_disjoint(&other.networks)
    };
    let pairs = all().filter(|reader| reader.has_socket).flat_map(|reader| all().map(move |other| (reader, other)));
    pairs.filter(is_news).map(|(reader, other)| (&reader.name, &other.project)).collect()
}

impl Stack<'_> {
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
