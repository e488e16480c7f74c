//! The host's socket for all pings of a guest.
//!
//! It is a ping socket (icmp(7)) if `net.ipv4.ping_group_range` allows one. The kernel's default allows none, not even to
//! root. Then it is a raw socket, which must be opened before the process gives up its capabilities.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use nix::errno::Errno;
use nix::libc::{self, BPF_B, BPF_H, BPF_IND, BPF_JEQ, BPF_JMP, BPF_LD, BPF_LDX, BPF_MSH, BPF_RET, c_int, sock_filter};
use nix::sys::socket::{
    AddressFamily, ControlMessage, ControlMessageOwned, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrIn,
    recvmsg, sendmsg, setsockopt, socket, sockopt,
};

use super::packet::{self, ECHO_REPLY, ECHO_REQUEST};
use crate::net::socket_filter::{self, step};

/// Requests to absent neighbours stay in the send buffer for seconds. Those of a scan must not displace the others.
const BUFFER_BYTES: usize = 1 << 20;
/// How often a request is offered to the kernel. An attempt may fail with the error about an earlier request.
const ATTEMPTS: usize = 3;

/// A socket that sends echo requests, and receives only the answers to them.
pub struct EchoSocket {
    socket: OwnedFd,
    /// The identifier of a raw socket's requests. For a ping socket, the kernel sets and checks it.
    identifier: Option<[u8; 2]>,
}

/// An echo request, without the fields that the socket sets.
pub struct Request<'a> {
    pub to: Ipv4Addr,
    pub sequence: u16,
    pub hop_limit: u8,
    pub class: u8,
    pub data: &'a [u8],
}

/// What has come back for the request to `target` with this sequence number.
pub struct Answer {
    pub target: Ipv4Addr,
    pub sequence: u16,
    /// The hop limit that the answer had left.
    pub hop_limit: Option<u8>,
    pub outcome: Outcome,
}

pub enum Outcome {
    /// The target has answered with these data.
    Reply(Vec<u8>),
    /// An ICMP error. `mtu`: that of the path, if the request was too long for it.
    Error { reporter: Ipv4Addr, kind: u8, code: u8, mtu: u16 },
}

impl AsRawFd for EchoSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }
}

/// Passes the echo replies with this identifier. A raw socket's packets begin with their IP header.
fn program(identifier: [u8; 2]) -> [sock_filter; 7] {
    [
        step(BPF_LDX | BPF_B | BPF_MSH, 0, 0, 0),
        step(BPF_LD | BPF_B | BPF_IND, 0, 0, 0),
        step(BPF_JMP | BPF_JEQ, ECHO_REPLY.into(), 0, 3),
        step(BPF_LD | BPF_H | BPF_IND, 4, 0, 0),
        step(BPF_JMP | BPF_JEQ, u16::from_be_bytes(identifier).into(), 0, 1),
        step(BPF_RET, u32::MAX, 0, 0),
        step(BPF_RET, 0, 0, 0),
    ]
}

impl EchoSocket {
    /// Fails if this process may have neither kind.
    pub fn open() -> io::Result<Self> {
        let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
        let open = |kind| socket(AddressFamily::Inet, kind, flags, SockProtocol::Icmp);
        let (socket, identifier) = match open(SockType::Datagram) {
            Ok(socket) => (socket, None),
            Err(_) => {
                #[allow(clippy::disallowed_methods, reason = "the guest never sees this number")]
                let (socket, identifier) = (open(SockType::Raw)?, (getrandom::u64()? as u16).to_be_bytes());
                socket_filter::lock(socket.as_fd(), &mut program(identifier))?;
                (socket, Some(identifier))
            }
        };
        setsockopt(&socket, sockopt::Ipv4RecvErr, &true)?;
        setsockopt(&socket, sockopt::Ipv4RecvTtl, &true)?;
        // Only root may exceed the host's limit.
        setsockopt(&socket, sockopt::SndBufForce, &BUFFER_BYTES)
            .or_else(|_| setsockopt(&socket, sockopt::SndBuf, &BUFFER_BYTES))?;
        Ok(EchoSocket { socket, identifier })
    }

    /// Sends a request. It does not wait for room.
    pub fn send(&self, request: &Request) -> nix::Result<()> {
        let identifier = self.identifier.unwrap_or_default();
        let message = packet::icmp(ECHO_REQUEST, 0, &[&identifier, &request.sequence.to_be_bytes(), request.data]);
        let (to, hop_limit) = (SockaddrIn::from(SocketAddrV4::new(request.to, 0)), c_int::from(request.hop_limit));
        let controls = [ControlMessage::Ipv4Ttl(&hop_limit), ControlMessage::Ipv4Tos(&request.class)];
        let send = || sendmsg(self.as_raw_fd(), &[IoSlice::new(&message)], &controls, MsgFlags::empty(), Some(&to));
        (1..ATTEMPTS).fold(send(), |sent, _| sent.or_else(|_| send())).map(drop)
    }

    /// Takes the next reply or error. `None`: it is no answer to a request of this socket.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<Answer>> {
        match self.read(buffer, MsgFlags::MSG_ERRQUEUE).or_else(|_| self.read(buffer, MsgFlags::empty())) {
            Err(Errno::EAGAIN) => Err(io::ErrorKind::WouldBlock.into()),
            // Any other error has just arrived, and is in the error queue too.
            read => Ok(read.ok().flatten()),
        }
    }

    fn read(&self, buffer: &mut [u8], flags: MsgFlags) -> nix::Result<Option<Answer>> {
        let mut controls = nix::cmsg_space!(c_int, libc::sock_extended_err, libc::sockaddr_in);
        let mut parts = [IoSliceMut::new(buffer)];
        let received = recvmsg::<SockaddrIn>(self.as_raw_fd(), &mut parts, Some(&mut controls), flags)?;
        let (mut hop_limit, mut error) = (None, None);
        for control in received.cmsgs()? {
            match control {
                ControlMessageOwned::Ipv4Ttl(left) => hop_limit = u8::try_from(left).ok(),
                ControlMessageOwned::Ipv4RecvErr(it, Some(reporter)) if it.ee_origin == libc::SO_EE_ORIGIN_ICMP => {
                    let reporter = SockaddrIn::from(reporter).ip();
                    let mtu = if it.ee_errno == libc::EMSGSIZE as u32 { it.ee_info as u16 } else { 0 };
                    error = Some(Outcome::Error { reporter, kind: it.ee_type, code: it.ee_code, mtu });
                }
                _ => {}
            }
        }
        let (Some(target), length) = (received.address.map(|address| address.ip()), received.bytes) else {
            return Ok(None);
        };
        let parsed = match flags.contains(MsgFlags::MSG_ERRQUEUE) {
            // An error quotes the request.
            true => self.parse(ECHO_REQUEST, &buffer[..length]).map(|(sequence, _)| sequence).zip(error),
            false => self.parse_reply(&buffer[..length]),
        };
        Ok(parsed.map(|(sequence, outcome)| Answer { target, sequence, hop_limit, outcome }))
    }

    fn parse_reply(&self, bytes: &[u8]) -> Option<(u16, Outcome)> {
        let header = if self.identifier.is_some() { 4 * usize::from(bytes.first()? & 15) } else { 0 };
        // A raw socket gets a packet before the kernel has checked its sum.
        let message = bytes.get(header..).filter(|message| packet::checksum(&[message]) == [0, 0])?;
        self.parse(ECHO_REPLY, message).map(|(sequence, data)| (sequence, Outcome::Reply(data.into())))
    }

    /// The sequence number and the data of a message, if it is of this type and belongs to this socket.
    fn parse<'a>(&self, wanted: u8, message: &'a [u8]) -> Option<(u16, &'a [u8])> {
        let (&[kind, _, _, _, a, b, high, low], data) = message.split_first_chunk()?;
        let is_own = kind == wanted && self.identifier.is_none_or(|own| own == [a, b]);
        is_own.then_some((u16::from_be_bytes([high, low]), data))
    }
}
