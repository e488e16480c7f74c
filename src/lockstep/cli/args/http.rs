//! `--http`: the address of the [web page](lockstep_health::web).

use std::sync::Arc;

use lockstep_arbiter::SharedValue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::state::watcher::Following;
use lockstep_health::web;
use lockstep_health::web::{Reporter, Source};

use super::listen;

/// The option of every daemon.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct HttpArgs {
    /// Serve a web page with the state and the history of the VMs on this address: PORT or HOST:PORT
    ///
    /// Only this host reaches a PORT alone. Whoever reaches the address sees everything there, without a password. Only
    /// this host can also switch, stop and start VMs. There are also metrics for Prometheus (/metrics), the health of this
    /// process (/health), and a JSON API (/api/openapi.json).
    #[arg(long, value_name = "ADDR", value_parser = address)]
    http: Option<String>,
    #[arg(skip)]
    ordering_at: Option<ArbiterUri>,
    #[arg(skip)]
    host: Option<String>,
}

/// Parses `PORT` or `HOST:PORT`.
fn address(text: &str) -> Result<String, String> {
    if text.parse::<u16>().is_ok() {
        return Ok(format!("127.0.0.1:{text}"));
    }
    super::hosts::address(text).map_err(|_| "write it as PORT or HOST:PORT, for example 7780 or 10.0.0.1:7780".into())
}

impl HttpArgs {
    /// The same for a page that starts VMs through the agents of this arbiter.
    pub(in crate::cli) fn ordering_at(&self, arbiter: &ArbiterUri) -> Self {
        HttpArgs { ordering_at: Some(arbiter.clone()), ..self.clone() }
    }

    /// Serves the VM of the replica with this console port, until the process ends. `events` has the VM's name and its
    /// events at the arbiter, if it has one.
    pub async fn serve_machine(
        &self,
        control: String,
        events: Option<(String, Arc<dyn SharedValue>)>,
    ) -> anyhow::Result<()> {
        let report = web::replica_reporter(control.clone());
        self.serve(|| Source::Machine { control, events }, report).await
    }

    /// Serves the cluster of an agent. The metrics are those of the replicas on its own host.
    pub async fn serve_agent(&self, host: String, sessions: Arc<Sessions>) -> anyhow::Result<()> {
        if self.http.is_none() {
            return Ok(());
        }
        let following = Arc::new(Following::start(sessions.clone()));
        let report = web::agent_reporter(host.clone(), following.clone());
        HttpArgs { host: Some(host), ..self.clone() }.serve(|| Source::Cluster { sessions, following }, report).await
    }

    /// Serves this source and this report, if the user wants it.
    pub async fn serve(&self, source: impl FnOnce() -> Source, report: Reporter) -> anyhow::Result<()> {
        let Some(address) = &self.http else { return Ok(()) };
        web::serve(
            listen::plain(address, "--http").await?.into_std()?,
            address,
            source(),
            report,
            self.ordering_at.clone(),
            self.host.clone(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_without_a_host_is_for_this_host_alone() {
        assert_eq!(address("7780").as_deref(), Ok("127.0.0.1:7780"));
        assert_eq!(address("10.0.0.1:80").as_deref(), Ok("10.0.0.1:80"));
        assert!(address("77800").is_err() && address("here").is_err());
    }
}
