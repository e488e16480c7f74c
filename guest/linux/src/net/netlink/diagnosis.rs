//! `NETLINK_SOCK_DIAG`: lists of sockets. Of a request's filters, only the states count; `ss` applies the others again.

use alloc::vec::Vec;

use linux_raw_sys::net::{AF_INET, AF_INET6, AF_UNIX, SOL_TCP, SOL_UDP};
use lockstep_inet::{Endpoint, Protocol, Summary};

use super::message::{Message, Request};
use crate::errno::{Answer, ENOENT, EOPNOTSUPP};
use crate::net::internet::{self, address};
use crate::net::unix;

/// `SOCK_DIAG_BY_FAMILY`
const BY_FAMILY: u32 = 20;

fn words<const N: usize>(words: [u64; N]) -> Vec<u8> {
    words.map(|word| (word as u32).to_le_bytes()).concat()
}

/// `struct inet_diag_msg`
fn of_internet(family: u32, summary: &Summary, number: u64, with_info: bool) -> Message {
    /// `INET_DIAG_INFO`
    const INFO: u32 = 2;
    let ip = |end: Option<Endpoint>| {
        let octets = end.map(|end| address::octets(family, end.ip)).unwrap_or_default();
        octets.into_iter().chain([0; 16]).take(16).collect::<Vec<u8>>()
    };
    let ports = [summary.local.port, summary.remote.map_or(0, |remote| remote.port)].map(u16::to_be_bytes);
    let rest =
        words([0, number, 0, 0, summary.unread as u64, summary.unacknowledged as u64, summary.user.into(), number]);
    let parts = [
        &[family as u8, summary.state as u8, 0, 0],
        ports.as_flattened(),
        &ip(Some(summary.local)),
        &ip(summary.remote),
        &rest,
    ];
    Message::new(BY_FAMILY, &parts).with_any(INFO, with_info.then(|| internet::tcp_info(summary)))
}

/// `struct unix_diag_msg`
fn of_unix(summary: &unix::Summary) -> Message {
    /// `UNIX_DIAG_…`
    const NAME: u32 = 0;
    const PEER: u32 = 2;
    const QUEUES: u32 = 4;
    let head = [AF_UNIX as u8, summary.kind as u8, summary.state as u8, 0];
    Message::new(BY_FAMILY, &[&head, &words([summary.number, summary.number, 0])])
        .with_any(NAME, Some(summary.name.clone()).filter(|name| !name.is_empty()))
        .with_any(PEER, summary.peer.map(|peer| words([peer])))
        .with(QUEUES, &words(summary.queued.map(|count| count as u64)))
}

/// Passes the messages that answer a request to `send`.
pub fn answer(request: &Request, send: &mut dyn FnMut(Message)) -> Answer<()> {
    if request.kind != BY_FAMILY || !request.is_dump() {
        return Err(EOPNOTSUPP);
    }
    let (family, is_asked) = (request.byte(0), |state| request.word(4) >> state as u32 & 1 != 0);
    match (family, request.byte(1)) {
        (AF_UNIX, _) => unix::all().filter(|one| is_asked(one.state)).for_each(|one| send(of_unix(&one))),
        (AF_INET | AF_INET6, number @ (SOL_TCP | SOL_UDP | 255)) => {
            for (one, inode) in internet::all().filter(|(one, _)| one.v6 == (family == AF_INET6) && is_asked(one.state))
            {
                if let (Protocol::Tcp, SOL_TCP) | (Protocol::Udp, SOL_UDP) | (Protocol::Raw(_), 255) =
                    (one.protocol, number)
                {
                    send(of_internet(family, &one, inode, number == SOL_TCP && request.byte(2) & 2 != 0));
                }
            }
        }
        _ => return Err(ENOENT),
    }
    Ok(())
}
