//! Finds out whether notifications and pings arrive, from what their sender has recorded.

use std::sync::Arc;

use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::records::notifications::{DeliveryState, Settings, ledger_path, queue_path};
use serde::de::DeserializeOwned;
use tokio::time::timeout;
use zookeeper_client as zk;

use super::finding::{Finding, Problem, Subject};

pub(super) async fn ask(sessions: &Arc<Sessions>) -> anyhow::Result<Vec<Finding>> {
    let examine = async {
        let (_, session) = sessions.any(None).await;
        let DeliveryState { queue, retry, ping_error } = read(&session.client, &ledger_path(sessions)).await?;
        if retry.is_none() && ping_error.is_none() {
            return anyhow::Ok(Vec::new());
        }
        // The ledger stays when notifications are turned off. Machines with their own commands need no URL.
        let settings: Settings = read(&session.client, &Settings::path(sessions)).await?;
        let has_notifiers =
            session.client.check_stat(&queue_path(sessions)).await?.is_some_and(|it| it.num_children > 0);
        let undelivered = retry.map(|retry| Problem::NotificationsFail { waiting: queue.len(), error: retry.error });
        let unheard = settings.ping.and(ping_error).map(|error| Problem::PingFails { error });
        Ok(undelivered.into_iter().chain(unheard).filter(|_| settings.url.is_some() || has_notifiers).collect())
    };
    let problems = timeout(ELECTION, examine).await.map_err(|_| sessions.no_answer())??;
    Ok(problems.into_iter().map(|problem| Finding { subject: Subject::Cluster, problem }).collect())
}

/// A damaged record counts as empty, as it does for the sender.
async fn read<T: DeserializeOwned + Default>(client: &zk::Client, path: &str) -> Result<T, zk::Error> {
    match client.get_data(path).await {
        Err(zk::Error::NoNode) => Ok(T::default()),
        found => Ok(serde_json::from_slice(&found?.0).unwrap_or_default()),
    }
}
