//! The way back to UDP clients whose datagrams came through a proxy.
//!
//! A program answers the [origin](crate::origin) that it was shown, but the client accepts only what comes from the
//! proxy's port. A flow is noted when the program reads a datagram, not when that arrives. So a client that asks through
//! two proxies at once gets each answer from the right one, and datagrams that are dropped displace nobody.

use alloc::collections::{BTreeMap, BTreeSet};

use crate::ip::Ip;
use crate::{Endpoint, SECOND};

/// How long a flow outlives its last datagram, as at the proxy.
const FLOW_NS: u64 = 120 * SECOND;
/// The most flows. The one that has been silent for longest makes room for a new one.
const MAX_FLOWS: usize = 16384;

/// A port of this machine, and a client of it.
type Key = (u16, Endpoint);

#[derive(Clone, Copy)]
struct Flow {
    /// The proxy's socket for this client.
    proxy: Endpoint,
    expires: u64,
}

/// The flows. Each is in all three tables.
#[derive(Default)]
pub(crate) struct Proxied {
    by_client: BTreeMap<Key, Flow>,
    by_proxy: BTreeMap<Endpoint, Key>,
    by_expiry: BTreeSet<(u64, Key)>,
}

impl Proxied {
    fn remove(&mut self, key: Key) {
        if let Some(flow) = self.by_client.remove(&key) {
            self.by_proxy.remove(&flow.proxy);
            self.by_expiry.remove(&(flow.expires, key));
        }
    }

    /// Forgets the client of a proxy's socket, which is closed or has another client now.
    pub fn forget(&mut self, proxy: Endpoint) {
        if let Some(&key) = self.by_proxy.get(&proxy) {
            self.remove(key);
        }
    }
}

impl Ip {
    /// Notes how a client has reached a port: through a proxy, or directly. While memory `is_short`, no table grows.
    pub(crate) fn note_client(&mut self, key: Key, proxy: Option<Endpoint>, is_short: bool) {
        let flows = &mut self.proxied;
        let before = flows.by_client.len();
        flows.remove(key);
        flows.forget(proxy.unwrap_or(key.1));
        let Some(proxy) = proxy else { return };
        let most = if is_short { before.max(MAX_FLOWS / 64) } else { MAX_FLOWS };
        if let Some(&(_, oldest)) = flows.by_expiry.first().filter(|_| flows.by_client.len() >= most) {
            flows.remove(oldest);
        }
        let expires = self.now + FLOW_NS;
        flows.by_client.insert(key, Flow { proxy, expires });
        flows.by_proxy.insert(proxy, key);
        flows.by_expiry.insert((expires, key));
        self.wake_at(expires);
    }

    /// The proxy's socket that leads from a port to this client. The use keeps the flow alive.
    pub(crate) fn proxy_for(&mut self, key: Key) -> Option<Endpoint> {
        let flows = &mut self.proxied;
        let flow = flows.by_client.get_mut(&key).filter(|flow| flow.expires > self.now)?;
        flows.by_expiry.remove(&(flow.expires, key));
        flow.expires = self.now + FLOW_NS;
        flows.by_expiry.insert((flow.expires, key));
        Some(flow.proxy)
    }

    /// Frees the flows that have expired. No lookup finds them, so that is not urgent.
    pub(crate) fn expire_proxied(&mut self) {
        while let Some(&(expires, key)) = self.proxied.by_expiry.first() {
            if expires > self.now {
                return self.wake_at(expires.max(self.now + FLOW_NS / 8));
            }
            self.proxied.remove(key);
        }
    }
}
