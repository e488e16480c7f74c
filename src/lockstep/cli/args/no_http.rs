//! `--http` in a program that was built without it: there is no such option.

use std::sync::Arc;

use lockstep_arbiter::SharedValue;
use lockstep_arbiter::uri::ArbiterUri;
use lockstep_arbiter::zookeeper::Sessions;

/// No options.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct HttpArgs {}

impl HttpArgs {
    pub(in crate::cli) fn ordering_at(&self, _arbiter: &ArbiterUri) -> Self {
        self.clone()
    }

    /// Serves nothing.
    pub async fn serve_machine(
        &self,
        _control: String,
        _events: Option<(String, Arc<dyn SharedValue>)>,
    ) -> anyhow::Result<()> {
        Ok(())
    }

    /// Serves nothing.
    pub async fn serve_agent(&self, _host: String, _sessions: Arc<Sessions>) -> anyhow::Result<()> {
        Ok(())
    }
}
