//! Spaces the requests to replicas, so that one is not repeated before its result can be seen.

use std::collections::BTreeMap;

use super::messages::{Effect, Request};

/// Pause before a replica is asked again.
const ASK_AGAIN_NS: u64 = 500_000_000;

/// The recent requests, and when each may be repeated.
#[derive(Default)]
pub(super) struct Requests(BTreeMap<Request, u64>);

impl Requests {
    pub fn recent(&mut self, now_ns: u64) -> impl Iterator<Item = &Request> {
        self.0.retain(|_, until_ns| *until_ns > now_ns);
        self.0.keys()
    }

    pub fn send(&mut self, request: Request, now_ns: u64) -> Effect {
        self.0.insert(request.clone(), now_ns + request.demand.timeout().as_nanos() as u64);
        Effect::Ask(request)
    }

    pub fn answered(&mut self, request: Request, now_ns: u64) {
        self.0.insert(request, now_ns + ASK_AGAIN_NS);
    }
}
