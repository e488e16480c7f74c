//! Moves packets between the interfaces of stand-ins and the tunnels to their VMs.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::Ipv4Addr;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use lockstep_machine::machine::packets::{HEADER, Packets};
use lockstep_os::task;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::interface::Interface;
use super::table::{Container, Endpoint, StandIn, Table};
use super::{Block, headers};
use crate::net::port::lock;
use crate::net::user::entry::neighbour::Tunnels;
use crate::net::user::membership::Member;

/// A container may send before the engine has announced it, and a guest before its stand-in runs. So many packets wait
/// for that, each of so many bytes at most, and for so long.
const HELD_PACKETS: usize = 256;
const HELD_BYTES: usize = 2048;
const HOLD_TIME: Duration = Duration::from_secs(3);

thread_local! {
    /// For the frame that is being read, so that an idle stand-in needs no buffer.
    static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; Packets::MAX_PACKET]);
}

/// Where a packet has come from.
enum Origin {
    /// A container has sent it to the stand-in at this endpoint.
    Container(Endpoint),
    Vm(Ipv4Addr),
}

/// A stand-in's interface, which is read until this is dropped.
struct Attached {
    stand_in: Arc<StandIn>,
    interface: Arc<Interface>,
    reading: JoinHandle<()>,
}

impl Drop for Attached {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

#[derive(Default)]
struct Shared {
    table: Table,
    attached: BTreeMap<Endpoint, Attached>,
    /// By the addresses of their VMs.
    tunnels: BTreeMap<Ipv4Addr, Tunnels>,
    held: VecDeque<(Instant, Origin, Vec<u8>)>,
}

impl Shared {
    fn hold(&mut self, since: Instant, origin: Origin, packet: &[u8]) {
        if packet.len() <= HELD_BYTES {
            self.held.push_back((since, origin, packet.to_vec()));
            self.held.drain(..self.held.len().saturating_sub(HELD_PACKETS));
        }
    }

    /// Adds a container's packet to the `batch` for the VM of `stand_in`.
    fn take_from_container(&mut self, since: Instant, stand_in: &StandIn, packet: &[u8], batch: &mut Packets) {
        let Some(from) = self.table.inbound(stand_in, packet) else {
            return self.hold(since, Origin::Container(stand_in.endpoint.clone()), packet);
        };
        headers::to_guest(packet, from, stand_in.vm, |packet| {
            if !batch.has_room(packet.len()) {
                self.flush(stand_in.vm, std::mem::take(batch));
            }
            batch.push(packet);
        });
    }

    fn flush(&self, vm: Ipv4Addr, batch: Packets) {
        if let Some(tunnels) = self.tunnels.get(&vm).filter(|_| !batch.is_empty()) {
            tunnels.send(batch, None);
        }
    }

    fn take_from_vm(&mut self, since: Instant, vm: Ipv4Addr, packet: &[u8]) {
        let Some((StandIn { endpoint, .. }, container)) = self.table.outbound(vm, packet) else {
            return self.hold(since, Origin::Vm(vm), packet);
        };
        let interface = &self.attached[endpoint].interface;
        headers::to_container(packet, endpoint, container, interface.mtu, |frame| interface.send(frame));
    }

    /// Reads one batch. Returns whether that was all.
    fn drain(&mut self, stand_in: &StandIn, interface: &Interface, buffer: &mut [u8]) -> bool {
        let (now, mut batch) = (Instant::now(), Packets::new());
        let is_drained = (0..Packets::MAX_COUNT).any(|_| {
            let Some(length) = interface.receive(buffer) else { return true };
            let packet = &buffer[..length];
            if let Some(reply) = headers::arp_reply(packet, &stand_in.endpoint) {
                interface.send(&reply);
            } else if packet.get(HEADER..HEADER + 6) == Some(&stand_in.endpoint.mac) {
                self.take_from_container(now, stand_in, packet, &mut batch);
            }
            false
        });
        self.flush(stand_in.vm, batch);
        is_drained
    }

    fn retry_held(&mut self) {
        for (since, origin, packet) in std::mem::take(&mut self.held) {
            match origin {
                _ if since.elapsed() > HOLD_TIME => {}
                Origin::Vm(vm) => self.take_from_vm(since, vm, &packet),
                Origin::Container(at) => {
                    let Some(stand_in) = self.attached.get(&at).map(|it| it.stand_in.clone()) else { continue };
                    let mut batch = Packets::new();
                    self.take_from_container(since, &stand_in, &packet, &mut batch);
                    self.flush(stand_in.vm, batch);
                }
            }
        }
    }
}

async fn read(shared: Weak<Mutex<Shared>>, stand_in: Arc<StandIn>, interface: Arc<Interface>) {
    let drain = || {
        let Some(shared) = shared.upgrade() else { return true };
        BUFFER.with_borrow_mut(|buffer| lock(&shared).drain(&stand_in, &interface, buffer))
    };
    while interface.when_readable(drain).await.is_ok() {
        // One busy container must not starve the tunnels.
        tokio::task::coop::consume_budget().await;
    }
}

/// The link of one host. Its tasks run on the caller's runtime, until it is dropped.
pub struct Carrier {
    block: Block,
    shared: Arc<Mutex<Shared>>,
}

impl Carrier {
    /// One that carries nothing yet.
    pub fn new(block: Block) -> Self {
        Carrier { block, shared: Arc::default() }
    }

    /// The addresses of its containers.
    pub fn block(&self) -> Block {
        self.block
    }

    /// Connects these from now on. Returns why that is not possible, by the name of a stand-in or a VM.
    pub fn connect(&self, vms: &[Member], stand_ins: &[StandIn], containers: &[Container]) -> BTreeMap<String, String> {
        let (shared, mut failures) = (&mut *lock(&self.shared), BTreeMap::new());
        let vm_at = |address: Ipv4Addr| vms.iter().find(|vm| vm.membership.address == address);
        shared.tunnels.retain(|address, tunnels| vm_at(*address).is_some_and(|vm| tunnels.follow(vm)));
        for vm in vms {
            let (address, weak) = (vm.membership.address, Arc::downgrade(&self.shared));
            let deliver = move |packets: &Packets| {
                let Some(shared) = weak.upgrade() else { return };
                let (now, mut shared) = (Instant::now(), lock(&shared));
                packets.iter().for_each(|packet| shared.take_from_vm(now, address, packet));
            };
            if let std::collections::btree_map::Entry::Vacant(place) = shared.tunnels.entry(address) {
                match Tunnels::of_carrier(self.block, vm, Arc::new(deliver)) {
                    Ok(tunnels) => _ = place.insert(tunnels),
                    Err(error) => _ = failures.insert(vm.vm.clone(), error.to_string()),
                }
            }
        }
        shared.attached.retain(|_, attached| stand_ins.contains(&attached.stand_in));
        for stand_in in stand_ins {
            if let std::collections::btree_map::Entry::Vacant(place) = shared.attached.entry(stand_in.endpoint.clone())
            {
                match self.attach(stand_in) {
                    Ok(attached) => _ = place.insert(attached),
                    Err(error) => _ = failures.insert(stand_in.name.clone(), format!("{error:#}")),
                }
            }
        }
        shared.table.set(containers, stand_ins.iter().filter(|it| shared.attached.contains_key(&it.endpoint)).cloned());
        shared.retry_held();
        failures
    }

    fn attach(&self, stand_in: &StandIn) -> anyhow::Result<Attached> {
        let interface = Arc::new(Interface::open(stand_in.pid, stand_in.endpoint.mac)?);
        let stand_in = Arc::new(stand_in.clone());
        let reading = task::spawn(read(Arc::downgrade(&self.shared), stand_in.clone(), interface.clone()));
        Ok(Attached { stand_in, interface, reading })
    }

    /// Why no tunnel leads to a host that runs the VM at this address. `None`: one does.
    pub fn trouble(&self, vm: Ipv4Addr) -> Option<String> {
        lock(&self.shared).tunnels.get(&vm).map_or(Some("it has no tunnel".into()), Tunnels::trouble)
    }
}
