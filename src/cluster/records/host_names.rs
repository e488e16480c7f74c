//! The host names that services have brought from their containers. Some servers name their data after the host, so a
//! name is kept for as long as the volumes, and not only as long as the VM.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_spec::VmSpec;

use super::table::Table;

/// The host names of one project, by service.
pub type HostNames = BTreeMap<String, String>;

fn table(sessions: &Arc<Sessions>) -> Table<String, HostNames> {
    Table::open(sessions, "host-names")
}

/// The names of a project.
pub async fn read(sessions: &Arc<Sessions>, project: &str) -> anyhow::Result<HostNames> {
    Ok(table(sessions).read().await?.remove(project).unwrap_or_default())
}

/// Changes the names of a project.
pub async fn change(sessions: &Arc<Sessions>, project: &str, change: impl Fn(&mut HostNames)) -> anyhow::Result<()> {
    let change_all = |all: &mut BTreeMap<String, HostNames>| {
        change(all.entry(project.into()).or_default());
        all.retain(|_, names| !names.is_empty());
    };
    table(sessions).change(change_all).await
}

/// Records the names in a VM that is restored, since its cluster may be a new one. Docker's are 12 hexadecimal digits.
pub async fn restore(sessions: &Arc<Sessions>, spec: &VmSpec) -> anyhow::Result<()> {
    let program = spec.program();
    let Some(own) = program.own_service() else { return Ok(()) };
    let programs = program.containers.iter().map(|it| (&it.name, &it.program)).chain([(&own.name, program)]);
    let is_id = |name: &String| name.len() == 12 && name.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let names = programs.filter_map(|(service, it)| Some((service.clone(), it.hostname.clone().filter(is_id)?)));
    let names = HostNames::from_iter(names);
    change(sessions, &own.project, |all| all.extend(names.clone())).await
}
