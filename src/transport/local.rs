//! Which users of this host may connect over loopback, where a connection needs no keys.
//!
//! A process trusts root, its own user, and the users that its operator [names](trust_users). Any other user is a
//! [`Stranger`], unless it shows keys like a client on another host.

use std::io;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};
use std::sync::{PoisonError, RwLock};

use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket};

/// The variable with the users that a process trusts besides root and its own, separated by commas.
pub const USERS_VARIABLE: &str = "LOCKSTEP_TRUST_USER";

static USERS: RwLock<Vec<u32>> = RwLock::new(Vec::new());

/// Trusts these users too, from now on.
pub fn trust_users(users: impl IntoIterator<Item = u32>) {
    USERS.write().unwrap_or_else(PoisonError::into_inner).extend(users);
}

/// The value of [`USERS_VARIABLE`] with which another process trusts the same users, if there are any.
pub(crate) fn variable() -> Option<String> {
    let users: Vec<String> = USERS.read().unwrap_or_else(PoisonError::into_inner).iter().map(u32::to_string).collect();
    (!users.is_empty()).then(|| users.join(","))
}

/// A client that has shown no keys, and is not trusted without them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Stranger {
    /// This user of this host.
    #[error(
        "permission denied for user {0}: only root, the owner of the process and holders of an operator's key may do \
         this (sudo, --keys, or --trust-user at the server)"
    )]
    User(u32),
    /// The kernel knows no user, usually because the client has closed its socket.
    #[error("permission denied: the client's user is not known")]
    Unknown,
    /// It is on another host, or has called an address that other hosts reach too.
    #[error("permission denied: a client needs keys, except at a loopback address")]
    Remote,
}

/// Checks the client of a connection in plain text. Connections of a [`Listener`](crate::Listener) are checked already.
///
/// # Errors
/// The client must not control or read a VM.
pub fn check_peer(connection: &impl AsFd) -> Result<(), Stranger> {
    let connection = TcpStream::from(connection.as_fd().try_clone_to_owned().map_err(|_| Stranger::Unknown)?);
    let (Ok(own), Ok(peer)) = (connection.local_addr(), connection.peer_addr()) else { return Err(Stranger::Unknown) };
    // A client can choose a loopback address as its own. That must not spare it the keys at another address.
    if !is_loopback(peer) || !is_loopback(own) {
        return if crate::settings().insecure_plaintext { Ok(()) } else { Err(Stranger::Remote) };
    }
    // After a reset, the same ports may belong to somebody else's new connection.
    let user = owner(peer, Some(own)).filter(|_| connection.peer_addr().is_ok()).ok_or(Stranger::Unknown)?;
    let is_named = USERS.read().unwrap_or_else(PoisonError::into_inner).contains(&user);
    if user == 0 || user == own_user() || is_named { Ok(()) } else { Err(Stranger::User(user)) }
}

pub(crate) fn is_loopback(address: SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

fn own_user() -> u32 {
    // SAFETY: it has no arguments, and cannot fail.
    unsafe { libc::geteuid() }
}

/// Whether the server at this loopback address may take this process for a stranger.
pub(crate) fn is_of_another_user(server: SocketAddr) -> bool {
    use std::os::unix::fs::MetadataExt;
    // A socket belongs to the user with whom its process creates files. For a VM's process that is root, whatever its
    // other IDs are.
    let probe = socket(AddressFamily::Unix, SockType::Stream, SockFlag::SOCK_CLOEXEC, None).ok();
    let user = probe.and_then(|probe| std::fs::File::from(probe).metadata().ok()).map(|found| found.uid());
    user != Some(0) && listening_user(server).is_some_and(|owner| Some(owner) != user)
}

/// The user who listens at this address of this host.
pub fn listening_user(address: SocketAddr) -> Option<u32> {
    owner(address, None)
}

/// A TCP socket of this host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Found {
    local: SocketAddr,
    remote: SocketAddr,
    user: u32,
    /// 0 once its process has closed it. Then `user` means nothing, and is often 0.
    inode: u64,
}

/// The user of the open socket at `local` that is connected to `remote`, or else listens.
fn owner(local: SocketAddr, remote: Option<SocketAddr>) -> Option<u32> {
    let canonical = |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let (local, remote) = (canonical(local), remote.map(canonical));
    let candidates = ask_kernel(local, remote).unwrap_or_else(|_| listed());
    let fits = |found: &Found| {
        let (at, to) = (canonical(found.local), canonical(found.remote));
        match remote {
            Some(remote) => (at, to) == (local, remote),
            None => to.port() == 0 && at.port() == local.port() && (at == local || at.ip().is_unspecified()),
        }
    };
    candidates.into_iter().find(|found| found.inode != 0 && fits(found)).map(|found| found.user)
}

/// Looks one socket up (sock_diag(7)). Fails if it is not found, because a kernel without that module says the same.
fn ask_kernel(local: SocketAddr, remote: Option<SocketAddr>) -> io::Result<Vec<Found>> {
    const SOCK_DIAG_BY_FAMILY: u16 = 20;
    const REQUEST_BYTES: u32 = 72;
    let words = |address: Option<SocketAddr>| {
        let mut bytes = [0; 16];
        match address.map(|address| address.ip()) {
            Some(IpAddr::V4(address)) => bytes[..4].copy_from_slice(&address.octets()),
            Some(IpAddr::V6(address)) => bytes = address.octets(),
            None => {}
        }
        bytes
    };
    let family = if local.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 };
    let request = [
        // `nlmsghdr`
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &(libc::NLM_F_REQUEST as u16).to_ne_bytes(),
        &[0; 8],
        // `inet_diag_req_v2`, for all states and interfaces, and without a cookie
        &[family as u8, libc::IPPROTO_TCP as u8, 0, 0, 0xff, 0xff, 0xff, 0xff],
        &local.port().to_be_bytes(),
        &remote.map_or(0, |remote| remote.port()).to_be_bytes(),
        &words(Some(local)),
        &words(remote),
        &[0; 4],
        &[0xff; 8],
    ];
    let kernel = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkSockDiag)?;
    send(kernel.as_raw_fd(), &request.concat(), MsgFlags::empty())?;
    // The kernel has answered when `send` returns.
    let mut answer = [0; 1024];
    let length = recv(kernel.as_raw_fd(), &mut answer, MsgFlags::MSG_DONTWAIT)?;
    if length < 88 || answer[4..6] != SOCK_DIAG_BY_FAMILY.to_ne_bytes() {
        return Err(Errno::ENOENT.into());
    }
    // `inet_diag_msg`
    let message = &answer[16..];
    let word = |at: usize| *message[at..].first_chunk::<4>().expect("the length was checked");
    let address = |port: usize, at: usize| {
        let ip: IpAddr = match i32::from(message[0]) {
            libc::AF_INET => word(at).into(),
            _ => (*message[at..].first_chunk::<16>().expect("the length was checked")).into(),
        };
        SocketAddr::new(ip, u16::from_be_bytes([message[port], message[port + 1]]))
    };
    let [user, inode] = [64, 68].map(|at| u32::from_ne_bytes(word(at)));
    Ok(vec![Found { local: address(4, 8), remote: address(6, 24), user, inode: inode.into() }])
}

/// All sockets. That takes milliseconds.
fn listed() -> Vec<Found> {
    let read = |table| std::fs::read_to_string(format!("/proc/thread-self/net/{table}")).unwrap_or_default();
    ["tcp", "tcp6"].map(read).iter().flat_map(|table| table.lines().filter_map(parse_line)).collect()
}

fn parse_line(line: &str) -> Option<Found> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let address = |text: &str| {
        let (words, port) = text.split_once(':')?;
        let word = |at: usize| u32::from_str_radix(words.get(at..at + 8)?, 16).ok().map(u32::to_ne_bytes);
        let ip: IpAddr = match words.len() {
            8 => word(0)?.into(),
            _ => <[u8; 16]>::try_from([word(0)?, word(8)?, word(16)?, word(24)?].as_flattened()).ok()?.into(),
        };
        Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
    };
    let &[_, local, remote, _, _, _, _, user, _, inode, ..] = &fields[..] else { return None };
    Some(Found {
        local: address(local)?,
        remote: address(remote)?,
        user: user.parse().ok()?,
        inode: inode.parse().ok()?,
    })
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_client_is_known_by_both_ways_until_it_closes_its_socket() {
        for (listen, call) in [("127.0.0.1:0", "127.0.0.1"), ("[::]:0", "127.0.0.1"), ("[::1]:0", "::1")] {
            // Not every host has IPv6.
            let Ok(listener) = TcpListener::bind(listen) else { continue };
            let client = TcpStream::connect((call, listener.local_addr().unwrap().port())).unwrap();
            let (server, _) = listener.accept().unwrap();
            let (local, remote) = (client.local_addr().unwrap(), client.peer_addr().unwrap());
            assert_eq!((check_peer(&server), owner(remote, None)), (Ok(()), Some(own_user())), "{listen}");
            let listed = listed().into_iter().find(|found| (found.local, found.remote) == (local, remote)).unwrap();
            assert!(ask_kernel(local, Some(remote)).ok().is_none_or(|found| found == [listed]), "{listen}");
            assert_eq!(listed.user, own_user());
            drop(client);
            // A child that another test is starting has a copy of the socket for a moment.
            assert_eq!(io::Read::read(&mut &server, &mut [0]).unwrap(), 0);
            assert_eq!(check_peer(&server), Err(Stranger::Unknown), "the kernel shows such sockets as root's");
        }
    }
}
