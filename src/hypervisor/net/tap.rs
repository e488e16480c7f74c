//! A TAP device: a network interface of the host whose other end is a file. Each write to the file is a frame that the
//! interface receives, and each read returns a frame that the interface sent. Each frame follows its virtio-net header.

use std::fs::{File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::sync::Arc;

use lockstep_machine::machine::packets::{HEADER, Offloads, Packets};
use nix::errno::Errno;
use nix::libc;
use nix::net::if_::{InterfaceFlags, if_nametoindex};

const DEVICE: &str = "/dev/net/tun";
/// After a frame of this many bytes, the next one is read without a copy.
const LONG_BYTES: usize = 16 << 10;

mod ioctl {
    use nix::libc;

    nix::ioctl_write_ptr_bad!(
        /// Attaches the file to the named interface.
        set_interface, libc::TUNSETIFF, libc::ifreq
    );
    nix::ioctl_write_ptr_bad!(
        /// Sets the length of the header before each frame.
        set_header_size, libc::TUNSETVNETHDRSZ, libc::c_int
    );
    nix::ioctl_write_int_bad!(
        /// Sets which offloads the reader accepts in the frames that it reads.
        set_offload, libc::TUNSETOFFLOAD
    );
    nix::ioctl_read_bad!(
        /// Reads the MTU of the named interface.
        get_mtu, libc::SIOCGIFMTU, libc::ifreq
    );
}

/// Why a TAP device cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TapError {
    /// Not a valid interface name, which has 1 to 15 bytes.
    #[error("`{0}` is not a valid name of a network interface")]
    Name(String),
    /// There is no such interface.
    #[error("there is no TAP device `{0}`: make it with `ip tuntap add {0} mode tap` and `ip link set {0} up`")]
    Absent(String),
    /// The kernel has no TAP support, or this process may not use it.
    #[error(
        "cannot open {DEVICE}: load the kernel module with `modprobe tun`, or give this process access to the device"
    )]
    NoDevice(#[source] io::Error),
    /// The device belongs to another user.
    #[error(
        "no permission to use the TAP device `{0}`: make it with `ip tuntap add {0} mode tap user USER`, or run as root"
    )]
    Permission(String),
    /// Another process uses the device. A TAP device has one user at a time.
    #[error("another process uses the TAP device `{0}`: every VM needs its own")]
    Busy(String),
    /// The interface is not a TAP device.
    #[error("`{0}` is not a TAP device with one queue: create one with `ip tuntap add NAME mode tap`")]
    NotTap(String),
    /// Another error.
    #[error("cannot configure the TAP device `{name}`")]
    Setup {
        /// The device.
        name: String,
        /// Why not.
        #[source]
        source: io::Error,
    },
}

/// An `ifreq` for the interface `name`. A name that is too long is cut off.
fn request_for(name: &str) -> libc::ifreq {
    // SAFETY: `ifreq` is plain old data, for which all zero bytes are a value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (to, &from) in request.ifr_name[..libc::IFNAMSIZ - 1].iter_mut().zip(name.as_bytes()) {
        *to = from as libc::c_char;
    }
    request
}

/// The MTU of the interface `name`, in bytes; `None` if there is no such interface.
pub fn mtu(name: &str) -> Option<u16> {
    let socket = UnixDatagram::unbound().ok()?;
    let mut request = request_for(name);
    // SAFETY: the socket is open, and the request an initialised `ifreq` with a name that ends in a zero byte.
    unsafe { ioctl::get_mtu(socket.as_raw_fd(), &mut request) }.ok()?;
    // SAFETY: the call succeeded, so the kernel has set this field.
    u16::try_from(unsafe { request.ifr_ifru.ifru_mtu }).ok()
}

/// An open TAP device. No other process can open it meanwhile.
pub struct Tap {
    file: Arc<File>,
    /// The last frame was long, so the next one probably is too.
    is_bulk: bool,
}

impl Tap {
    /// Opens the device `name`, which must exist. (The kernel would create a missing one, but without an address and a
    /// bridge.)
    pub fn open(name: &str) -> Result<Self, TapError> {
        let named = || name.to_owned();
        if name.is_empty() || name.len() >= libc::IFNAMSIZ || name.contains(['\0', '/', '%']) {
            return Err(TapError::Name(named()));
        }
        if_nametoindex(name).map_err(|_| TapError::Absent(named()))?;
        let tap = Self::attach(name, libc::IFF_TAP)?;
        if !is_up(name) {
            tracing::warn!("the TAP device {name} is down and passes no packets: `ip link set {name} up`");
        }
        Ok(tap)
    }

    /// The same, but a missing device is created, and lasts until it is closed. `mode`: `IFF_TAP`, or `IFF_TUN` for
    /// packets without an Ethernet header.
    pub(super) fn attach(name: &str, mode: libc::c_int) -> Result<Self, TapError> {
        let named = || name.to_owned();
        let file = OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(DEVICE);
        let file = file.map_err(TapError::NoDevice)?;
        let mut request = request_for(name);
        request.ifr_ifru.ifru_flags = (mode | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
        // SAFETY: the file is open. The request is an initialised `ifreq` with a name that ends in a zero byte, and the
        // kernel accesses it only during the call.
        unsafe { ioctl::set_interface(file.as_raw_fd(), &request) }.map_err(|error| match error {
            nix::Error::EPERM => TapError::Permission(named()),
            nix::Error::EBUSY => TapError::Busy(named()),
            nix::Error::EINVAL => TapError::NotTap(named()),
            other => TapError::Setup { name: named(), source: other.into() },
        })?;
        let setup = |error: nix::Error| TapError::Setup { name: named(), source: error.into() };
        // SAFETY: the file is an attached TAP device, and the kernel reads one integer.
        unsafe { ioctl::set_header_size(file.as_raw_fd(), &(HEADER as libc::c_int)) }.map_err(setup)?;
        let tap = Tap { file: Arc::new(file), is_bulk: false };
        tap.set_offloads(Offloads::default()).map_err(|source| TapError::Setup { name: named(), source })?;
        Ok(tap)
    }

    /// The open file.
    pub fn file(&self) -> Arc<File> {
        self.file.clone()
    }

    /// Sets which offloads the guest accepts in the frames that it receives. Without them, the kernel delivers frames
    /// of at most the link's MTU, with complete checksums.
    pub(crate) fn set_offloads(&self, offloads: Offloads) -> io::Result<()> {
        let checksum = if offloads.guest_csum { libc::TUN_F_CSUM } else { 0 };
        let segments = if offloads.guest_tso4 { libc::TUN_F_TSO4 } else { 0 };
        // SAFETY: the file is an attached TAP device, and the argument is a number.
        unsafe { ioctl::set_offload(self.file.as_raw_fd(), (checksum | segments) as libc::c_int) }?;
        Ok(())
    }

    /// Reads one frame with its header; `None`: none is available now.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        loop {
            match (&*self.file).read(buffer) {
                Ok(length) => return Ok(Some(length)),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(None),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Adds one frame to `packets`, which must have room for the longest. `false`: none is available now. Short frames
    /// pass through `buffer`, so that their batch stays small.
    pub(super) fn receive_into(&mut self, packets: &mut Packets, buffer: &mut [u8]) -> io::Result<bool> {
        let mut length = Ok(None);
        // A frame that is not added is not an Ethernet frame.
        packets.push_with(|bytes| {
            length = if self.is_bulk {
                self.append(bytes)
            } else {
                self.receive(buffer).inspect(|length| bytes.extend_from_slice(&buffer[..length.unwrap_or(0)]))
            };
            matches!(length, Ok(Some(_)))
        });
        Ok(length?.inspect(|length| self.is_bulk = *length >= LONG_BYTES).is_some())
    }

    /// Reads one frame to the end of a batch's bytes.
    fn append(&self, bytes: &mut Vec<u8>) -> io::Result<Option<usize>> {
        bytes.reserve_exact(Packets::MAX_BYTES.saturating_sub(bytes.len()));
        let room = bytes.spare_capacity_mut();
        // SAFETY: the file is open, and the kernel writes at most `room.len()` bytes.
        match Errno::result(unsafe { libc::read(self.file.as_raw_fd(), room.as_mut_ptr().cast(), room.len()) }) {
            Ok(length) => {
                let length = room.len().min(length as usize);
                // SAFETY: the kernel has written these bytes.
                unsafe { bytes.set_len(bytes.len() + length) };
                Ok(Some(length))
            }
            Err(Errno::EAGAIN) => Ok(None),
            Err(Errno::EINTR) => self.append(bytes),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes one frame with its header.
    pub fn send(&self, packet: &[u8]) -> io::Result<()> {
        loop {
            match (&*self.file).write(packet) {
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // A frame is written completely or not at all.
                result => return result.map(drop),
            }
        }
    }
}

/// Whether an error means that the device no longer exists, rather than that it refused a frame.
pub fn is_gone(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EBADFD | libc::EFAULT | libc::ENODEV))
}

/// Whether the interface is up. Used for a warning only, so if this is unknown, the answer is yes.
fn is_up(name: &str) -> bool {
    nix::ifaddrs::getifaddrs().map_or(true, |mut all| {
        all.find(|one| one.interface_name == name).is_none_or(|one| one.flags.contains(InterfaceFlags::IFF_UP))
    })
}
