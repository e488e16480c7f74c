//! Finds the process that has a port of this host, in `/proc`. Only root finds those of other users.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::{Path, PathBuf};
use std::{fmt, fs};

use lockstep_hypervisor::net::user::publish::{Ports, Protocol};

/// A socket that a process has open.
#[derive(Clone, Debug)]
pub struct Socket {
    descriptor: PathBuf,
    /// `socket:[INODE]`
    target: PathBuf,
}

/// Whether a socket has the name of Docker's, or is the target of a link at its usual place.
fn is_engine_socket(path: &str) -> bool {
    path.ends_with("docker.sock") || fs::read_link("/run/docker.sock").is_ok_and(|target| target == Path::new(path))
}

impl Socket {
    /// The first of these inodes that the process has.
    fn of(pid: u32, inodes: &[String]) -> Option<Self> {
        fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten().find_map(|entry| {
            let target = fs::read_link(entry.path()).ok()?;
            let inode = target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?;
            inodes.iter().any(|it| it == inode).then(|| Socket { descriptor: entry.path(), target: target.clone() })
        })
    }

    /// The socket on which this `dockerd` serves its API. An engine that shuts down closes it before it stops its
    /// containers.
    pub fn of_engine(pid: u32) -> Option<Self> {
        const LISTENS: &str = "00010000";
        let inode = |line: &str| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [_, _, _, LISTENS, _, _, inode, path] if is_engine_socket(path) => Some(inode.to_owned()),
            _ => None,
        };
        let sockets = fs::read("/proc/net/unix").ok()?;
        Socket::of(pid, &Vec::from_iter(String::from_utf8_lossy(&sockets).lines().filter_map(inode)))
    }

    /// Whether the socket still exists.
    pub fn is_open(&self) -> bool {
        fs::read_link(&self.descriptor).is_ok_and(|target| target == self.target)
    }
}

/// A process that has a port.
#[derive(Clone, Debug)]
pub struct Holder {
    pid: u32,
    name: String,
    /// The socket that has the port.
    pub socket: Socket,
}

impl Holder {
    /// One that keeps these ports from being opened.
    pub fn of(ports: &Ports) -> Option<Self> {
        let protocol = ports.pairs().next()?.0;
        let tables = ["", "6"].map(|version| fs::read_to_string(format!("/proc/net/{protocol}{version}")));
        let lines = tables.iter().flatten().flat_map(|table| table.lines());
        let inodes = Vec::from_iter(lines.filter_map(|line| inode_in_the_way(line, protocol, ports)));
        if inodes.is_empty() {
            return None;
        }
        fs::read_dir("/proc").ok()?.flatten().find_map(|entry| {
            let pid = entry.file_name().to_str()?.parse().ok()?;
            let socket = Socket::of(pid, &inodes)?;
            let name = fs::read_to_string(entry.path().join("comm")).ok()?.trim_end().escape_debug().to_string();
            Some(Holder { pid, name, socket })
        })
    }

    /// Whether the holder has the port for a container. Without its proxies, the engine does that itself.
    pub fn is_docker(&self) -> bool {
        ["docker-proxy", "dockerd"].contains(&self.name.as_str())
    }

    /// The socket of that engine's API.
    pub fn engine_socket(&self) -> Option<Socket> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid)).ok()?;
        let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()?;
        Socket::of_engine(if self.name == "dockerd" { self.pid } else { parent })
    }
}

impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = if self.is_docker() { "a container of Docker, through " } else { "" };
        write!(f, "{owner}`{}`, process {}", self.name, self.pid)
    }
}

/// The inode in a line of `/proc/net/tcp` or its like, if that socket has one of these ports.
fn inode_in_the_way(line: &str, protocol: Protocol, ports: &Ports) -> Option<String> {
    const LISTENS: &str = "0A";
    let [_, local, _, state, _, _, _, _, _, inode, ..] = line.split_whitespace().collect::<Vec<_>>()[..] else {
        return None;
    };
    let (address, port) = local.split_once(':')?;
    // Each four bytes are printed as a number of this processor.
    let word = |at| Some(u32::from_str_radix(address.get(at..at + 8)?, 16).ok()?.to_ne_bytes());
    let bytes = (0..address.len()).step_by(8).map(word).collect::<Option<Vec<_>>>()?.concat();
    let ip = match <[u8; 4]>::try_from(&bytes[..]) {
        Ok(bytes) => IpAddr::from(Ipv4Addr::from(bytes)),
        Err(_) => Ipv6Addr::from(<[u8; 16]>::try_from(bytes).ok()?).to_canonical(),
    };
    let port = u16::from_str_radix(port, 16).ok()?;
    let theirs = Ports::one(Some(ip).filter(|ip| !ip.is_unspecified()), port, port, protocol);
    ((state == LISTENS || protocol == Protocol::Udp) && theirs.collides_with(ports)).then(|| inode.to_owned())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn the_holder_is_found_by_protocol_and_address() {
        let (tcp, udp) = (TcpListener::bind("127.7.7.1:0").unwrap(), UdpSocket::bind("127.7.7.2:0").unwrap());
        let [by_tcp, by_udp] = [tcp.local_addr(), udp.local_addr()].map(|address| address.unwrap().port());
        let holder = |text: String| Holder::of(&text.parse().unwrap());
        assert!(holder(format!("127.7.7.2:{by_tcp}:1")).is_none());
        assert!(holder(format!("127.7.7.1:{by_tcp}:1/udp")).is_none());
        assert_eq!(holder(format!("127.7.7.2:{by_udp}:1/udp")).unwrap().pid, std::process::id());
        let found = holder(format!("127.7.7.1:{by_tcp}:1")).unwrap();
        assert!(found.socket.is_open() && !found.is_docker());
        drop(tcp);
        assert!(!found.socket.is_open());
    }
}
