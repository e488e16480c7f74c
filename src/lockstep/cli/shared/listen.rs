//! Listens on addresses that the user gives.

use std::net::{IpAddr, ToSocketAddrs};

use anyhow::{Context, bail};
use lockstep_transport::{Listener, Service};

/// Listens on `address` for the clients of a service. `option` is the option that sets the address.
pub async fn listen(address: &str, option: &str, service: Service) -> anyhow::Result<Listener> {
    check(address, option)?;
    let listener = Listener::bind(address, service).await;
    listener.with_context(|| format!("cannot listen on {address} for {service} ({option})"))
}

/// Listens on `address` for anybody, in plain text.
#[cfg(feature = "http")]
pub async fn plain(address: &str, option: &str) -> anyhow::Result<tokio::net::TcpListener> {
    check(address, option)?;
    tokio::net::TcpListener::bind(address).await.with_context(|| format!("cannot listen on {address} ({option})"))
}

/// Refuses a host name that resolves to a loopback address. Debian's `/etc/hosts` maps a host's own name to 127.0.1.1.
/// Other hosts resolve the name differently, so they would never reach this one, and all would wait for ever.
pub fn check(address: &str, option: &str) -> anyhow::Result<()> {
    let Some((host, port)) = address.rsplit_once(':') else { return Ok(()) };
    let is_local_by_name = host == "localhost" || host.ends_with(".localhost");
    if is_local_by_name || host.trim_matches(['[', ']']).parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    // If the name cannot be resolved, the listener reports the error.
    let Ok(found) = address.to_socket_addrs() else { return Ok(()) };
    let found: Vec<IpAddr> = found.map(|address| address.ip()).collect();
    if let Some(ip) = found.first().filter(|_| found.iter().all(IpAddr::is_loopback)) {
        bail!(
            "`{host}` is {ip} on this host (see /etc/hosts), which other hosts cannot reach: use an address of this \
             host with {option}, or {option} 0.0.0.0:{port} for all of them"
        );
    }
    Ok(())
}
