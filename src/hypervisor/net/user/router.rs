//! Takes a member's packets to the live hosts of its neighbours.
//!
//! The two guests are the only ends of their connections. A router only carries packets that have passed the output
//! gate, so its loss costs a retransmission at most. A backup opens the same tunnels as its primary, because it sees the
//! replayed packets, and so needs no new connection after a failover.
//!
//! A boot that has ended leaves connections open in its neighbours. Their routers have them probed: the next boot resets
//! them, or the router does if the directory says that there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use lockstep_machine::machine::packets::Packets;
use lockstep_os::task::{self, AnyFuture};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::advisor::Advisor;
use super::entry::neighbour::Tunnels;
use super::membership::{MEMBERS, Member, Neighbours};
use super::packet::Ip;
use super::switch::{News, Plug};
use crate::net::early::Stamp;
use crate::net::port::Port;

/// How often the router looks whether the tunnels of a neighbour that has ended are closed.
const ENDING_EVERY: Duration = Duration::from_millis(100);

/// Where a VM's process learns who is in which network.
pub struct Directory {
    vm: String,
    follow: Box<dyn FnOnce(Listed) -> AnyFuture<()> + Send>,
}

/// Takes all members of all networks, whenever they may have changed.
pub type Listed = Box<dyn Fn(&[Member]) + Send + Sync>;

impl Directory {
    /// That of the VM with this name. `follow` runs for ever, but only if the guest is a member.
    pub fn new<F: Future<Output = ()> + Send + 'static>(
        vm: &str,
        follow: impl FnOnce(Listed) -> F + Send + 'static,
    ) -> Self {
        Directory { vm: vm.into(), follow: Box::new(|listed| task::any(follow(listed))) }
    }
}

struct Router {
    vm: String,
    address: Ipv4Addr,
    port: Arc<Port>,
    tunnels: BTreeMap<Ipv4Addr, Tunnels>,
    arrivals: mpsc::UnboundedSender<Ipv4Addr>,
    advisor: Advisor,
    /// Neighbours that have ended, of which the guest was not told yet.
    ending: BTreeSet<Ipv4Addr>,
}

impl Router {
    /// Keeps tunnels to those neighbours to which the guest has sent something.
    fn follow(&mut self) -> io::Result<()> {
        let Some(neighbours) = self.port.switch.neighbours.borrow().clone() else { return Ok(()) };
        self.ending.extend(self.tunnels.keys());
        self.ending.retain(|address| neighbours.has_ended(*address));
        self.tunnels.retain(|address, tunnels| neighbours.get(*address).is_some_and(|member| tunnels.follow(member)));
        for member in neighbours.iter() {
            let address = member.membership.address;
            if !self.tunnels.contains_key(&address) && self.port.switch.has_sent_to(address) {
                let (early, arrivals) = (self.port.early.clone(), self.arrivals.clone());
                self.tunnels.insert(address, Tunnels::start(&self.vm, self.address, member, early, arrivals)?);
            }
        }
        Ok(())
    }

    fn is_reachable(&self, address: Ipv4Addr) -> bool {
        self.tunnels.get(&address).is_some_and(Tunnels::is_reachable)
    }

    /// Whether this neighbour has ended, and its last packets have arrived. A tunnel also proves a directory outdated.
    fn is_gone(&self, address: Ipv4Addr) -> bool {
        let has_ended = self.port.switch.neighbours.borrow().as_ref().is_some_and(|known| known.has_ended(address));
        has_ended && !self.is_reachable(address) && !self.port.switch.has_tunnel_from(address)
    }

    fn report_ends(&mut self) {
        let gone: Vec<_> = self.ending.iter().copied().filter(|address| self.is_gone(*address)).collect();
        for address in gone {
            self.ending.remove(&address);
            self.advisor.check(address);
        }
    }

    fn forward(&mut self, packets: &Packets, stamps: &BTreeMap<Ipv4Addr, Stamp>) -> io::Result<()> {
        let mut batches = BTreeMap::<_, Packets>::new();
        for packet in packets.iter() {
            if let Some(ip) = Ip::of(packet).filter(|ip| ip.from == self.address) {
                batches.entry(ip.to).or_default().push(packet);
            }
        }
        if batches.keys().any(|to| !self.tunnels.contains_key(to)) {
            self.follow()?;
        }
        for (to, batch) in batches {
            if !self.is_reachable(to) {
                self.advisor.answer(&batch, self.is_gone(to));
            }
            self.tunnels.get(&to).into_iter().next().inspect(|tunnels| tunnels.send(batch, stamps.get(&to).copied()));
        }
        Ok(())
    }
}

/// Runs the router until `stop`, if the guest is a member. Then the neighbours get its last packets.
pub(super) async fn run(
    port: Arc<Port>,
    directory: Option<Directory>,
    mut stop: watch::Receiver<()>,
) -> io::Result<()> {
    let Some(plug) = Plug::new(port.clone(), MEMBERS, 0) else { return Ok(()) };
    let address = tokio::select! {
        address = port.switch.member_address() => address,
        _ = stop.changed() => return Ok(()),
    };
    let Some(Directory { vm, follow }) = directory else {
        note!("warning: the guest reaches no other VM, because this process is in none of its networks");
        port.switch.neighbours.send_replace(Some(Arc::default()));
        return Ok(());
    };
    let (name, shared) = (vm.clone(), port.clone());
    let mut following = follow(Box::new(move |all| {
        let new = Some(Arc::new(Neighbours::of(&name, address, all)));
        if *shared.switch.neighbours.borrow() != new {
            if new.as_ref().is_some_and(|new| new.get(address).is_none()) {
                tracing::warn!("the guest reaches no other VM, because no network lists `{name}` at {address}");
            }
            shared.switch.neighbours.send_replace(new);
        }
    }));
    let (mut states, mut neighbours) = (plug.states(), port.switch.neighbours.subscribe());
    let ((arrivals, mut arrived), advisor) = (mpsc::unbounded_channel(), Advisor::new(port.clone(), address));
    let (tunnels, ending) = Default::default();
    let mut router = Router { vm, address, port: port.clone(), tunnels, arrivals, advisor, ending };
    let (mut live, mut ticks) = (None, interval(ENDING_EVERY));
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            biased;
            () = &mut following => following = task::any(std::future::pending()),
            _ = neighbours.changed() => router.follow()?,
            () = port.switch.has_new_partner.notified() => router.follow()?,
            Some(neighbour) = arrived.recv() => {
                port.early.doubt();
                router.advisor.check(neighbour);
            }
            _ = ticks.tick(), if !router.ending.is_empty() => router.report_ends(),
            // The first packets wait in the switch until their receivers are known.
            news = plug.next(&mut states), if port.switch.neighbours.borrow().is_some() => match news {
                News::Packets(packets) => {
                    router.forward(&packets, &plug.stamps())?;
                    tokio::task::yield_now().await;
                }
                // Advice may have been lost with the previous host, and this one may not know the idle connections.
                News::State(state) => if std::mem::replace(&mut live, state.live) != live && live.is_some() {
                    router.advisor.check(Ipv4Addr::UNSPECIFIED);
                },
            },
            _ = stop.changed() => break,
        }
    }
    let finishing: JoinSet<()> = router.tunnels.into_values().map(|tunnels| task::any(tunnels.finish())).collect();
    finishing.join_all().await;
    Ok(())
}
