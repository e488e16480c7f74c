//! An entry accepts clients, and is the other end of their connections to the guest.
//!
//! It keeps a tunnel to every host of the VM, and sends to the live one of the highest generation. When that changes,
//! it repeats at once what the guest has not acknowledged. It accepts packets from any host, because all of them have
//! passed an output gate.

mod hosts;
pub(super) mod neighbour;
mod outbox;
mod route;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use lockstep_inet::Protocol;
use lockstep_os::task;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};

use self::route::Route;
use super::datagrams;
use super::publish::{Bound, Listener};
use super::relay::{DESCRIPTORS, FLUSH_TIME, relay};
use crate::net::port::Port;

/// How long a new client waits while no host runs the guest.
const CONNECT_TIME: Duration = Duration::from_secs(60);
/// How long the live host may take to confirm that nothing is on its way.
const BARRIER_TIME: Duration = Duration::from_secs(1);
/// Pause after `accept` has failed.
const PAUSE: Duration = Duration::from_millis(50);

/// Where an entry finds the guest.
pub enum Hosts {
    /// In this process, or on the other host of its pair.
    Pair(Arc<Port>),
    /// At these console ports, or at those that they name.
    Consoles {
        /// The addresses, now and after each change.
        addresses: watch::Receiver<Vec<String>>,
        /// The VM's name; `None`: that which the first host tells.
        vm: Option<String>,
    },
}

/// Leads clients to a guest. Its tasks run on the runtime in which it was started.
pub struct Entry {
    route: watch::Sender<Route>,
    /// Each connection has a receiver. A change resets all of them.
    connections: watch::Sender<()>,
    following: JoinHandle<()>,
}

/// A port that accepts clients until this is dropped. Their TCP connections go on after that.
pub struct Open(AbortHandle);

impl Drop for Open {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Entry {
    /// Starts to follow the guest.
    pub fn start(hosts: Hosts) -> io::Result<Self> {
        let route = watch::Sender::new(Route::new()?);
        let following = task::spawn(hosts::follow(hosts, route.clone()));
        Ok(Entry { route, connections: watch::Sender::default(), following })
    }

    /// Leads the clients of `listener` to the guest.
    pub fn serve(&self, listener: Listener) -> io::Result<Open> {
        let (route, port) = (self.route.subscribe(), listener.guest_port);
        let task = match listener.socket {
            Bound::Tcp(socket) => {
                task::spawn(accept(TcpListener::from_std(socket)?, port, route, self.connections.clone()))
            }
            Bound::Udp(socket) => {
                let peer = move || route.borrow().peer.clone();
                task::spawn(datagrams::serve(UdpSocket::from_std(socket)?, port, listener.is_unicast_only, peer))
            }
        };
        Ok(Open(task.abort_handle()))
    }

    /// Waits until a host of the VM has answered. Fails with the reasons if none can be used within `patience`.
    pub async fn reach(&self, patience: Duration) -> Result<(), String> {
        let _ = timeout(patience, self.route.subscribe().wait_for(Route::is_settled)).await;
        self.route.borrow().trouble().map_or(Ok(()), Err)
    }

    /// Calls `tell` for ever: with the console port of the host that the clients are led to, whenever that changes.
    pub async fn watch(&self, tell: impl Fn(Option<&str>)) {
        let (mut route, mut told) = (self.route.subscribe(), None);
        while let Ok(route) = route.wait_for(|route| route.host() != told.as_deref()).await {
            told = route.host().map(str::to_owned);
            tell(route.host());
        }
    }

    /// Gives the clients what the guest has sent them, and resets the connections that are still open.
    pub async fn finish(self) {
        if self.connections.is_closed() {
            return;
        }
        barrier(&self.route).await;
        self.route.borrow().peer.iter().for_each(|peer| peer.end());
        if self.route.borrow().peer.is_some() {
            let _ = timeout(FLUSH_TIME, self.connections.closed()).await;
        }
        self.connections.send_replace(());
        self.connections.closed().await;
        barrier(&self.route).await;
    }
}

/// Waits until the packets of both directions have arrived.
async fn barrier(route: &watch::Sender<Route>) {
    route.send_modify(|route| route.barrier += 1);
    let _ = timeout(BARRIER_TIME, route.subscribe().wait_for(Route::has_passed_barrier)).await;
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.following.abort();
        self.connections.send_replace(());
    }
}

async fn accept(listener: TcpListener, guest_port: u16, route: watch::Receiver<Route>, connections: watch::Sender<()>) {
    loop {
        let Ok((stream, client)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        // Further clients wait in the kernel's queue.
        let permit = DESCRIPTORS.clone().acquire_owned().await;
        let (mut route, mut reset) = (route.clone(), connections.subscribe());
        let connection = async move {
            let live = timeout(CONNECT_TIME, route.wait_for(|route| route.host().is_some())).await;
            let peer = live.ok().and_then(|route| route.ok()?.peer.clone());
            peer?.connect_for(Protocol::Tcp, client, guest_port)
        };
        task::spawn(async move {
            let serving = async {
                if let Some(socket) = connection.await {
                    relay(socket, stream).await;
                }
            };
            tokio::select! {
                () = serving => {}
                _ = reset.changed() => {}
            }
            drop(permit);
        });
    }
}
