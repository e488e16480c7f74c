//! Decides when a guest must wait for the readers of its output. Streams are faster than most readers, and only the
//! newest output is kept. It does no I/O.

use std::collections::BTreeMap;

/// How many bytes a guest may be ahead of a reader, and of what is released. With [`HEAD_START`] and one more output,
/// they fit into what the host that takes over has kept.
const WINDOW: u64 = 2 << 20;
/// How many bytes a guest may write after go-live before a client has found it.
const HEAD_START: u64 = 1 << 20;
/// How long a guest waits for a client that takes nothing, in nanoseconds. A forgotten console must not stop a server.
const PATIENCE_NS: u64 = 1_000_000_000;

/// How far a reader has come, and when.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    position: u64,
    at_ns: u64,
}

impl Progress {
    fn is_recent(&self, now_ns: u64) -> bool {
        now_ns.saturating_sub(self.at_ns) < PATIENCE_NS
    }
}

/// The readers of one console.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The position of the reader in this process. The guest waits for it without a limit, as for a pipe.
    pub local: Option<u64>,
    /// The clients that report their position, by their session.
    clients: BTreeMap<u64, Progress>,
    go_live: Progress,
    files: Option<Progress>,
}

impl Pacing {
    /// The guest runs here from this position on.
    pub fn go_live(&mut self, position: u64, now_ns: u64) {
        self.clients.clear();
        self.go_live = Progress { position, at_ns: now_ns };
    }

    /// A client has the output up to `position`, of `released`.
    pub fn report(&mut self, session: u64, position: u64, released: u64, now_ns: u64) {
        let known = self.clients.entry(session).or_insert(Progress { position, at_ns: now_ns });
        if position > known.position || position >= released {
            *known = Progress { position, at_ns: now_ns };
        }
    }

    /// The files have the output up to `position`. A disk that fails or hangs is given up as a client is.
    pub fn stored(&mut self, position: u64, now_ns: u64) {
        self.files = Some(Progress { position, at_ns: now_ns });
    }

    /// A client is gone.
    pub fn forget(&mut self, session: u64) {
        self.clients.remove(&session);
    }

    /// Whether a guest that has written up to `produced` must wait.
    pub fn must_wait(&self, produced: u64, released: u64, now_ns: u64) -> bool {
        let readers = self.clients.values().chain(&self.files);
        let clients = readers.filter(|client| client.is_recent(now_ns)).map(|client| client.position);
        let slowest = clients.chain(self.local).fold(released, u64::min);
        let is_unseen = self.local.is_none() && self.clients.is_empty() && self.go_live.is_recent(now_ns);
        produced - slowest > WINDOW || is_unseen && produced.saturating_sub(self.go_live.position) > HEAD_START
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_waits_for_readers_that_read_and_for_releases() {
        let (mut pacing, far) = (Pacing::default(), 3 * WINDOW);
        pacing.go_live(0, 0);
        assert!(!pacing.must_wait(HEAD_START, HEAD_START, 1));
        assert!(pacing.must_wait(far, far, 1), "a client may be on its way");
        assert!(!pacing.must_wait(far, far, PATIENCE_NS));
        assert!(pacing.must_wait(far, 0, 9 * PATIENCE_NS), "held output is bounded");

        pacing.report(7, 0, far, PATIENCE_NS);
        assert!(pacing.must_wait(far, far, PATIENCE_NS + 1));
        pacing.report(7, 0, far, 2 * PATIENCE_NS);
        assert!(!pacing.must_wait(far, far, 2 * PATIENCE_NS), "it lives, but takes nothing");

        pacing.stored(0, 2 * PATIENCE_NS);
        assert!(pacing.must_wait(far, far, 2 * PATIENCE_NS));
        assert!(!pacing.must_wait(far, far, 3 * PATIENCE_NS), "the disk hangs");

        pacing.local = Some(0);
        assert!(pacing.must_wait(far, far, u64::MAX));
    }
}
