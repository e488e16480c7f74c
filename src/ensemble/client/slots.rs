//! Processes a connection's requests in order.
//!
//! ```text
//!   requests ─► later ─► waiting ─► replies
//! ```
//!
//! Changes are proposed to the log as they arrive, and are *waiting* until this member has applied them. A query is
//! answered from the current state once all changes before it are applied. Until then it stays in `later`, together
//! with all requests behind it. Changes behind a query must not be proposed before it is answered, because the answer
//! must not show them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::time::Instant;

use super::answer::Asker;
use super::stranger;
use crate::core::Core;
use crate::log::proposal::Proposal;
use crate::replica::State;
use crate::replica::mailbox::{CloseReason, Item, Mailbox};
use crate::replica::pending::{LATE, Waiter};
use crate::tree::acl::{self, Ids};
use crate::tree::batch::Applied;
use crate::wire::code::Code;
use crate::wire::jute::Reader;
use crate::wire::reply;
use crate::wire::request::{self, Change, Request, op};

/// A request that is being processed.
enum Waiting {
    /// A change that was proposed.
    Change { xid: i32, sync_path: Option<Box<str>>, since: Instant, bytes: usize },
    /// A reply that is ready, but must not overtake earlier ones.
    Reply(ShortReply),
}

/// A reply that does not depend on the state.
struct ShortReply {
    xid: i32,
    result: Result<(), Code>,
    /// Whether the connection ends after it.
    last: bool,
}

/// A request that has to wait for earlier ones.
struct Later {
    xid: i32,
    kind: i32,
    body: Bytes,
}

/// Whether a connection continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Next {
    /// It continues.
    Goes,
    /// It is closed once all replies are sent.
    Ends,
}

/// The requests of a connection, and its output.
pub(super) struct Slots {
    mailbox: Arc<Mailbox>,
    session: i64,
    attached: i64,
    waiting: VecDeque<Waiting>,
    later: VecDeque<Later>,
    /// Bytes of the unanswered requests.
    bytes: usize,
    /// The zxid of the last reply. Later replies must not have an older one.
    zxid: i64,
    ended: bool,
    /// Whether only the requests of a [stranger] are allowed.
    pub is_stranger: bool,
    /// Data to be sent.
    pub out: BytesMut,
}

/// When to stop reading requests: after this many unanswered ones, or this many bytes of unanswered requests or unsent
/// replies.
const MAX_WAITING: usize = 1024;
const MAX_BYTES: usize = 4 << 20;

/// A ping overtakes a change that has waited this long, until that is [`LATE`]. Otherwise the client would take a slow
/// member for a dead one, and add the cost of a new session to its load.
const SLOW: Duration = Duration::from_millis(100);

impl Slots {
    /// For a connection that was attached to `session` at the zxid `attached`.
    pub fn new(mailbox: Arc<Mailbox>, session: i64, attached: i64) -> Self {
        Slots {
            mailbox,
            session,
            attached,
            waiting: VecDeque::new(),
            later: VecDeque::new(),
            bytes: 0,
            zxid: attached,
            ended: false,
            is_stranger: false,
            out: BytesMut::new(),
        }
    }

    /// Whether more requests can be read.
    pub fn has_room(&self) -> bool {
        self.waiting.len() + self.later.len() < MAX_WAITING
            && self.bytes < MAX_BYTES
            && self.out.len() < MAX_BYTES
            && !self.ended
    }

    /// Bytes that this uses.
    pub fn held(&self) -> usize {
        self.bytes + self.out.capacity()
    }

    /// Whether more replies can be written: the client reads them fast enough.
    pub fn may_send(&self) -> bool {
        self.out.len() < MAX_BYTES
    }

    /// Answers all requests that can be answered now. `frames` are new requests. Events and results from the state
    /// machine are sent first, so a reply never shows a change before the client gets its event.
    pub fn go_on<N>(&mut self, core: &Core<N>, frames: &mut Vec<Bytes>) -> Next {
        let state = core.replica.state();
        let mut close = false;
        for item in self.mailbox.take() {
            match item {
                Item::Event(kind, path) => {
                    reply::event(&mut self.out, kind, &path);
                    core.statistics.count_sent();
                }
                Item::Applied { zxid, applied } => self.answer_change(core, zxid, applied),
                Item::Close(reason) => {
                    tracing::debug!(session = self.session, ?reason, "closing a connection");
                    close |= reason != CloseReason::SessionOver || self.waiting.is_empty();
                    // The request that ended the session still gets its reply, which comes with the same log entry.
                    self.ended = true;
                }
            }
        }
        if self.waiting.is_empty() {
            self.zxid = state.tree.zxid();
        }
        self.catch_up(core, &state);
        for frame in frames.drain(..) {
            self.take(core, &state, frame);
        }
        if close || self.ended { Next::Ends } else { Next::Goes }
    }

    /// Answers the oldest proposed change, which has been applied.
    fn answer_change<N>(&mut self, core: &Core<N>, zxid: i64, applied: Applied) {
        self.send_replies(core);
        self.zxid = zxid;
        let Some(Waiting::Change { xid, sync_path, since, bytes }) = self.waiting.pop_front() else {
            unreachable!("proposals are applied in order, so the oldest request is this change");
        };
        self.bytes -= bytes;
        core.statistics.note_latency(since.elapsed());
        core.statistics.count_sent();
        match applied {
            Applied::Reply(Err(Code::SessionMoved)) => self.ended = true,
            Applied::Reply(Err(code)) => reply::bare(&mut self.out, xid, zxid, Err(code)),
            Applied::Reply(Ok(outcome)) => {
                let record = |out: &mut BytesMut| reply::outcome(out, &outcome, sync_path.as_deref());
                reply::reply(&mut self.out, xid, zxid, Ok(record));
            }
            // Sessions are attached before `Slots` exists.
            Applied::Opened | Applied::Attached(_) | Applied::Done => self.ended = true,
        }
        self.send_replies(core);
    }

    /// Sends the replies that no longer have to wait.
    fn send_replies<N>(&mut self, core: &Core<N>) {
        while let Some(Waiting::Reply(_)) = self.waiting.front() {
            if let Some(Waiting::Reply(short)) = self.waiting.pop_front() {
                self.send(core, &short);
            }
        }
    }

    fn send<N>(&mut self, core: &Core<N>, short: &ShortReply) {
        if self.ended {
            return;
        }
        // The reply to an unknown request has no zxid.
        let zxid = if short.last { -1 } else { self.zxid };
        reply::bare(&mut self.out, short.xid, zxid, short.result);
        core.statistics.count_sent();
        self.ended |= short.last;
    }

    /// Processes requests from `later`, as far as possible.
    fn catch_up<N>(&mut self, core: &Core<N>, state: &State) {
        while let Some(Later { xid, kind, body }) = self.later.pop_front() {
            if !self.turn(core, state, xid, kind, &body) {
                self.later.push_front(Later { xid, kind, body });
                break;
            }
            self.bytes -= body.len();
        }
    }

    /// Processes a new frame.
    fn take<N>(&mut self, core: &Core<N>, state: &State, frame: Bytes) {
        if self.ended {
            return;
        }
        core.statistics.count_received();
        let mut reader = Reader::new(&frame);
        let (Ok(xid), Ok(kind)) = (reader.int(), reader.int()) else {
            self.ended = true;
            return;
        };
        let body = frame.slice(frame.len() - reader.rest().len()..);
        // An authentication takes effect at once, not after earlier requests.
        if let op::AUTH | op::SASL = kind {
            self.prove(xid, kind, &body);
            return;
        }
        if kind == op::PING
            && let Some(Waiting::Change { since, .. }) = self.waiting.front()
            && (SLOW..LATE).contains(&since.elapsed())
        {
            return self.send(core, &ShortReply { xid: reply::PING_XID, result: Ok(()), last: false });
        }
        if !self.later.is_empty() || !self.turn(core, state, xid, kind, &body) {
            self.bytes += body.len();
            self.later.push_back(Later { xid, kind, body });
        }
    }

    /// Processes a request. Returns `false` if it has to wait, for earlier changes or for the client to read earlier
    /// replies.
    fn turn<N>(&mut self, core: &Core<N>, state: &State, xid: i32, kind: i32, body: &[u8]) -> bool {
        if !self.may_send() {
            return false;
        }
        let short = |result| ShortReply { xid, result, last: false };
        let short = match request::read(kind, body) {
            Ok(request) if self.is_stranger && !stranger::may(&request, &state.tree) => short(Err(Code::NoAuth)),
            Ok(Request::Query(query)) => {
                if !self.waiting.is_empty() {
                    return false;
                }
                let ids = self.mailbox.encoded_ids();
                let asker = Asker {
                    replica: &core.replica,
                    mailbox: &self.mailbox,
                    session: self.session,
                    ids: Ids::of(&ids),
                    is_stranger: self.is_stranger,
                };
                asker.answer(state, xid, &query, &mut self.out);
                core.statistics.count_sent();
                return true;
            }
            Ok(Request::Change(_)) if !self.waiting.is_empty() && core.replica.pending().is_busy() => return false,
            Ok(Request::Change(change)) => {
                let ids = self.mailbox.encoded_ids();
                let (session, attached) = (self.session, self.attached);
                let proposal = Proposal::Request { session, attached, ids: Ids::of(&ids), kind, body };
                core.replica.propose(&proposal, Waiter::Request(self.mailbox.clone()));
                let sync_path = match change {
                    Change::Sync { path } => path.map(Into::into),
                    _ => None,
                };
                self.bytes += body.len();
                self.waiting.push_back(Waiting::Change { xid, sync_path, since: Instant::now(), bytes: body.len() });
                return true;
            }
            Ok(Request::Ping) => ShortReply { xid: reply::PING_XID, ..short(Ok(())) },
            Ok(Request::Reconfig) => short(Err(Code::ReconfigDisabled)),
            Ok(Request::Unknown) => ShortReply { last: true, ..short(Err(Code::Unimplemented)) },
            // `take` has handled these.
            Ok(Request::Auth { .. } | Request::Sasl) | Err(_) => short(Err(Code::MarshallingError)),
        };
        match self.waiting.is_empty() {
            true => self.send(core, &short),
            false => self.waiting.push_back(Waiting::Reply(short)),
        }
        true
    }

    /// Handles an authentication request.
    fn prove(&mut self, xid: i32, kind: i32, body: &[u8]) {
        match request::read(kind, body) {
            Ok(Request::Auth { scheme: "digest", proof: Some(proof) }) => {
                self.mailbox.add_id(acl::digest_of(proof));
                reply::bare(&mut self.out, xid, 0, Ok(()));
            }
            // The connection already has its IP address as an identity.
            Ok(Request::Auth { scheme: "ip", .. }) => reply::bare(&mut self.out, xid, 0, Ok(())),
            Ok(Request::Sasl) => reply::reply(&mut self.out, xid, 0, Ok(|out: &mut BytesMut| reply::data(out, None))),
            Ok(Request::Auth { .. }) => {
                reply::bare(&mut self.out, xid, 0, Err(Code::AuthFailed));
                self.ended = true;
            }
            _ => self.ended = true,
        }
    }
}
