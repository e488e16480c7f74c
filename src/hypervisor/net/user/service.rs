//! The thread on which a VM's process runs its gateway, its router and its entry. However busy they are, heartbeats do
//! not wait.

use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use lockstep_os::confinement::{ThreadKind, confine_thread};
use lockstep_os::task::Runtime;
use tokio::sync::watch;

use super::echo_socket::EchoSocket;
use super::entry::{Entry, Hosts};
use super::publish::Listener;
use super::router::{self, Directory};
use super::switch::Plug;
use super::{GATEWAY, gateway};
use crate::net::port::{Port, lock};

/// The gateway and the published ports of a [`Port`].
#[derive(Default)]
pub struct Service {
    listeners: Mutex<Vec<Listener>>,
    /// What they were, for lists.
    pub published: Mutex<Vec<String>>,
    pub directory: Mutex<Option<Directory>>,
    pub docker_api: OnceLock<super::docker::Server>,
    /// The gateway's socket for pings, until the thread takes it. `None`: there is no gateway.
    echo: Mutex<Option<io::Result<EchoSocket>>>,
    /// A change stops the thread, which then drops its receivers.
    stop: watch::Sender<()>,
}

/// Stops the thread when it is dropped.
pub struct Running<'a>(&'a Service);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.stop.send_replace(());
    }
}

impl Service {
    /// Call this before the process gives up its capabilities.
    pub fn new(has_gateway: bool) -> Self {
        Service { echo: Mutex::new(has_gateway.then(EchoSocket::open)), ..Service::default() }
    }

    pub fn publish(&self, mut listeners: Vec<Listener>) {
        lock(&self.published).extend(Listener::describe(&listeners));
        lock(&self.listeners).append(&mut listeners);
    }

    /// Starts the thread, if it has something to do.
    pub fn start(&self, port: &Arc<Port>) -> io::Result<Running<'_>> {
        let listeners = std::mem::take(&mut *lock(&self.listeners));
        let plug = lock(&self.echo).take().and_then(|echo| Some((Plug::new(port.clone(), GATEWAY, 0)?, echo)));
        if plug.is_some() || !listeners.is_empty() {
            let (port, stop, directory) = (port.clone(), self.stop.subscribe(), lock(&self.directory).take());
            std::thread::Builder::new().name("user network".into()).spawn(move || {
                confine_thread(ThreadKind::General);
                let gateway = async {
                    match plug {
                        Some((plug, echo)) => gateway::run(plug, echo, stop.clone()).await,
                        None => Ok(()),
                    }
                };
                let router = async {
                    match port.switch.has_gateway {
                        true => router::run(port.clone(), directory, stop.clone()).await,
                        false => Ok(()),
                    }
                };
                let all = async { tokio::try_join!(router, gateway, publish(port.clone(), listeners, stop.clone())) };
                if let Err(error) = Runtime::single_threaded().and_then(|runtime| runtime.block_on(all)) {
                    tracing::error!(%error, "user-mode networking has failed");
                }
            })?;
        }
        Ok(Running(self))
    }

    /// Stops the thread, and waits for it.
    pub async fn finish(&self) {
        self.stop.send_replace(());
        self.stop.closed().await;
    }
}

async fn publish(port: Arc<Port>, listeners: Vec<Listener>, mut stop: watch::Receiver<()>) -> io::Result<()> {
    if listeners.is_empty() {
        return Ok(());
    }
    let entry = Entry::start(Hosts::Pair(port))?;
    let open = listeners.into_iter().map(|listener| entry.serve(listener)).collect::<io::Result<Vec<_>>>()?;
    let _ = stop.changed().await;
    drop(open);
    entry.finish().await;
    Ok(())
}
