//! The names of numbers in system calls.

use nix::libc;

use super::arguments::number;

/// Numbers with their names.
pub(super) type Names = &'static [(u32, &'static str)];

macro_rules! names {
    ($($name:ident)*) => { &[$((libc::$name as u32, stringify!($name))),*] };
}

pub(super) const FAMILIES: Names = names!(AF_UNSPEC AF_UNIX AF_INET AF_INET6 AF_NETLINK AF_PACKET AF_ALG AF_VSOCK);
pub(super) const SOCKET_KINDS: Names = names!(SOCK_STREAM SOCK_DGRAM SOCK_RAW SOCK_SEQPACKET);
pub(super) const SOCKET_FLAGS: Names = names!(SOCK_NONBLOCK SOCK_CLOEXEC);
pub(super) const LEVELS: Names =
    names!(SOL_SOCKET IPPROTO_IP IPPROTO_TCP IPPROTO_UDP IPPROTO_IPV6 IPPROTO_ICMPV6 SOL_NETLINK);
pub(super) const MESSAGE_FLAGS: Names = names!(
    MSG_OOB MSG_PEEK MSG_DONTROUTE MSG_CTRUNC MSG_TRUNC MSG_DONTWAIT MSG_EOR MSG_WAITALL MSG_CONFIRM MSG_ERRQUEUE
    MSG_NOSIGNAL MSG_MORE MSG_WAITFORONE MSG_ZEROCOPY MSG_FASTOPEN MSG_CMSG_CLOEXEC
);
pub(super) const REQUESTS: Names = names!(
    TCGETS TCSETS TCSETSW TCSETSF TCGETS2 TCSETS2 TCSETSW2 TCSETSF2 TCSBRK TCXONC TCFLSH TIOCSCTTY TIOCNOTTY TIOCGPGRP
    TIOCSPGRP TIOCGSID TIOCOUTQ TIOCGWINSZ TIOCSWINSZ TIOCGPTN TIOCSPTLCK TIOCGPTPEER TIOCPKT FIONREAD FIONBIO FIONCLEX
    FIOCLEX FIOASYNC FICLONE FS_IOC_GETFLAGS FS_IOC_SETFLAGS BLKSSZGET SIOCGIFNAME SIOCGIFCONF SIOCGIFFLAGS SIOCGIFADDR
    SIOCGIFBRDADDR SIOCGIFDSTADDR SIOCGIFNETMASK SIOCGIFMTU SIOCGIFHWADDR SIOCGIFINDEX SIOCGIFTXQLEN SIOCETHTOOL
);
/// The requests whose argument points to a number.
pub(super) const NUMBER_REQUESTS: Names =
    names!(TIOCGPGRP TIOCSPGRP TIOCGSID TIOCOUTQ TIOCGPTN TIOCSPTLCK TIOCPKT FIONREAD FIONBIO FIOASYNC);

/// The options of a socket at this level.
pub(super) fn options(level: u32) -> Names {
    match level as i32 {
        libc::SOL_SOCKET => names!(
            SO_DEBUG SO_REUSEADDR SO_TYPE SO_ERROR SO_DONTROUTE SO_BROADCAST SO_SNDBUF SO_RCVBUF SO_KEEPALIVE SO_OOBINLINE
            SO_PRIORITY SO_LINGER SO_REUSEPORT SO_PASSCRED SO_PEERCRED SO_RCVLOWAT SO_SNDLOWAT SO_RCVTIMEO SO_SNDTIMEO
            SO_BINDTODEVICE SO_ATTACH_FILTER SO_TIMESTAMP SO_ACCEPTCONN SO_PEERSEC SO_SNDBUFFORCE SO_RCVBUFFORCE
            SO_TIMESTAMPNS SO_MARK SO_PROTOCOL SO_DOMAIN SO_RXQ_OVFL SO_BUSY_POLL
        ),
        libc::IPPROTO_IP => names!(
            IP_TOS IP_TTL IP_HDRINCL IP_OPTIONS IP_PKTINFO IP_MTU_DISCOVER IP_RECVERR IP_RECVTTL IP_RECVTOS IP_MTU
            IP_FREEBIND IP_TRANSPARENT IP_BIND_ADDRESS_NO_PORT IP_MULTICAST_IF IP_MULTICAST_TTL IP_MULTICAST_LOOP
            IP_ADD_MEMBERSHIP IP_DROP_MEMBERSHIP IP_MULTICAST_ALL
        ),
        libc::IPPROTO_TCP => names!(
            TCP_NODELAY TCP_MAXSEG TCP_CORK TCP_KEEPIDLE TCP_KEEPINTVL TCP_KEEPCNT TCP_SYNCNT TCP_LINGER2 TCP_DEFER_ACCEPT
            TCP_WINDOW_CLAMP TCP_INFO TCP_QUICKACK TCP_CONGESTION TCP_USER_TIMEOUT TCP_FASTOPEN TCP_NOTSENT_LOWAT TCP_ULP
        ),
        libc::IPPROTO_UDP => names!(UDP_CORK UDP_SEGMENT UDP_GRO),
        libc::IPPROTO_IPV6 => names!(
            IPV6_UNICAST_HOPS IPV6_MULTICAST_IF IPV6_MULTICAST_HOPS IPV6_MULTICAST_LOOP IPV6_ADD_MEMBERSHIP
            IPV6_DROP_MEMBERSHIP IPV6_MTU_DISCOVER IPV6_MTU IPV6_RECVERR IPV6_V6ONLY IPV6_RECVPKTINFO IPV6_PKTINFO
            IPV6_RECVHOPLIMIT IPV6_HOPLIMIT IPV6_RECVTCLASS IPV6_TCLASS
        ),
        _ => &[],
    }
}

/// The kinds of control messages at this level.
pub(super) fn control_messages(level: u32) -> Names {
    if level as i32 == libc::SOL_SOCKET { names!(SCM_RIGHTS SCM_CREDENTIALS SCM_TIMESTAMP) } else { options(level) }
}

/// The name of a number, or else the number.
pub(super) fn name(names: Names, value: u32) -> String {
    names.iter().find(|(known, _)| *known == value).map_or_else(|| number(value.into()), |(_, name)| (*name).into())
}

/// The names of the bits that are set, and then the other bits, with `|` in between.
pub(super) fn flags(names: Names, value: u32) -> String {
    let set = names.iter().filter(|(bit, _)| value & bit != 0).map(|(_, name)| (*name).to_owned());
    let others = names.iter().fold(value, |others, (bit, _)| others & !bit);
    set.chain((others != 0 || value == 0).then(|| number(others.into()))).collect::<Vec<_>>().join("|")
}
