//! An address of the guest's own, beside its [user-mode networking](super::user).
//!
//! ```text
//!  the guest ◄─► output gate ◄─► switch ◄─► entries, router, gateway
//!                                  └─► filter ◄─► packet socket ◄─► the host's interface ◄─► LAN
//!                                        └──────► TAP device ◄─► this host itself
//! ```
//!
//! A routed address has only a TAP device, which its agent creates.
//!
//! | module | purpose |
//! | --- | --- |
//! | `interface` | finds the host's interface, and says why it will not do |
//! | `packet_socket` | sends and receives there, with the guest's Ethernet address |
//! | `probe` | asks the LAN whether it carries such frames, and whether an address is free |
//! | `filter` | which frames may pass |
//! | `flooded` | keeps the segments that reach a backup just before its takeover |
//! | `host_route` | lets the live host reach its own guest |

mod filter;
pub(super) mod flooded;
mod host_route;
mod interface;
mod packet_socket;
mod probe;

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::Thread;
use std::time::Duration;

use anyhow::Context;
use lockstep_machine::machine::packets::{HEADER, Offloads, Packets};
use nix::errno::Errno;
use nix::libc;

use self::filter::Filter;
use self::host_route::HostRoute;
pub use self::interface::{ALTERNATIVES, Interface};
use self::packet_socket::PacketSocket;
use super::link::{Handle, LinkError, Medium, Sent};
use super::port::lock;
use super::tap::Tap;

/// Time between two looks at the interface and at the host's route.
const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(250);

/// The devices behind a guest's address.
pub struct Lan {
    /// `None`: the address comes from DHCP.
    pub(super) fixed: Option<Ipv4Addr>,
    /// `None`: the address is routed.
    uplink: Option<(Interface, PacketSocket)>,
    tap: Tap,
    tap_name: String,
    readiness: Arc<File>,
    filter: Mutex<Option<Filter>>,
    maintenance: OnceLock<Thread>,
}

/// A file that is readable when one of these is.
fn any_readable<'a>(files: impl Iterator<Item = BorrowedFd<'a>>) -> io::Result<File> {
    // SAFETY: the descriptor is new, so nothing else owns it.
    let epoll = unsafe { File::from_raw_fd(Errno::result(libc::epoll_create1(libc::EPOLL_CLOEXEC))?) };
    for file in files {
        let mut event = libc::epoll_event { events: libc::EPOLLIN as u32, u64: 0 };
        // SAFETY: both descriptors are open, and the kernel copies the event.
        Errno::result(unsafe {
            libc::epoll_ctl(epoll.as_raw_fd(), libc::EPOLL_CTL_ADD, file.as_raw_fd(), &mut event)
        })?;
    }
    Ok(epoll)
}

impl Lan {
    /// Attaches to an interface of this host. This needs root.
    pub fn open(fixed: Option<Ipv4Addr>, interface: Interface) -> anyhow::Result<Self> {
        interface.check_foreign_frames()?;
        let socket = PacketSocket::open(&interface.name)?;
        let tap_name = format!("lslan{}", std::process::id());
        let tap = Tap::attach(&tap_name)?;
        host_route::set_up(&tap_name, &interface).with_context(|| format!("cannot set up the device {tap_name}"))?;
        Self::new(fixed, Some((interface, socket)), tap, tap_name)
    }

    /// Attaches to the TAP device of a routed address.
    pub fn routed(fixed: Option<Ipv4Addr>, device: &str) -> anyhow::Result<Self> {
        Self::new(fixed, None, Tap::open(device)?, device.into())
    }

    fn new(
        fixed: Option<Ipv4Addr>,
        uplink: Option<(Interface, PacketSocket)>,
        tap: Tap,
        tap_name: String,
    ) -> anyhow::Result<Self> {
        // Only lockstep's own kernel has such an address, and it takes all offloads.
        tap.set_offloads(Offloads { guest_csum: true, guest_tso4: true })?;
        let readiness =
            any_readable(uplink.iter().map(|(_, socket)| socket.as_fd()).chain([tap.file().as_fd()]))?.into();
        let (filter, maintenance) = Default::default();
        Ok(Lan { fixed, uplink, tap, tap_name, readiness, filter, maintenance })
    }

    /// Begins to pass the frames of this guest.
    pub(super) fn adopt(&self, mac: [u8; 6]) -> io::Result<()> {
        let mut filter = lock(&self.filter);
        if filter.as_ref().is_none_or(|filter| filter.mac != mac) {
            self.uplink.iter().try_for_each(|(_, socket)| socket.listen_as(mac))?;
            *filter = Some(Filter::new(mac, self.fixed));
        }
        Ok(())
    }

    /// The guest's address, as far as this host has seen it.
    pub(super) fn address(&self) -> Option<Ipv4Addr> {
        lock(&self.filter).as_ref()?.address
    }

    /// Starts the thread that follows the interface, and keeps the host's route while it `may_send`. Both may wait for
    /// the host's kernel, which heartbeats must not. It ends when `may_send` returns `None`.
    pub(super) fn maintain(self: &Arc<Self>, may_send: impl Fn() -> Option<bool> + Send + 'static) -> io::Result<()> {
        let lan = self.clone();
        let maintain = move || {
            let Some((interface, socket)) = &lan.uplink else { return };
            let mut route = HostRoute::new(&lan.tap_name, &interface.name);
            while let Some(may_send) = may_send() {
                socket.follow_interface();
                route.lead_to(lan.address().filter(|_| may_send));
                std::thread::park_timeout(MAINTENANCE_INTERVAL);
            }
        };
        if self.maintenance.get().is_none() {
            _ = self.maintenance.set(std::thread::Builder::new().name("lan".into()).spawn(maintain)?.thread().clone());
        }
        Ok(())
    }

    /// Has that thread look at once.
    pub(super) fn has_changed(&self) {
        self.maintenance.get().into_iter().for_each(Thread::unpark);
    }

    fn send(&self, packet: &[u8]) -> io::Result<()> {
        let frame = &packet[HEADER..];
        let address = self.address();
        if !lock(&self.filter).as_mut().is_some_and(|filter| filter.lets_out(frame)) {
            return Err(io::ErrorKind::PermissionDenied.into());
        } else if address != self.address() {
            self.has_changed();
        }
        match &self.uplink {
            Some((interface, socket)) if frame[..6] != interface.mac => {
                // No switch returns a frame to the port from which it came.
                if filter::is_arp(frame) && frame[0] & 1 != 0 {
                    _ = self.tap.send(packet);
                }
                socket.send(packet)
            }
            Some(_) | None => self.tap.send(packet),
        }
    }
}

/// A [`Lan`] as the link of a port, with a buffer for the longest frame.
pub(super) struct LanLink(pub Arc<Lan>, pub Box<[u8]>);

impl Medium for LanLink {
    fn handle(&self) -> Handle {
        Handle::Tap(self.0.readiness.clone())
    }

    fn receive(&mut self, packets: &mut Packets, most: usize) -> Result<bool, LinkError> {
        let (LanLink(lan, buffer), mut may_have_more) = (self, [true; 2]);
        // Both take turns. Dropped frames count too, or a flood of them would keep this thread.
        for source in (0..most.saturating_sub(packets.len())).map(|turn| turn % 2) {
            if !packets.has_room(buffer.len()) || may_have_more == [false; 2] {
                break;
            }
            let length = match source {
                _ if !may_have_more[source] => continue,
                0 => lan.uplink.as_ref().and_then(|(_, socket)| socket.receive(buffer)),
                _ => lan.tap.receive(buffer).unwrap_or(None),
            };
            may_have_more[source] = length.is_some();
            let packet = &buffer[..length.unwrap_or(0)];
            if packet.get(HEADER..).zip(lock(&lan.filter).as_ref()).is_some_and(|(frame, filter)| filter.lets_in(frame))
            {
                packets.push(packet);
            }
        }
        Ok(may_have_more != [false; 2])
    }

    /// A full queue drops the frame, because lockstep's own networks must not wait for the LAN.
    fn send(&mut self, packets: &Packets, from: usize) -> Result<Sent, LinkError> {
        Ok(if packets.get(from).is_some_and(|packet| self.0.send(packet).is_err()) {
            Sent::Refused
        } else {
            Sent::Left(1)
        })
    }
}
