//! Socket options. Those that are a number are in one table; each family handles its others. Those of features that this
//! kernel lacks are in another table, because libraries read all options and write them back. All others are refused.

use alloc::vec::Vec;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};

use linux_raw_sys::general::CAP_NET_ADMIN;
#[expect(clippy::wildcard_imports, reason = "the table names some hundred constants")]
use linux_raw_sys::net::*;
use linux_raw_sys::netlink::{NETLINK_CAP_ACK, NETLINK_EXT_ACK, NETLINK_NO_ENOBUFS};
use lockstep_inet::{Fragmenting, MAX_BUFFER, Options};

use self::Values::{Between, Flag, OrDefault};
use super::socket::{Base, Protocol};
use crate::errno::{Answer, EDOM, EINVAL, ENOPROTOOPT, EOPNOTSUPP};
use crate::process::credentials;

/// The most that a program may ask for with `SO_RCVBUF` and `SO_SNDBUF`: `net.core.rmem_max` and `wmem_max`.
pub static MOST_BUFFER: [AtomicU64; 2] = [const { AtomicU64::new(MAX_BUFFER as u64) }; 2];
/// The buffers of a socket that is not TCP, as on Linux.
pub const USUAL_BUFFER: i32 = 212_992;
/// The smallest buffer for receiving, likewise.
const LEAST_BUFFER: i32 = 2304;

/// What an option accepts.
#[derive(Clone, Copy)]
enum Values {
    /// Anything but 0 is 1.
    Flag,
    Between(i32, i32),
    /// From this number to 255, or -1 for the default.
    OrDefault(i32),
}

/// An option that is a number: level, name, values, default, and what it changes in the TCP/IP stack.
type Number = (u32, u32, Values, i32, fn(&mut Options, i32));

/// For an option that is looked up where it matters.
fn looked_up(_: &mut Options, _: i32) {}
/// For an option that asks for what is always so, or chooses between things that this machine has only one of.
fn given(_: &mut Options, _: i32) {}

fn fragmenting(options: &mut Options, value: i32) {
    options.fragmenting = match value as u32 {
        IP_PMTUDISC_DONT | IP_PMTUDISC_OMIT => Fragmenting::Anywhere,
        IP_PMTUDISC_WANT => Fragmenting::Here,
        IP_PMTUDISC_DO => Fragmenting::Never,
        _ => Fragmenting::Probe,
    };
}

const ANY: Values = Between(i32::MIN, i32::MAX);

const NUMBERS: &[Number] = &[
    (SOL_SOCKET, SO_REUSEADDR, Flag, 0, |options, on| options.reuse_address = on != 0),
    (SOL_SOCKET, SO_REUSEPORT, Flag, 0, |options, on| options.reuse_port = on != 0),
    (SOL_SOCKET, SO_BROADCAST, Flag, 0, |options, on| options.broadcast = on != 0),
    (SOL_SOCKET, SO_KEEPALIVE, Flag, 0, |options, on| options.keep_alive = on != 0),
    (SOL_SOCKET, SO_RCVLOWAT, ANY, 1, |options, bytes| options.receive_low_water = bytes as u32),
    (SOL_SOCKET, SO_PASSCRED, Flag, 0, looked_up),
    (SOL_SOCKET, SO_TIMESTAMP_OLD, Flag, 0, looked_up),
    (SOL_SOCKET, SO_TIMESTAMPNS_OLD, Flag, 0, looked_up),
    (SOL_SOCKET, SO_TIMESTAMP_NEW, Flag, 0, looked_up),
    (SOL_SOCKET, SO_TIMESTAMPNS_NEW, Flag, 0, looked_up),
    (SOL_SOCKET, SO_OOBINLINE, Flag, 0, |options, on| options.urgent_inline = on != 0),
    (SOL_SOCKET, SO_DONTROUTE, Flag, 0, looked_up),
    (SOL_SOCKET, SO_DEBUG, Flag, 0, given),
    (SOL_SOCKET, SO_PRIORITY, ANY, 0, given),
    (SOL_SOCKET, SO_INCOMING_CPU, ANY, 0, given),
    // There are no filters, security labels or radios, and no driver that could be polled.
    (SOL_SOCKET, SO_LOCK_FILTER, Flag, 0, given),
    (SOL_SOCKET, SO_PASSSEC, Flag, 0, given),
    (SOL_SOCKET, SO_WIFI_STATUS, Flag, 0, given),
    (SOL_SOCKET, SO_BUSY_POLL, Between(0, i32::MAX), 0, given),
    (SOL_SOCKET, SO_PREFER_BUSY_POLL, Flag, 0, given),
    (SOL_SOCKET, SO_TXREHASH, Between(-1, 1), 1, given),
    // As on Linux by default, a listener accepts this and still waits for each handshake.
    (SOL_TCP, TCP_FASTOPEN, Between(0, i32::MAX), 0, given),
    (SOL_TCP, TCP_WINDOW_CLAMP, ANY, 0, |options, bytes| {
        options.window_clamp = if bytes == 0 { u32::MAX } else { bytes as u32 };
    }),
    (SOL_TCP, TCP_NODELAY, Flag, 0, given),
    (SOL_TCP, TCP_QUICKACK, Flag, 1, given),
    (SOL_TCP, TCP_CORK, Flag, 0, |options, on| options.cork = on != 0),
    (SOL_TCP, TCP_KEEPIDLE, Between(1, 32767), 7200, |options, s| options.keep_idle_s = s as u16),
    (SOL_TCP, TCP_KEEPINTVL, Between(1, 32767), 75, |options, s| options.keep_interval_s = s as u16),
    (SOL_TCP, TCP_KEEPCNT, Between(1, 127), 9, |options, count| options.keep_count = count as u8),
    (SOL_TCP, TCP_SYNCNT, Between(1, 127), 6, |options, count| options.syn_retries = count as u8),
    (SOL_TCP, TCP_USER_TIMEOUT, Between(0, i32::MAX), 0, |options, ms| options.user_timeout_ms = ms as u32),
    (SOL_TCP, TCP_DEFER_ACCEPT, ANY, 0, |options, s| options.defer_accept_s = s.clamp(0, 255) as u8),
    (SOL_TCP, TCP_LINGER2, ANY, 60, |options, s| {
        options.fin_timeout_s = if s == 0 { 60 } else { s.clamp(0, 120) as u8 }
    }),
    (SOL_TCP, TCP_MAXSEG, Between(0, 32767), 536, |options, bytes| {
        options.max_segment = (bytes != 0).then_some(bytes.max(88) as u16);
    }),
    (SOL_TCP, TCP_NOTSENT_LOWAT, ANY, 0, |options, bytes| {
        options.unsent_low_water = if bytes == 0 { u32::MAX } else { bytes as u32 };
    }),
    (SOL_UDP, UDP_CORK, Flag, 0, looked_up),
    (SOL_IP, IP_TOS, ANY, 0, |options, class| options.class = class as u8),
    (SOL_IP, IP_TTL, OrDefault(1), 64, |options, hops| options.hop_limit = hops as u8),
    (SOL_IP, IP_MULTICAST_TTL, OrDefault(0), 1, |options, hops| options.multicast_hop_limit = hops as u8),
    (SOL_IP, IP_MULTICAST_LOOP, Flag, 1, |options, on| options.multicast_loop = on != 0),
    (SOL_IP, IP_MULTICAST_ALL, Between(0, 1), 1, |options, on| options.multicast_all = on != 0),
    (SOL_IP, IP_MTU_DISCOVER, Between(0, 5), 1, fragmenting),
    (SOL_IP, IP_RECVERR, Flag, 0, |options, on| options.keep_rejections = on != 0),
    (SOL_IP, IP_FREEBIND, Flag, 0, |options, on| options.free_bind = on != 0),
    (SOL_IP, IP_BIND_ADDRESS_NO_PORT, Flag, 0, |options, on| options.bind_no_port = on != 0),
    (SOL_IP, IP_PASSSEC, Flag, 0, given),
    (SOL_IP, IP_PKTINFO, Flag, 0, looked_up),
    (SOL_IP, IP_RECVTTL, Flag, 0, looked_up),
    (SOL_IP, IP_RECVTOS, Flag, 0, looked_up),
    (SOL_IP, IP_RECVORIGDSTADDR, Flag, 0, looked_up),
    // The options of a received packet are removed first.
    (SOL_IP, IP_RECVOPTS, Flag, 0, given),
    (SOL_IP, IP_RETOPTS, Flag, 0, given),
    (SOL_IPV6, IPV6_V6ONLY, Flag, 0, |options, on| options.v6_only = on != 0),
    (SOL_IPV6, IPV6_TCLASS, OrDefault(0), 0, |options, class| options.class = class as u8),
    (SOL_IPV6, IPV6_UNICAST_HOPS, OrDefault(0), 64, |options, hops| options.hop_limit = hops as u8),
    (SOL_IPV6, IPV6_MULTICAST_HOPS, OrDefault(0), 1, |options, hops| options.multicast_hop_limit = hops as u8),
    (SOL_IPV6, IPV6_MULTICAST_LOOP, Between(0, 1), 1, |options, on| options.multicast_loop = on != 0),
    (SOL_IPV6, IPV6_MULTICAST_ALL, Flag, 1, |options, on| options.multicast_all = on != 0),
    (SOL_IPV6, IPV6_MTU_DISCOVER, Between(0, 5), 1, fragmenting),
    (SOL_IPV6, IPV6_DONTFRAG, Flag, 0, |options, on| fragmenting(options, 1 + on)),
    (SOL_IPV6, IPV6_MTU, Between(0, 65535), 0, |options, mtu| options.v6_mtu = (mtu != 0).then_some(mtu as u16)),
    (SOL_IPV6, IPV6_RECVERR, Flag, 0, |options, on| options.keep_rejections = on != 0),
    (SOL_IPV6, IPV6_FREEBIND, Flag, 0, |options, on| options.free_bind = on != 0),
    (SOL_IPV6, IPV6_RECVPKTINFO, Flag, 0, looked_up),
    (SOL_IPV6, IPV6_RECVHOPLIMIT, Flag, 0, looked_up),
    (SOL_IPV6, IPV6_2292HOPLIMIT, Flag, 0, looked_up),
    (SOL_IPV6, IPV6_RECVTCLASS, Flag, 0, looked_up),
    (SOL_IPV6, IPV6_RECVORIGDSTADDR, Flag, 0, looked_up),
    (SOL_NETLINK, NETLINK_NO_ENOBUFS, Flag, 0, given),
    (SOL_NETLINK, NETLINK_EXT_ACK, Flag, 0, given),
    (SOL_NETLINK, NETLINK_CAP_ACK, Flag, 0, looked_up),
];

/// The options of missing features, by level and value. Any other value is refused.
const FIXED: &[(u32, &[u8], &[u32])] = &[
    (SOL_SOCKET, &[0; 4], &[SO_NO_CHECK, SO_BSDCOMPAT, SO_MARK, SO_RCVMARK, SO_RCVPRIORITY, SO_RXQ_OVFL, SO_NOFCS]),
    (SOL_SOCKET, &[0; 4], &[SO_SELECT_ERR_QUEUE, SO_ZEROCOPY, SO_RESERVE_MEM, SO_PASSPIDFD]),
    // Internet sockets handle these two themselves.
    (SOL_SOCKET, &[0; 4], &[SO_BINDTOIFINDEX]),
    (SOL_SOCKET, &[], &[SO_BINDTODEVICE]),
    (SOL_SOCKET, &[0; 8], &[SO_TIMESTAMPING_OLD, SO_TIMESTAMPING_NEW]),
    (SOL_SOCKET, &1i32.to_le_bytes(), &[SO_PASSRIGHTS]),
    (SOL_SOCKET, &[0xff; 4], &[SO_PEEK_OFF]),
    (SOL_SOCKET, &[0xff; 8], &[SO_MAX_PACING_RATE]),
    (SOL_IP, &[0; 4], &[IP_HDRINCL, IP_ROUTER_ALERT, IP_TRANSPARENT, IP_MINTTL, IP_NODEFRAG, IP_CHECKSUM]),
    (SOL_IP, &[0; 4], &[IP_RECVFRAGSIZE, IP_RECVERR_RFC4884, IP_UNICAST_IF, IP_LOCAL_PORT_RANGE]),
    (SOL_IP, &[], &[IP_OPTIONS]),
    (SOL_IPV6, &[0; 4], &[IPV6_2292PKTINFO, IPV6_2292HOPOPTS, IPV6_2292DSTOPTS, IPV6_2292RTHDR, IPV6_RECVHOPOPTS]),
    (SOL_IPV6, &[0; 4], &[IPV6_RECVRTHDR, IPV6_RECVDSTOPTS, IPV6_RECVPATHMTU, IPV6_RECVFRAGSIZE, IPV6_RECVERR_RFC4884]),
    (SOL_IPV6, &[0; 4], &[IPV6_FLOWINFO, IPV6_FLOWINFO_SEND, IPV6_AUTOFLOWLABEL, IPV6_MINHOPCOUNT, IPV6_UNICAST_IF]),
    (SOL_IPV6, &[0; 4], &[IPV6_ROUTER_ALERT, IPV6_ROUTER_ALERT_ISOLATE, IPV6_TRANSPARENT]),
    (SOL_IPV6, &(IPV6_PREFER_SRC_PUBTMP_DEFAULT | IPV6_PREFER_SRC_HOME).to_le_bytes(), &[IPV6_ADDR_PREFERENCES]),
    (SOL_IPV6, &[], &[IPV6_2292PKTOPTIONS, IPV6_HOPOPTS, IPV6_RTHDRDSTOPTS, IPV6_RTHDR, IPV6_DSTOPTS]),
    (SOL_TCP, &[0; 4], &[TCP_THIN_LINEAR_TIMEOUTS, TCP_THIN_DUPACK, TCP_REPAIR, TCP_SAVE_SYN, TCP_INQ, TCP_TX_DELAY]),
    (SOL_TCP, &[0; 4], &[TCP_FASTOPEN_CONNECT, TCP_FASTOPEN_NO_COOKIE]),
    (SOL_TCP, &120_000i32.to_le_bytes(), &[TCP_RTO_MAX_MS]),
    (SOL_TCP, &200_000i32.to_le_bytes(), &[TCP_RTO_MIN_US, TCP_DELACK_MAX_US]),
];

/// The option that joins datagrams.
pub const UDP_CORK: u32 = 1;

/// Reads an `int`. The options of IPv4 also accept a single byte.
pub fn integer(level: u32, value: &[u8]) -> Answer<i32> {
    match value {
        [a, b, c, d, ..] => Ok(i32::from_le_bytes([*a, *b, *c, *d])),
        [byte, ..] if level == SOL_IP => Ok((*byte).into()),
        _ => Err(EINVAL),
    }
}

/// The bytes of an `int`.
pub fn bytes(number: impl TryInto<i32>) -> Vec<u8> {
    number.try_into().unwrap_or(i32::MAX).to_le_bytes().to_vec()
}

fn store(base: &Base, level: u32, name: u32, value: i32) {
    let mut values = base.values.borrow_mut();
    values.retain(|(key, _)| *key != (level, name));
    values.push(((level, name), value));
}

fn number(level: u32, name: u32) -> Answer<&'static Number> {
    NUMBERS.iter().find(|number| (number.0, number.1) == (level, name)).ok_or(ENOPROTOOPT)
}

/// The value of an option that cannot be changed.
fn fixed(level: u32, name: u32) -> Option<&'static [u8]> {
    FIXED.iter().find(|fixed| fixed.0 == level && fixed.2.contains(&name)).map(|fixed| fixed.1)
}

/// `SO_BUF_LOCK`: the buffers whose sizes the program has chosen.
fn locked_buffers(base: &Base) -> i32 {
    let is_chosen = |name| i32::from(base.value(SOL_SOCKET, name).is_some());
    is_chosen(SO_SNDBUF) | is_chosen(SO_RCVBUF) << 1
}

/// `setsockopt`
pub fn set(socket: &dyn Protocol, level: u32, name: u32, value: &[u8]) -> Answer<()> {
    let base = socket.base();
    if level != SOL_SOCKET && !socket.has_level(level) {
        return Err(if base.class.family == AF_UNIX { EOPNOTSUPP } else { ENOPROTOOPT });
    }
    match socket.set_option(level, name, value) {
        Err(ENOPROTOOPT) => {}
        answer => return answer,
    }
    let given = integer(level, value);
    if let Some(fixed) = fixed(level, name) {
        // The longer values may also be given as an `int`.
        let is_same = match fixed {
            [] => value.is_empty(),
            _ => given? == integer(level, fixed)? && value.iter().zip(fixed).all(|(one, other)| one == other),
        };
        return if is_same { Ok(()) } else { Err(ENOPROTOOPT) };
    }
    match (level, name) {
        (SOL_SOCKET, SO_BUF_LOCK) if given == Ok(locked_buffers(base)) => {}
        (SOL_SOCKET, SO_RCVTIMEO_OLD | SO_SNDTIMEO_OLD | SO_RCVTIMEO_NEW | SO_SNDTIMEO_NEW) => {
            let word = |at: usize| Some(i64::from_le_bytes(*value.get(at..)?.first_chunk()?));
            let (seconds, micros) = word(0).zip(word(8)).ok_or(EINVAL)?;
            let micros = u64::try_from(micros).ok().filter(|&micros| micros < 1_000_000).ok_or(EDOM)?;
            let mut both = base.patience_ns.get();
            // A negative time means not to wait at all.
            both[usize::from(matches!(name, SO_SNDTIMEO_OLD | SO_SNDTIMEO_NEW))] = u64::try_from(seconds)
                .map_or(1, |seconds| seconds.saturating_mul(1_000_000_000).saturating_add(micros * 1000));
            base.patience_ns.set(both);
        }
        (SOL_SOCKET, SO_LINGER) => {
            let seconds = integer(level, value.get(4..).ok_or(EINVAL)?)?;
            let seconds = if given? == 0 { -1 } else { (seconds as u32).min(i32::MAX as u32) as i32 };
            store(base, level, name, seconds);
            socket.configure(&|options| options.reset_on_close = seconds == 0);
        }
        (SOL_SOCKET, SO_RCVBUF | SO_SNDBUF | SO_RCVBUFFORCE | SO_SNDBUFFORCE) => {
            let sends = matches!(name, SO_SNDBUF | SO_SNDBUFFORCE);
            let wanted = if matches!(name, SO_RCVBUF | SO_SNDBUF) {
                u64::from(given? as u32).min(MOST_BUFFER[usize::from(sends)].load(Relaxed)) as i32
            } else {
                credentials::require(CAP_NET_ADMIN).and(given)?
            };
            // Linux doubles the number, to allow for its overhead, and programs know that.
            let doubled = (2 * wanted.clamp(0, i32::MAX / 2)).max(if sends { 2 * LEAST_BUFFER } else { LEAST_BUFFER });
            store(base, level, if sends { SO_SNDBUF } else { SO_RCVBUF }, doubled);
            socket.configure(&|options| match sends {
                true => options.send_buffer = Some(doubled as u32),
                false => options.receive_buffer = Some(doubled as u32 / 2),
            });
        }
        _ => {
            let &(_, _, values, default, apply) = number(level, name)?;
            let value = match (values, given?) {
                (_, bytes) if (level, name) == (SOL_TCP, TCP_WINDOW_CLAMP) && bytes != 0 => bytes.max(LEAST_BUFFER / 2),
                (Flag, value) => i32::from(value != 0),
                (Between(least, most), value) if (least..=most).contains(&value) => value,
                (OrDefault(_), -1) => default,
                (OrDefault(least), value) if (least..=255).contains(&value) => value,
                _ => return Err(EINVAL),
            };
            store(base, level, name, value);
            socket.configure(&|options| apply(options, value));
        }
    }
    Ok(())
}

/// `getsockopt`
pub fn get(socket: &dyn Protocol, level: u32, name: u32) -> Answer<Vec<u8>> {
    let base = socket.base();
    if level != SOL_SOCKET && !socket.has_level(level) {
        return Err(if matches!(base.class.family, AF_UNIX | AF_INET) { EOPNOTSUPP } else { ENOPROTOOPT });
    }
    match socket.option(level, name) {
        Err(ENOPROTOOPT) => {}
        answer => return answer,
    }
    if let Some(fixed) = fixed(level, name) {
        return Ok(fixed.to_vec());
    }
    let value = base.value(level, name);
    Ok(match (level, name) {
        (SOL_SOCKET, SO_ERROR) => bytes(socket.take_error().map_or(0, |error| error.0)),
        (SOL_SOCKET, SO_TYPE) => bytes(base.class.kind),
        (SOL_SOCKET, SO_DOMAIN) => bytes(base.class.family),
        (SOL_SOCKET, SO_PROTOCOL) => bytes(base.class.protocol),
        (SOL_SOCKET, SO_ACCEPTCONN) => bytes(socket.is_listening()),
        (SOL_SOCKET, SO_SNDLOWAT) => bytes(1),
        (SOL_SOCKET, SO_COOKIE) => base.number.to_le_bytes().to_vec(),
        (SOL_SOCKET, SO_NETNS_COOKIE) => 1u64.to_le_bytes().to_vec(),
        (SOL_SOCKET, SO_INCOMING_NAPI_ID) | (SOL_TCP, TCP_IS_MPTCP) => bytes(0),
        (SOL_SOCKET, SO_GET_FILTER) | (SOL_TCP, TCP_CC_INFO | TCP_SAVED_SYN | TCP_ULP | TCP_FASTOPEN_KEY) => Vec::new(),
        (SOL_SOCKET, SO_BUF_LOCK) => bytes(locked_buffers(base)),
        (SOL_SOCKET, SO_MEMINFO) => {
            let [unread, unsent] = socket.queued().unwrap_or_default().map(bytes);
            // The other five numbers are about Linux's own accounting.
            [unread, get(socket, level, SO_RCVBUF)?, unsent, get(socket, level, SO_SNDBUF)?, alloc::vec![0; 20]]
                .concat()
        }
        (SOL_SOCKET, SO_PEERNAME) => socket.peer_name(true)?,
        (SOL_SOCKET, SO_PEERCRED) => [0, -1, -1].map(bytes).concat(),
        (SOL_SOCKET, SO_RCVBUF | SO_SNDBUF) => bytes(value.unwrap_or(USUAL_BUFFER)),
        (SOL_SOCKET, SO_LINGER) => {
            value.filter(|&seconds| seconds >= 0).map_or([0, 0], |seconds| [1, seconds]).map(bytes).concat()
        }
        (SOL_SOCKET, SO_RCVTIMEO_OLD | SO_SNDTIMEO_OLD | SO_RCVTIMEO_NEW | SO_SNDTIMEO_NEW) => {
            let ns = base.patience_ns.get()[usize::from(matches!(name, SO_SNDTIMEO_OLD | SO_SNDTIMEO_NEW))];
            [ns / 1_000_000_000, ns % 1_000_000_000 / 1000].map(u64::to_le_bytes).concat()
        }
        _ => bytes(value.unwrap_or(number(level, name)?.3)),
    })
}
