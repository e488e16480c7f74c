//! What a [stranger](lockstep_transport::Stranger) may ask for: the cluster's status. Whoever writes a record controls
//! VMs, and a VM's specification has the secrets of its environment.

use std::borrow::Cow;

use crate::redact;
use crate::tree::Tree;
use crate::wire::request::{Change, Query, Request};

/// The names of the persistent nodes whose data is status. So is that of reservations and ephemeral nodes.
const STATUS: [&str; 3] = ["generation", "placement", "events"];

/// Whether a stranger may make this request.
pub(super) fn may(request: &Request<'_>, tree: &Tree) -> bool {
    match request {
        Request::Query(query) => may_ask(query, tree),
        Request::Change(change) => changes_nothing(change),
        Request::Ping | Request::Reconfig | Request::Unknown | Request::Auth { .. } | Request::Sasl => true,
    }
}

/// A node's data as a stranger gets it. What a guest has printed may be secret.
pub(super) fn shown(data: &[u8]) -> Cow<'_, [u8]> {
    let Ok(record) = serde_json::from_slice::<serde_json::Value>(data) else { return data.into() };
    let mut redacted = record.clone();
    redact::guests_output(&mut redacted);
    if redacted == record { data.into() } else { redacted.to_string().into_bytes().into() }
}

/// Readers use such requests to learn the newest state.
fn changes_nothing(change: &Change<'_>) -> bool {
    match change {
        Change::Check { .. } | Change::Sync { .. } | Change::CloseSession => true,
        Change::Multi(changes) => changes.iter().all(changes_nothing),
        Change::Create(_) | Change::Delete { .. } | Change::SetData { .. } | Change::SetAcl { .. } => false,
    }
}

fn may_ask(query: &Query<'_>, tree: &Tree) -> bool {
    match query {
        Query::GetData { path, .. } => {
            let mut names = path.rsplit('/');
            let (name, parent) = (names.next().unwrap_or_default(), names.next());
            // A VM may be called `reservations`.
            let is_status = STATUS.contains(&name) || (parent == Some("reservations") && names.next() != Some("vms"));
            is_status || tree.exists(path).ok().is_none_or(|stat| stat.ephemeral_owner != 0 || stat.data_length == 0)
        }
        Query::Multi(queries) => queries.iter().all(|query| may_ask(query, tree)),
        // It may have the hash of a password.
        Query::GetAcl { .. } => false,
        Query::Exists { .. }
        | Query::GetChildren { .. }
        | Query::CountBelow { .. }
        | Query::GetEphemerals { .. }
        | Query::AddWatch { .. }
        | Query::RemoveWatches { .. }
        | Query::CheckWatches { .. }
        | Query::SetWatches(_)
        | Query::WhoAmI => true,
    }
}
