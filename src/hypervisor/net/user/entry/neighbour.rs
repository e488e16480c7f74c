//! The tunnels from a member's process to the hosts of one neighbour. They follow that VM as an entry's do, but carry
//! the guest's own packets, and in one direction. Those of a carrier go both ways.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use lockstep_machine::machine::packets::Packets;
use lockstep_os::task;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::outbox::Outbox;
use super::route::{Identity, Inbox, Route};
use super::{BARRIER_TIME, Hosts, barrier, hosts};
use crate::net::early::{Early, Stamp};
use crate::net::user::docker_link::Block;
use crate::net::user::membership::{self, Member};

pub struct Tunnels {
    vm: String,
    address: Ipv4Addr,
    consoles: watch::Sender<Vec<String>>,
    outbox: Arc<Outbox>,
    route: watch::Sender<Route>,
    following: JoinHandle<()>,
}

impl Tunnels {
    /// Starts to follow `neighbour`, for the VM with this name and address. `arrivals` gets the neighbour's address
    /// whenever it is found live anew.
    pub fn start(
        vm: &str,
        address: Ipv4Addr,
        neighbour: &Member,
        early: Arc<Early>,
        arrivals: mpsc::UnboundedSender<Ipv4Addr>,
    ) -> io::Result<Self> {
        Self::open(Identity { address, token: membership::token(vm) }, neighbour, None, early, arrivals)
    }

    /// Starts to follow `vm`, for the containers of this block.
    pub fn of_carrier(block: Block, vm: &Member, inbox: Inbox) -> io::Result<Self> {
        // With the same token, the next carrier replaces this one at once.
        let identity = Identity { address: block.base(), token: 0 };
        Self::open(identity, vm, Some(inbox), Arc::default(), mpsc::unbounded_channel().0)
    }

    fn open(
        identity: Identity,
        neighbour: &Member,
        inbox: Option<Inbox>,
        early: Arc<Early>,
        arrivals: mpsc::UnboundedSender<Ipv4Addr>,
    ) -> io::Result<Self> {
        let (outbox, mut route) = (Arc::new(Outbox::new(early.clone())), Route::new()?);
        (route.identity, route.outbox, route.inbox) = (identity, Some(outbox.clone()), inbox);
        let (route, (consoles, addresses)) = (watch::Sender::new(route), watch::channel(neighbour.consoles.clone()));
        let hosts = Hosts::Consoles { addresses, vm: Some(neighbour.vm.clone()) };
        let (mut changes, found) = (route.subscribe(), neighbour.membership.address);
        let reporting = async move {
            let mut seen = 0;
            while changes.changed().await.is_ok() {
                let route = changes.borrow_and_update();
                early.set_neighbour(found, route.recipient());
                if std::mem::replace(&mut seen, route.arrivals) != seen {
                    // This fails only if no router listens.
                    let _ = arrivals.send(found);
                }
            }
        };
        let following = hosts::follow(hosts, route.clone());
        let following = task::spawn(async { _ = tokio::join!(following, reporting) });
        Ok(Tunnels { vm: neighbour.vm.clone(), address: found, consoles, outbox, route, following })
    }

    /// Takes the newest hosts of the neighbour. `false`: its address belongs to another VM now.
    pub fn follow(&self, neighbour: &Member) -> bool {
        let now = &neighbour.consoles;
        self.consoles.send_if_modified(|before| std::mem::replace(before, now.clone()) != *now);
        self.vm == neighbour.vm
    }

    /// Whether a host of the neighbour is heard. Its silence is then only a pause.
    pub fn is_reachable(&self) -> bool {
        self.route.borrow().is_reachable()
    }

    /// Why no host is heard that runs the neighbour. `None`: one is.
    pub fn trouble(&self) -> Option<String> {
        let route = self.route.borrow();
        (route.host().is_none() || !route.is_reachable())
            .then(|| route.trouble().filter(|why| !why.is_empty()).unwrap_or("no host that runs it answers".into()))
    }

    /// Early packets have a `stamp`.
    pub fn send(&self, packets: Packets, stamp: Option<Stamp>) {
        self.outbox.push(packets, stamp);
    }

    /// Waits for a limited time until the neighbour's host has all packets.
    pub async fn finish(self) {
        if !self.outbox.is_empty() {
            let _ = timeout(BARRIER_TIME, self.route.subscribe().wait_for(|route| route.host().is_some())).await;
        }
        barrier(&self.route).await;
    }
}

impl Drop for Tunnels {
    fn drop(&mut self) {
        self.following.abort();
        self.outbox.early.set_neighbour(self.address, None);
    }
}
