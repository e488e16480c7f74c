//! Lets a VM's backup pass bulk entries on to the nodes, so that they cross the primary's link only once.
//!
//! In place of a large Append, the writer's host sends its backup an *order*. The backup rebuilds that Append from its
//! own entries, and the node acknowledges it to the writer as usual. The order has a checksum, so the node gets the
//! writer's request or nothing. To the protocol, the backup is thus a part of the network.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::message::{Reply, Request, RequestBody};
use super::{Batch, NodeId, Token};
use crate::catalogue::Known;
use crate::link::{NodeConnection, Outgoing};
use crate::wire::{Caller, decode};

/// A smaller Append is not worth the detour.
const BULK_BYTES: usize = 32 << 10;
/// How long the writer waits for a node's progress through the backup.
const TIMEOUT_NS: u64 = 1_000_000_000;
/// After a failure, a node gets its entries directly for that time, which doubles up to so often.
const MAX_DOUBLINGS: u32 = 8;

/// The encoded orders for a backup. Dropping this ends the relaying.
pub type Orders = mpsc::UnboundedReceiver<Vec<u8>>;

#[derive(Serialize, Deserialize)]
struct Order {
    log: u64,
    to: NodeId,
    /// An Append without its batches.
    request: Request,
    entries: Range<u64>,
    checksum: u64,
}

impl Order {
    fn new(log: u64, to: NodeId, mut request: Request) -> Self {
        let (entries, checksum) = (entries(&request), checksum(batches(&request)));
        if let RequestBody::Append { batches, .. } = &mut request.body {
            batches.clear();
        }
        Order { log, to, request, entries, checksum }
    }

    /// The writer's request, if `recent` has its batches.
    fn rebuild(mut self, recent: &VecDeque<Batch>) -> Option<Request> {
        let RequestBody::Append { batches, .. } = &mut self.request.body else { return None };
        let first = recent.partition_point(|batch| batch.first < self.entries.start);
        *batches = recent.range(first..).take_while(|batch| batch.first < self.entries.end).cloned().collect();
        (checksum(batches) == self.checksum).then_some(self.request)
    }
}

fn batches(request: &Request) -> &[Batch] {
    if let RequestBody::Append { batches, .. } = &request.body { batches } else { &[] }
}

fn entries(request: &Request) -> Range<u64> {
    let batches = batches(request);
    batches.first().map_or(0, |batch| batch.first)..batches.last().map_or(0, Batch::end)
}

fn checksum(batches: &[Batch]) -> u64 {
    batches.iter().fold(0, |hash, batch| {
        let parts: [&[u8]; 3] = [&batch.first.to_le_bytes(), &batch.count.to_le_bytes(), &batch.bytes];
        parts.into_iter().fold(hash, |hash, part| xxh3_64_with_seed(part, hash))
    })
}

/// The backup's end.
#[derive(Default)]
pub struct Relay {
    /// The log and the token that the connections are for. Another epoch may have other nodes.
    serves: (u64, Token),
    links: BTreeMap<NodeId, NodeConnection<Request>>,
}

impl Relay {
    /// Carries out an order with the `recent` entries of this host. If it cannot, the writer sends them itself.
    pub fn carry_out(&mut self, order: &[u8], recent: &VecDeque<Batch>, known: &Known) {
        let Ok((order, _)) = decode::<Order>(order) else { return tracing::debug!("an order to relay is not valid") };
        let (log, node) = (order.log, order.to);
        let Some(request) = order.rebuild(recent) else { return tracing::debug!("entries to relay are not here") };
        if self.serves != (log, request.token) {
            *self = Relay { serves: (log, request.token), links: BTreeMap::new() };
        }
        let link = self.links.entry(node).or_insert_with(|| {
            let addresses = super::catalogue::addresses(known);
            NodeConnection::new(move || addresses(node), move |_| Caller::MachineLog { node, log }, |_: Reply| {})
        });
        link.send(Outgoing::Now(request));
    }
}

/// The writer's end: chooses the path of each request.
pub(super) struct Router {
    log: u64,
    /// The first entry that the backup has, and the way to it.
    backup: Option<(u64, mpsc::UnboundedSender<Vec<u8>>)>,
    routes: BTreeMap<NodeId, Route>,
    released: Vec<Request>,
}

/// The way to one node. A node drops entries that overtake others, so only one path is in use at a time.
#[derive(Default)]
struct Route {
    /// The ends of what the writer has sent, and of what the node has.
    sent: u64,
    stored: u64,
    /// The last Append was for the backup.
    is_relayed: bool,
    /// Appends for the backup that wait until the node has the direct ones before them.
    held: Vec<Request>,
    progress_at: u64,
    failures: u32,
    direct_until: u64,
}

impl Router {
    pub fn new(log: u64) -> Self {
        Router { log, backup: None, routes: BTreeMap::new(), released: Vec::new() }
    }

    /// There is a backup that gets the entries from `first` on.
    pub fn set_backup(&mut self, first: u64, orders: mpsc::UnboundedSender<Vec<u8>>) {
        self.backup = Some((first, orders));
        self.routes.values_mut().for_each(|route| (route.failures, route.direct_until) = (0, 0));
    }

    /// The writer begins anew with all nodes.
    pub fn on_epoch(&mut self) {
        self.routes.clear();
    }

    /// The writer begins anew with this node.
    pub fn on_connected(&mut self, node: NodeId) {
        self.routes.remove(&node);
    }

    /// Takes a request, and returns it if it is to be sent directly.
    pub fn route(&mut self, now: u64, to: NodeId, request: Request) -> Option<Request> {
        let backup_from = self.backup.as_ref().filter(|(_, orders)| !orders.is_closed()).map(|(first, _)| *first);
        let (route, entries) = (self.routes.entry(to).or_default(), entries(&request));
        let has_in_flight = route.stored < route.sent;
        let is_relaying = has_in_flight && route.is_relayed;
        if entries.is_empty() {
            // The question would overtake the relayed entries, and its answer would make them seem lost.
            let is_early = is_relaying && backup_from.is_some() && now < route.progress_at + TIMEOUT_NS;
            let is_question = matches!(request.body, RequestBody::Begin { .. });
            if is_question && !is_early && !route.held.is_empty() {
                route.is_relayed = false;
                self.released.append(&mut route.held);
            }
            return (!(is_early && is_question)).then_some(request);
        }
        let is_repeated = entries.start < route.sent;
        if is_repeated && is_relaying {
            route.direct_until = now + (TIMEOUT_NS << route.failures);
            route.failures = MAX_DOUBLINGS.min(route.failures + 1);
        }
        let is_bulk = batches(&request).iter().map(|batch| batch.bytes.len()).sum::<usize>() >= BULK_BYTES;
        let may_relay = !is_repeated && now >= route.direct_until && backup_from.is_some_and(|it| it <= entries.start);
        (route.sent, route.is_relayed) = (entries.end, may_relay && (is_relaying || is_bulk));
        if !route.is_relayed {
            if is_repeated {
                // The writer repeats those too.
                route.held.clear();
            }
            self.released.append(&mut route.held);
            return Some(request);
        }
        if !is_relaying {
            route.progress_at = now;
        }
        if (has_in_flight && !is_relaying) || !route.held.is_empty() {
            route.held.push(request);
        } else {
            self.order(to, request);
        }
        None
    }

    /// A node has the entries below `end`.
    pub fn on_stored(&mut self, now: u64, node: NodeId, end: u64) {
        let Some(route) = self.routes.get_mut(&node).filter(|route| route.stored < end) else { return };
        (route.stored, route.progress_at) = (end, now);
        match route.held.first() {
            Some(_) if self.backup.as_ref().is_none_or(|(_, orders)| orders.is_closed()) => {
                route.is_relayed = false;
                self.released.append(&mut route.held);
            }
            Some(next) if entries(next).start <= end => {
                std::mem::take(&mut route.held).into_iter().for_each(|request| self.order(node, request));
            }
            None if route.is_relayed => route.failures = 0,
            Some(_) | None => {}
        }
    }

    /// The held Appends whose relaying the last call has ended. They go directly to its node, before any other request.
    pub fn take_released(&mut self) -> Vec<Request> {
        std::mem::take(&mut self.released)
    }

    fn order(&self, to: NodeId, request: Request) {
        let Some((_, orders)) = &self.backup else { return };
        let order = bincode::serde::encode_to_vec(Order::new(self.log, to, request), bincode::config::standard());
        // If the backup has just gone, the writer repeats the request.
        let _ = orders.send(order.expect("numbers can be encoded"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId(1);

    fn batch(first: u64, bytes: usize) -> Batch {
        Batch { first, count: 1, bytes: vec![0; bytes].into() }
    }

    fn append(first: u64, bytes: usize) -> Request {
        let body = RequestBody::Append { start: 0, durable: first, batches: vec![batch(first, bytes)] };
        Request { token: Token::default(), body }
    }

    fn router() -> (Router, Orders) {
        let (mut router, (sender, orders)) = (Router::new(7), mpsc::unbounded_channel());
        router.set_backup(0, sender);
        (router, orders)
    }

    #[test]
    fn a_backup_sends_the_writers_request_or_nothing() {
        let rebuild = |own| Order::new(7, NODE, append(1, 9)).rebuild(&[batch(0, 9), own, batch(3, 9)].into());
        assert_eq!(rebuild(batch(1, 9)), Some(append(1, 9)));
        assert_eq!([batch(1, 8), batch(2, 9), Batch { count: 2, ..batch(1, 9) }].map(rebuild), [None, None, None]);
    }

    #[test]
    fn no_append_overtakes_one_on_the_other_path() {
        let (mut router, orders) = router();
        let appends = [append(0, 1), append(1, BULK_BYTES), append(2, 1)];
        assert_eq!(appends.map(|request| router.route(0, NODE, request).is_some()), [true, false, false]);
        assert_eq!(orders.len(), 0);
        router.on_stored(0, NODE, 1);
        assert_eq!((router.route(0, NODE, append(3, 1)), orders.len()), (None, 3));
        router.on_stored(0, NODE, 4);
        assert!(router.route(0, NODE, append(4, 1)).is_some());
    }

    #[test]
    fn held_appends_go_directly_when_the_backup_is_gone() {
        for is_acknowledged in [false, true] {
            let (mut router, orders) = router();
            assert!(router.route(0, NODE, append(0, 1)).is_some());
            assert!(router.route(0, NODE, append(1, BULK_BYTES)).is_none());
            drop(orders);
            match is_acknowledged {
                true => router.on_stored(0, NODE, 1),
                false => assert!(router.route(0, NODE, append(2, 1)).is_some()),
            }
            assert_eq!(router.take_released(), [append(1, BULK_BYTES)]);
        }
    }

    #[test]
    fn a_backup_that_does_not_reach_a_node_is_tried_less_and_less_often() {
        let (mut router, _orders) = router();
        let body = RequestBody::Begin { start: 0, durable: 0, history: Default::default() };
        let (question, mut now, mut tried) = (Request { token: Token::default(), body }, 0, Vec::new());
        for entry in 0..20 {
            if router.route(now, NODE, append(entry, BULK_BYTES)).is_none() {
                tried.push(entry);
                assert!(router.route(now, NODE, question.clone()).is_none());
                now += TIMEOUT_NS;
                assert!(router.route(now, NODE, question.clone()).is_some());
                assert!(router.route(now, NODE, append(entry, BULK_BYTES)).is_some());
            }
            now += TIMEOUT_NS;
            router.on_stored(now, NODE, entry + 1);
        }
        assert_eq!(tried, [0, 1, 3, 7, 15]);
    }
}
