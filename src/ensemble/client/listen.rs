//! Accepts clients' connections.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::connection;
use crate::core::Core;
use crate::net::Net;
use lockstep_transport::accept::Acceptor;

/// Accepts and serves clients until it is cancelled.
pub async fn listen<N: Net>(core: Arc<Core<N>>, listener: N::Listener) {
    let mut acceptor = Acceptor::new("clients");
    let slots = Arc::new(Semaphore::new(core.settings.max_connections));
    loop {
        let greet = |stream, from: std::net::SocketAddr| {
            let core = core.clone();
            async move {
                let greeted = connection::greet(&core, stream, from.ip()).await;
                greeted.inspect_err(|error| ended(error, from.ip())).ok().flatten()
            }
        };
        let caller = acceptor.next(|| N::accept_client(&listener), greet).await;
        let (core, slot) = (core.clone(), slots.clone().try_acquire_owned());
        tokio::spawn(async move {
            let from = caller.from;
            match slot {
                Ok(_slot) => {
                    let _ = connection::serve(&core, caller).await.inspect_err(|error| ended(error, from));
                }
                Err(_) => tracing::debug!(%from, "too many connections: closing this one"),
            }
        });
    }
}

fn ended(error: &connection::ConnectionError, from: std::net::IpAddr) {
    tracing::debug!(%from, error = error as &dyn std::error::Error, "a client's connection ended");
}
