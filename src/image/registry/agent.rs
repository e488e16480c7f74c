//! Makes HTTP clients that use this host's proxies and certificates.

use std::time::Duration;

use ureq::Agent;
use ureq::config::{Config, ConfigBuilder};
use ureq::http::Uri;
use ureq::typestate::AgentScope;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector, TcpConnector};

use super::forward::Forward;
use super::proxy;
use super::tls::Tls;

/// Settings without a proxy, which leave errors and redirects to the caller.
pub(super) fn config() -> ConfigBuilder<AgentScope> {
    let config = Agent::config_builder().user_agent(concat!("lockstep/", env!("CARGO_PKG_VERSION")));
    config.http_status_as_error(false).max_redirects(0).proxy(None)
}

/// `to_proxy` has the settings for the connection to a proxy.
pub(super) fn new(config: Config, to_proxy: Config, tls: Tls) -> Agent {
    let plain = Forward(to_proxy).chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
    Agent::with_parts(config, plain.chain(tls), DefaultResolver::default())
}

/// A client for a URL that is no registry's, with a time-out for each whole request.
pub fn agent_for(url: &Uri, timeout: Duration) -> anyhow::Result<Agent> {
    let direct = || config().timeout_global(Some(timeout));
    Ok(new(direct().proxy(proxy::of(url)?).build(), direct().build(), Tls::new(std::iter::empty(), false)?))
}
