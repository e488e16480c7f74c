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

/// Waits for a limited time until a daemon can listen on `addresses`, and its directory is not locked. A predecessor
/// that was killed keeps both until its last flush has returned, and a daemon that gave up would stay missing.
#[cfg(any(feature = "arbiter", feature = "store"))]
pub fn wait_for_predecessor(addresses: [&str; 2], is_locked: impl Fn() -> bool) {
    use std::time::{Duration, Instant};

    const TIMEOUT: Duration = Duration::from_secs(20);
    const PAUSE: Duration = Duration::from_millis(20);
    let is_taken = |address: &&str| {
        std::net::TcpListener::bind(address).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
    };
    let (begun, mut has_told) = (Instant::now(), false);
    while let Some(taken) = addresses.into_iter().find(is_taken).or_else(|| is_locked().then_some("the data directory"))
        && begun.elapsed() < TIMEOUT
    {
        if begun.elapsed() >= lockstep_hypervisor::output::wait::FIRST_NOTICE && !std::mem::replace(&mut has_told, true)
        {
            note!("waiting for the process that has {taken} to end, {} s at most", TIMEOUT.as_secs());
        }
        std::thread::sleep(PAUSE);
    }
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
