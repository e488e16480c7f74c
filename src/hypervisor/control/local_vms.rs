//! Finds the VMs of `run` and `record` by their names. They have no arbiter that would know where they are.
//!
//! Each holds an abstract Unix socket, whose name has the VM's name and its console port. Unlike a file, that is gone
//! with the process, and is seen only where its loopback addresses are.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{self, UnixDatagram};

use anyhow::bail;

const NAMESPACE: &str = "lockstep/";

fn prefix(name: &str) -> String {
    format!("{NAMESPACE}{:016x}/", xxhash_rust::xxh3::xxh3_64(name.as_bytes()))
}

/// The address at which this host reaches a console port.
pub fn reachable(mut console: SocketAddr) -> SocketAddr {
    if console.ip().is_unspecified() {
        console.set_ip(if console.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }
    console
}

/// Lets [`find`] find this VM for as long as the result lives. Without it, the VM still has its address.
pub fn announce(name: &str, console: SocketAddr) -> Option<UnixDatagram> {
    let console = reachable(console);
    UnixDatagram::bind_addr(&net::SocketAddr::from_abstract_name(format!("{}{console}", prefix(name))).ok()?).ok()
}

/// The console ports in the names with this prefix. Anybody can announce a VM, so those of other users do not count.
fn announced(prefix: &str) -> Vec<String> {
    let (sockets, prefix) = (std::fs::read("/proc/net/unix").unwrap_or_default(), format!(" @{prefix}"));
    let sockets = String::from_utf8_lossy(&sockets);
    let announced = sockets.lines().filter_map(|line| line.split_once(&prefix)?.1.rsplit('/').next()?.parse().ok());
    let own = announced
        .filter(|&console| lockstep_transport::listening_user(console) == Some(nix::unistd::geteuid().as_raw()));
    own.map(|console: SocketAddr| console.to_string()).collect()
}

/// The console ports of all VMs of this user.
pub fn all() -> Vec<String> {
    announced(NAMESPACE)
}

/// The console port of this user's VM with this name.
pub fn find(name: &str) -> anyhow::Result<Option<String>> {
    let mut own = announced(&prefix(name));
    if own.len() > 1 {
        bail!("several VMs here are called `{name}`: use one of their addresses, {}", own.join(" or "));
    }
    Ok(own.pop())
}
