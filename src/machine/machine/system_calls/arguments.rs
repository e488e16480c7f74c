//! The arguments of system calls as text. Their names in the kernel's table say most of what they mean.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use nix::fcntl::OFlag;
use nix::sys::mman::{MapFlags, ProtFlags};
use nix::sys::signal::Signal;

use super::Call;
use super::names::{self, Names};

/// The most bytes that are shown of a buffer.
const SHOWN: usize = 32;
/// The most elements that are shown of a list.
pub(super) const MOST: u64 = 16;

/// What an argument is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Form {
    /// A number or an address.
    Number,
    /// A signed number of 32 bits: a descriptor, or the number of a process.
    Signed,
    Octal,
    /// A string that ends with a zero.
    Text,
    /// A list of such strings.
    Texts,
    /// Bytes that the program gives. The next argument has their number.
    Given,
    /// Bytes that the call fills in. The result is their number.
    Filled,
    /// A list of buffers that the program gives. The next argument has their number.
    GivenList,
    OpenFlags,
    Protection,
    MapFlags,
    Signal,
    /// Seconds and nanoseconds.
    Time,
    /// An address that the program gives. The next argument has its length.
    Address,
    /// An address that the call fills in.
    FilledAddress,
    /// Two descriptors that the call fills in.
    Pair,
    /// The attributes of a file, which the call fills in.
    Attributes,
    /// One of these, by its number.
    Word(&'static [&'static str]),
    /// A number with one of these names.
    Named(Names),
    /// Bits with these names.
    Flags(Names),
    SocketKind,
    /// The name of a socket's option. The argument before has its level.
    Option,
    /// The value of an option that the program gives. The next argument has its length.
    GivenValue,
    /// The value of an option that the call fills in.
    FilledValue,
    /// The argument of an `ioctl`. The argument before has the request.
    Request,
    /// A list of buffers that the call fills in.
    FilledList,
    GivenMessage,
    FilledMessage,
    /// A list of messages. The next argument has their number.
    GivenMessages,
    FilledMessages,
}

/// What argument `name` of the system call `call` is.
fn form(call: &str, name: &str) -> Form {
    match (call, name) {
        ("splice" | "copy_file_range", "from" | "to") | ("sendfile", "out" | "in") => Form::Signed,
        (_, "descriptor" | "directory" | "from_directory" | "to_directory" | "id" | "process") => Form::Signed,
        ("exit" | "exit_group", "status") => Form::Signed,
        (_, "path" | "from" | "to") | ("memfd_create", "name") => Form::Text,
        ("execve" | "execveat", "arguments") => Form::Texts,
        ("write" | "pwrite64" | "sendto", "buffer") => Form::Given,
        ("read" | "pread64" | "recvfrom" | "getrandom" | "readlink" | "readlinkat" | "getcwd", "buffer") => {
            Form::Filled
        }
        ("writev" | "pwritev" | "pwritev2", "vector") => Form::GivenList,
        ("open" | "openat", "flags") => Form::OpenFlags,
        (_, "mode") => Form::Octal,
        (_, "protection") => Form::Protection,
        ("mmap", "flags") => Form::MapFlags,
        (_, "signal") => Form::Signal,
        ("nanosleep" | "clock_nanosleep", "time") => Form::Time,
        ("connect" | "bind" | "sendto", "address") => Form::Address,
        ("accept" | "accept4" | "recvfrom" | "getsockname" | "getpeername", "address") => Form::FilledAddress,
        ("pipe" | "pipe2" | "socketpair", "result") => Form::Pair,
        ("stat" | "lstat" | "fstat" | "newfstatat", "result") => Form::Attributes,
        ("lseek", "whence") => Form::Word(&["SEEK_SET", "SEEK_CUR", "SEEK_END", "SEEK_DATA", "SEEK_HOLE"]),
        ("epoll_ctl", "operation") => Form::Word(&["0", "EPOLL_CTL_ADD", "EPOLL_CTL_DEL", "EPOLL_CTL_MOD"]),
        ("rt_sigprocmask", "how") => Form::Word(&["SIG_BLOCK", "SIG_UNBLOCK", "SIG_SETMASK"]),
        ("shutdown", "how") => Form::Word(&["SHUT_RD", "SHUT_WR", "SHUT_RDWR"]),
        ("socket" | "socketpair", "family") => Form::Named(names::FAMILIES),
        ("socket" | "socketpair", "kind") => Form::SocketKind,
        ("accept4", "flags") => Form::Flags(names::SOCKET_FLAGS),
        ("setsockopt" | "getsockopt", "level") => Form::Named(names::LEVELS),
        ("setsockopt" | "getsockopt", "name") => Form::Option,
        ("setsockopt", "value") => Form::GivenValue,
        ("getsockopt", "value") => Form::FilledValue,
        ("ioctl", "request") => Form::Named(names::REQUESTS),
        ("ioctl", "argument") => Form::Request,
        ("readv" | "preadv" | "preadv2", "vector") => Form::FilledList,
        ("sendmsg", "message") => Form::GivenMessage,
        ("recvmsg", "message") => Form::FilledMessage,
        ("sendmmsg", "messages") => Form::GivenMessages,
        ("recvmmsg", "messages") => Form::FilledMessages,
        ("sendto" | "recvfrom" | "sendmsg" | "recvmsg" | "sendmmsg" | "recvmmsg", "flags") => {
            Form::Flags(names::MESSAGE_FLAGS)
        }
        _ => Form::Number,
    }
}

/// A small number in decimal, and anything else, such as an address, in hexadecimal.
pub(super) fn number(value: u64) -> String {
    match value as i64 {
        small @ -99_999..=99_999 => small.to_string(),
        _ => format!("{value:#x}"),
    }
}

/// The memory of the running program: reads at an address, and returns how many bytes could be read.
pub(super) struct Program<'a>(pub &'a dyn Fn(u64, &mut [u8]) -> usize);

impl Program<'_> {
    /// Argument number `index` as text; `None` if the call fills it in, or if its page is not in memory yet.
    pub fn given(&self, call: &Call, arguments: &[u64; 6], index: usize) -> Option<String> {
        let (value, next) = (arguments[index], arguments.get(index + 1).copied().unwrap_or(0));
        Some(match form(call.name, call.arguments[index]) {
            Form::Filled | Form::FilledAddress | Form::Pair | Form::Attributes => return None,
            Form::FilledValue | Form::Request | Form::FilledList => return None,
            Form::FilledMessage | Form::FilledMessages => return None,
            Form::Named(known) => names::name(known, value as u32),
            Form::Flags(known) => names::flags(known, value as u32),
            Form::SocketKind => {
                let kind = names::name(names::SOCKET_KINDS, value as u32 & 0xf);
                match value as u32 & !0xf {
                    0 => kind,
                    flags => format!("{kind}|{}", names::flags(names::SOCKET_FLAGS, flags)),
                }
            }
            Form::Option => names::name(names::options(arguments[index - 1] as u32), value as u32),
            Form::GivenValue => self.value(value, next & 0xffff_ffff)?,
            Form::GivenMessage => self.message(value, u64::MAX, false)?,
            Form::GivenMessages => self.messages(value, next & 0xffff_ffff, false),
            Form::Number => number(value),
            Form::Signed if value as i32 == nix::libc::AT_FDCWD => "AT_FDCWD".into(),
            Form::Signed => (value as i32).to_string(),
            Form::Octal => format!("0{:o}", value as u32),
            Form::Text => self.text(value)?,
            Form::Texts => {
                let addresses =
                    (0..MOST).map_while(|at| self.word(value.wrapping_add(8 * at)).filter(|&address| address != 0));
                format!("[{}]", addresses.map_while(|address| self.text(address)).collect::<Vec<_>>().join(", "))
            }
            Form::Given => self.bytes(value, next)?,
            Form::GivenList => self.buffers(value, next, u64::MAX),
            Form::OpenFlags => {
                let flags = OFlag::from_bits_truncate(value as i32);
                let access = ["O_RDONLY", "O_WRONLY", "O_RDWR", "O_ACCMODE"][value as usize & 3];
                names(Some(access), (flags - OFlag::O_ACCMODE).iter_names().map(|(name, _)| name))
            }
            Form::Protection if value == 0 => "PROT_NONE".into(),
            Form::Protection => {
                names(None, ProtFlags::from_bits_truncate(value as i32).iter_names().map(|(name, _)| name))
            }
            Form::MapFlags => {
                names(None, MapFlags::from_bits_truncate(value as i32).iter_names().map(|(name, _)| name))
            }
            Form::Signal => Signal::try_from(value as i32).map_or_else(|_| number(value), |signal| signal.to_string()),
            Form::Time => match (self.word(value), self.word(value.wrapping_add(8))) {
                (Some(seconds), Some(ns)) => format!("{seconds}.{ns:09} s"),
                _ => number(value),
            },
            Form::Address => self.address(value, next),
            Form::Word(words) => words.get(value as usize).map_or_else(|| number(value), |word| (*word).into()),
        })
    }

    /// Argument number `index` as text, after the call.
    pub fn filled(&self, call: &Call, arguments: &[u64; 6], index: usize, result: u64) -> String {
        let (value, next) = (arguments[index], arguments.get(index + 1).copied().unwrap_or(0));
        let text = match form(call.name, call.arguments[index]) {
            _ if value == 0 => return "NULL".into(),
            Form::Text | Form::Given | Form::GivenValue | Form::GivenMessage => self.given(call, arguments, index),
            _ if (-4095..0).contains(&(result as i64)) => None,
            Form::Filled => self.bytes(value, result),
            Form::FilledList => Some(self.buffers(value, next, result)),
            Form::FilledValue => self.int(next).and_then(|length| self.value(value, length as u64)),
            Form::FilledMessage => self.message(value, result, true),
            Form::FilledMessages => Some(self.messages(value, result, true)),
            Form::Request => self.request(arguments[index - 1] as u32, value),
            Form::FilledAddress => self.word(next).map(|length| self.address(value, length & 0xffff_ffff)),
            Form::Pair => self.word(value).map(|pair| format!("[{}, {}]", pair as i32, (pair >> 32) as i32)),
            Form::Attributes => {
                self.word(value.wrapping_add(24)).zip(self.word(value.wrapping_add(48))).map(|(mode, size)| {
                    /// Offsets 24 and 48 of Linux's `struct stat` are `st_mode` and `st_size`.
                    const MODE: u32 = 0o177_777;
                    format!("{{st_mode=0{:o}, st_size={size}}}", mode as u32 & MODE)
                })
            }
            _ => None,
        };
        text.unwrap_or_else(|| format!("{value:#x}"))
    }

    /// The first `length` bytes of a list of buffers.
    pub(super) fn buffers(&self, list: u64, count: u64, mut length: u64) -> String {
        let buffers = (0..count.min(MOST)).map_while(|at| {
            let buffer = list.checked_add(16 * at)?;
            let bytes = self.word(buffer.wrapping_add(8))?.min(length);
            length -= bytes;
            self.bytes(self.word(buffer)?, bytes)
        });
        format!("[{}]", buffers.collect::<Vec<_>>().join(", "))
    }

    /// The value of an option: most are one number.
    pub(super) fn value(&self, address: u64, length: u64) -> Option<String> {
        if length == 4 { self.int(address).map(|number| format!("[{number}]")) } else { self.bytes(address, length) }
    }

    /// What the argument of an `ioctl` points to.
    fn request(&self, request: u32, address: u64) -> Option<String> {
        /// The requests for a network interface, which begin with its name.
        const INTERFACE: std::ops::Range<u64> = nix::libc::SIOCGIFFLAGS..0x8950;
        match u64::from(request) {
            nix::libc::TIOCGWINSZ | nix::libc::TIOCSWINSZ => {
                self.int(address).map(|size| format!("{{rows={}, columns={}}}", size as u16, (size >> 16) as u16))
            }
            request if INTERFACE.contains(&request) => self.text(address).map(|name| format!("{{{name}}}")),
            _ if names::NUMBER_REQUESTS.iter().any(|(known, _)| *known == request) => self.value(address, 4),
            _ => None,
        }
    }

    pub(super) fn int(&self, address: u64) -> Option<i32> {
        let mut bytes = [0; 4];
        (self.0(address, &mut bytes) == 4).then(|| i32::from_le_bytes(bytes))
    }

    pub(super) fn word(&self, address: u64) -> Option<u64> {
        let mut bytes = [0; 8];
        (self.0(address, &mut bytes) == 8).then(|| u64::from_le_bytes(bytes))
    }

    /// The string at an address.
    fn text(&self, address: u64) -> Option<String> {
        let mut bytes = vec![0; nix::libc::PATH_MAX as usize];
        let read = self.0(address, &mut bytes);
        let length = bytes[..read].iter().position(|&byte| byte == 0)?;
        Some(format!("\"{}\"", bytes[..length].escape_ascii()))
    }

    /// The first of `length` bytes.
    fn bytes(&self, address: u64, length: u64) -> Option<String> {
        let mut bytes = [0; SHOWN];
        let shown = length.min(SHOWN as u64) as usize;
        let more = if length > SHOWN as u64 { "..." } else { "" };
        let whole = self.0(address, &mut bytes[..shown]) == shown;
        whole.then(|| format!("\"{}\"{more}", bytes[..shown].escape_ascii()))
    }

    /// The address of a socket.
    pub(super) fn address(&self, address: u64, length: u64) -> String {
        let mut bytes = [0; 110];
        let length = length.min(bytes.len() as u64) as usize;
        let read = self.0(address, &mut bytes[..length]);
        let port = u16::from_be_bytes([bytes[2], bytes[3]]);
        let ip = match (u16::from_le_bytes([bytes[0], bytes[1]]), read) {
            (1, 3..) => {
                let name = &bytes[2..read];
                let end = name.iter().skip(1).position(|&byte| byte == 0).map_or(name.len(), |end| end + 1);
                return format!("{{AF_UNIX, \"{}\"}}", name[..end].escape_ascii());
            }
            (2, 8..) => IpAddr::from(Ipv4Addr::from(*bytes[4..].first_chunk::<4>().expect("four bytes"))),
            (10, 24..) => IpAddr::from(Ipv6Addr::from(*bytes[8..].first_chunk::<16>().expect("sixteen bytes"))),
            _ => return number(address),
        };
        format!("{{{}}}", SocketAddr::new(ip, port))
    }
}

/// The names of flags, with `|` in between.
fn names(first: Option<&'static str>, others: impl Iterator<Item = &'static str>) -> String {
    first.into_iter().chain(others).collect::<Vec<_>>().join("|")
}

#[cfg(test)]
mod tests {
    use super::super::CALLS;
    use super::*;

    #[test]
    fn a_program_can_give_any_address() {
        let read = |_, bytes: &mut [u8]| {
            bytes.fill(0xff);
            bytes.len()
        };
        for value in [8, 32, 64].map(|below: u64| below.wrapping_neg()) {
            for call in CALLS {
                for index in 0..call.arguments.len() {
                    Program(&read).given(call, &[value; 6], index);
                    Program(&read).filled(call, &[value; 6], index, 0);
                    Program(&read).filled(call, &[value; 6], index, 1 << 40);
                }
            }
        }
    }
}
