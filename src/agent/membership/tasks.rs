//! What a daemon does for a member that asks at its port.

use std::net::IpAddr;
use std::path::Path;

use anyhow::{Context, ensure};
use lockstep_cluster::local_system::supervisor::is_installed;
use lockstep_cluster::records::notifications::Settings;
use lockstep_transport::roster::{self, Roster};
use serde::{Deserialize, Serialize};

use super::local::{self, DATA, Membership};
use super::notifier;
use crate::process_table::running_command;

/// A process that outlives the agent, and belongs to no VM.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Server {
    /// The storage node.
    Store,
    /// The process that opens published ports.
    Ingress,
}

/// Each is answered with yes or no.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Task {
    /// Is this the member with this ID, and does it have this address?
    Identify(String, IpAddr),
    /// Use this roster, which the arbiters do not have yet. Is it the newest one?
    Adopt(Roster),
    /// Does this process run another program than the installed one?
    IsOutdated(Server),
    /// End this process, so that the agent starts the installed program. Did it run?
    Restart(Server),
    /// Send a test with these settings. Did this machine's own program get it?
    TestNotifier(Box<Settings>),
    /// Start or end the notifier, if this machine's own settings have changed.
    ReloadNotifier,
}

impl Task {
    pub(super) async fn carry_out(self) -> anyhow::Result<bool> {
        let process = |server| {
            let command = match server {
                Server::Store => "store",
                Server::Ingress => "forward",
            };
            running_command(&Path::new(DATA).join("agent"), command)
        };
        Ok(match self {
            Task::Identify(id, address) => Membership::required()?.id == id && !local::lacks_address(address),
            Task::Adopt(new) => {
                let known = roster::current().context("it has no roster")?;
                ensure!(known.removed.keys().all(|id| new.with_id(id).is_none()), "a member was removed meanwhile");
                let is_newer = known.cluster == new.cluster && known.version < new.version;
                if is_newer {
                    let stored = new.clone();
                    tokio::task::spawn_blocking(move || roster::store(&stored)).await??;
                }
                roster::current().is_some_and(|now| *now == new)
            }
            Task::IsOutdated(server) => {
                process(server).is_some_and(|it| !is_installed(format!("/proc/{}/exe", it.pid).as_ref()))
            }
            Task::Restart(server) => process(server).inspect(|it| it.terminate()).is_some(),
            Task::TestNotifier(settings) => notifier::test(&settings).await?,
            Task::ReloadNotifier => {
                notifier::RELOAD.notify_one();
                true
            }
        })
    }
}
