//! Captures all frames from the guest's network card at the switch, in the order in which the switch received them. One
//! packet socket listens on all ports, so the kernel gives all frames one order.

use std::mem::size_of;
use std::os::fd::{AsRawFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use lockstep_testbed::site::{MAC, Site, guests_port};
use nix::libc;
use nix::sys::socket::{AddressFamily, LinkAddr, SockFlag, SockType, recvfrom, setsockopt, socket, sockopt};
use nix::sys::time::TimeVal;

/// A frame of the guest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heard {
    /// The host that sent it: 0 is host a, 1 is host b, and so on.
    pub side: usize,
    /// When the capture received it.
    pub at: Instant,
    /// Its EtherType.
    pub kind: u16,
}

/// The EtherTypes of ARP and RARP.
pub const ANNOUNCEMENTS: [u16; 2] = [0x0806, 0x8035];

/// A running capture.
pub struct Capture {
    heard: Arc<Mutex<Vec<Heard>>>,
    over: Arc<AtomicBool>,
    socket: Arc<OwnedFd>,
    thread: Option<JoinHandle<()>>,
}

/// Accepts only frames from [`MAC`], and only their first bytes.
fn filter_for_the_guest(socket: &OwnedFd) {
    let mac: Vec<u8> = MAC.split(':').map(|byte| u8::from_str_radix(byte, 16).expect("a byte")).collect();
    let word = |bytes: &[u8]| bytes.iter().fold(0, |word, &byte| word << 8 | u32::from(byte));
    let step = |code, jt, jf, k| libc::sock_filter { code, jt, jf, k };
    // Load bytes 6 to 9 and 10 to 11 of the frame, compare each, return the length to keep.
    let mut program = [
        step(0x20, 0, 0, 6),
        step(0x15, 0, 3, word(&mac[..4])),
        step(0x28, 0, 0, 10),
        step(0x15, 0, 1, word(&mac[4..])),
        step(0x06, 0, 0, 64),
        step(0x06, 0, 0, 0),
    ];
    let filter = libc::sock_fprog { len: program.len() as u16, filter: program.as_mut_ptr() };
    // SAFETY: the kernel reads a `sock_fprog` of the given length and the program that it points to. Both exist during
    // the call.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_ATTACH_FILTER,
            (&raw const filter).cast(),
            size_of::<libc::sock_fprog>() as u32,
        )
    };
    assert_eq!(result, 0, "a packet filter: {}", std::io::Error::last_os_error());
}

fn listen_on_all_ports(socket: &OwnedFd) {
    let address = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: (libc::ETH_P_ALL as u16).to_be(),
        sll_ifindex: 0,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 0,
        sll_addr: [0; 8],
    };
    // SAFETY: the kernel reads an address of the given length, which exists during the call.
    let result = unsafe { libc::bind(socket.as_raw_fd(), (&raw const address).cast(), size_of_val(&address) as u32) };
    assert_eq!(result, 0, "a packet socket is bound: {}", std::io::Error::last_os_error());
}

/// The number of frames that were dropped because the socket's buffer was full.
fn missed(socket: &OwnedFd) -> u32 {
    let mut statistics = libc::tpacket_stats { tp_packets: 0, tp_drops: 0 };
    let mut length = size_of::<libc::tpacket_stats>() as u32;
    // SAFETY: the kernel writes at most `length` bytes, which is the size of the value behind the pointer.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut statistics).cast(),
            &raw mut length,
        )
    };
    assert_eq!(result, 0, "a packet socket's statistics: {}", std::io::Error::last_os_error());
    statistics.tp_drops
}

impl Capture {
    /// Starts a capture at the site's switch, of the first `hosts` hosts.
    #[track_caller]
    pub fn on(site: &Site, hosts: usize) -> Capture {
        let (socket, ports) = site
            .switch()
            .within(|| {
                // Without a protocol it receives nothing, while its buffer is small and it has no filter.
                let socket = socket(AddressFamily::Packet, SockType::Raw, SockFlag::SOCK_CLOEXEC, None)
                    .expect("root may listen to packets");
                let port =
                    |host| nix::net::if_::if_nametoindex(guests_port(host).as_str()).expect("the switch has its ports");
                (socket, (0..hosts).map(port).collect::<Vec<_>>())
            })
            .unwrap();
        setsockopt(&socket, sockopt::RcvBufForce, &(64 << 20)).expect("root may have a large buffer");
        // The timeout lets the thread notice the end of the capture.
        setsockopt(&socket, sockopt::ReceiveTimeout, &TimeVal::new(0, 50_000)).expect("a socket takes options");
        filter_for_the_guest(&socket);
        listen_on_all_ports(&socket);
        let (heard, over, socket) =
            (Arc::<Mutex<Vec<Heard>>>::default(), Arc::<AtomicBool>::default(), Arc::new(socket));
        let listening = (heard.clone(), over.clone(), socket.clone());
        let thread = std::thread::spawn(move || {
            let (heard, over, socket) = listening;
            let mut frame = [0; 64];
            // Read once more after the end, for the last frames.
            let mut last = false;
            while !last {
                last = over.load(Ordering::Acquire);
                while let Ok((length, Some(from))) = recvfrom::<LinkAddr>(socket.as_raw_fd(), &mut frame) {
                    let side = ports.iter().position(|&port| port as usize == from.ifindex());
                    let outgoing = from.pkttype() == libc::PACKET_OUTGOING;
                    if let (Some(side), false, 14..) = (side, outgoing, length) {
                        let kind = u16::from_be_bytes([frame[12], frame[13]]);
                        lock(&heard).push(Heard { side, at: Instant::now(), kind });
                    }
                }
            }
        });
        Capture { heard, over, socket, thread: Some(thread) }
    }

    /// The frames so far.
    pub fn heard(&self) -> Vec<Heard> {
        lock(&self.heard).clone()
    }

    /// The number of frames from a host so far.
    pub fn count(&self, side: usize) -> usize {
        lock(&self.heard).iter().filter(|heard| heard.side == side).count()
    }

    /// Ends the capture and returns all frames. Checks that no frame was missed, and that none came from `a` after the
    /// first one from `b`.
    #[track_caller]
    pub fn one_after_the_other(self) -> Vec<Heard> {
        let heard = self.everything();
        let first_of_b = heard.iter().position(|heard| heard.side == 1).unwrap_or(heard.len());
        let late: Vec<String> = heard[first_of_b..]
            .iter()
            .filter(|late| late.side == 0)
            .map(|late| format!("{:?} later, type {:04x}", late.at - heard[first_of_b].at, late.kind))
            .collect();
        assert!(late.is_empty(), "{} frames from a after the first one from b: {late:?}", late.len());
        heard
    }

    /// Ends the capture and returns all frames. Checks that none was missed.
    #[track_caller]
    pub fn everything(mut self) -> Vec<Heard> {
        self.end();
        assert_eq!(missed(&self.socket), 0, "frames were missed");
        self.heard()
    }

    fn end(&mut self) {
        self.over.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.join().expect("listening does not panic");
        }
    }
}

/// The time between the last frame of a and the first frame of b.
pub fn silence(heard: &[Heard]) -> Option<Duration> {
    let first = heard.iter().position(|heard| heard.side == 1)?;
    let last = heard[..first].last()?;
    Some(heard[first].at - last.at)
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn lock(heard: &Mutex<Vec<Heard>>) -> MutexGuard<'_, Vec<Heard>> {
    heard.lock().unwrap_or_else(PoisonError::into_inner)
}
