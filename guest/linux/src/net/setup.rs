//! Prepares the network for the first program: the card's address, the name servers, and the machine's own name.

use alloc::format;
use alloc::rc::{Rc, Weak};
use alloc::string::String;
use alloc::vec::Vec;
use core::net::{IpAddr, Ipv4Addr};
use core::sync::atomic::{AtomicBool, Ordering::Relaxed};

use linux_raw_sys::general::O_RDWR;
use lockstep_inet::{Lease, Members, Protocol, lan};
use lockstep_runtime::single::Single;
use lockstep_runtime::{Args, report};

use super::names;
use super::network::{self, call, inspect};
use crate::errno::{self, Answer, EBUSY, EEXIST, EFBIG, EINVAL, ENOENT};
use crate::fs::files::{Open, Regular};
use crate::fs::{Change, Context, Dentry, Node, mode};
use crate::memory::user;
use crate::process::namespace;
use crate::process::thread::Thread;
use crate::{clock, paths, sched};

/// How long the program waits for a DHCP server. Servers take up to 3 s to check that an address is free.
const DHCP_WAIT_S: u64 = 5;
/// How much longer it waits on a LAN. After a power failure, the router may boot later than the hosts.
const LAN_WAIT_S: u64 = 300;
/// The most bytes of `/etc/hosts` that are read.
const MAX_HOSTS_BYTES: u64 = 64 << 10;

/// The addresses of lockstep's networks between VMs. A real network may use them too, but not with this router.
const MEMBERS: Members = Members { network: Ipv4Addr::new(198, 18, 128, 0), prefix: 17, router: lan::GATEWAY };

/// The settings of the kernel's command line.
#[derive(Clone, Default)]
struct Settings {
    address: Option<&'static str>,
    gateway: Option<&'static str>,
    name_servers: Vec<&'static str>,
    domains: Vec<&'static str>,
}

static SETTINGS: Single<Option<Settings>> = Single::new(None);
/// The leased address that was last reported.
static ADOPTED: Single<Option<Ipv4Addr>> = Single::new(None);
/// Whether programs must not start yet.
static AWAITS_LEASE: AtomicBool = AtomicBool::new(false);

/// A line in a container's `/etc/hosts` that is to have the card's address.
struct OwnName {
    file: Weak<dyn Node>,
    address: IpAddr,
    name: String,
}

static OWN_NAMES: Single<Vec<OwnName>> = Single::new(Vec::new());

fn values(args: &Args, name: &'static str) -> impl Iterator<Item = &'static str> + use<> {
    let settings = args.line().split_ascii_whitespace().take_while(|word| *word != "--");
    settings.filter_map(move |word| word.strip_prefix(name))
}

/// Reads `inner=`, `lan_mtu=`, `lan_name=` and any number of `open=PROTOCOL[4|6]:PORT:TARGET:COUNT`.
fn lan_settings(args: &Args) -> Option<lan::Settings> {
    let mut ports = alloc::collections::BTreeMap::new();
    for range in values(args, "open=") {
        let mut fields = range.split(':');
        let name = fields.next()?;
        let [port, target, count] = core::array::from_fn(|_| fields.next()?.parse::<u16>().ok());
        let protocol = if name.starts_with("udp") { Protocol::Udp } else { Protocol::Tcp };
        for is_v4 in [true, false].into_iter().filter(|&is_v4| !name.ends_with(if is_v4 { '6' } else { '4' })) {
            let outer = (port?..=u16::MAX).map(|port| (protocol, is_v4, port));
            ports.extend(outer.zip(target?..=u16::MAX).take(count?.into()));
        }
    }
    let [inner, mtu, name] = ["inner=", "lan_mtu=", "lan_name="].map(|name| values(args, name).next());
    Some(lan::Settings { inner: inner?.parse().ok()?, mtu: mtu?.parse().ok()?, ports, name: name?.into() })
}

impl Settings {
    /// Reads `ip=`, `gw=` and any number of `dns=` and `search=`.
    fn new(args: &Args) -> Self {
        let values = |name| values(args, name);
        Settings {
            address: values("ip=").next().filter(|address| *address != "dhcp"),
            gateway: values("gw=").next(),
            name_servers: values("dns=").collect(),
            domains: values("search=").collect(),
        }
    }

    fn fixed(&self, address: &str) -> Option<(Ipv4Addr, u8, Option<Ipv4Addr>)> {
        let (ip, prefix) = address.split_once('/')?;
        let gateway = self.gateway.map(str::parse).transpose().ok()?;
        Some((ip.parse().ok()?, prefix.parse().ok().filter(|&prefix| prefix <= 32)?, gateway))
    }
}

/// Starts the stack and the card. Must be called before the scheduler polls them.
pub fn init(args: &Args) {
    network::init();
    if let Some(settings) = lan_settings(args) {
        inspect(|stack| {
            stack.join_lan(settings);
            stack.set_members(MEMBERS);
        });
    }
    if args.setting("clients").is_some() {
        // Only the entries of published ports are believed. Nobody else gets the answers to their addresses.
        inspect(|stack| stack.trust_proxies(|ip| matches!(ip, IpAddr::V4(ip) if ip.octets()[..2] == [198, 19])));
    }
    *SETTINGS.borrow_mut() = Some(Settings::new(args));
}

/// Must be called from the first thread while it is root, because it waits and writes to `/etc`.
pub fn set_up(root: &Rc<Dentry>) -> Answer<()> {
    let settings = SETTINGS.borrow_mut().clone().unwrap_or_default();
    match settings.address {
        _ if inspect(|stack| stack.interface().is_none()) => {}
        Some(address) => {
            let wrong = || report!("linux: ip= and gw= must be like 10.9.0.2/24 and 10.9.0.1");
            let (ip, prefix, gateway) = settings.fixed(address).ok_or(EINVAL).inspect_err(|_| wrong())?;
            call(|stack| stack.configure(ip, prefix, gateway));
            if gateway == Some(MEMBERS.router) && MEMBERS.contain(ip.into()) {
                call(|stack| stack.set_members(MEMBERS));
            }
        }
        None => {
            call(|stack| stack.start_dhcp());
            if let Some(lease) = next_lease(Some(DHCP_WAIT_S)) {
                adopt(&lease);
            } else if inspect(|stack| stack.lan().is_some()) {
                report!("linux: no lease from a DHCP server yet; waiting for up to {LAN_WAIT_S} s");
                AWAITS_LEASE.store(true, Relaxed);
            } else {
                report!(
                    "linux: no DHCP server has answered in {DHCP_WAIT_S} s; starting without an IPv4 address (see ip=)"
                );
            }
            Thread::kernel(Context::at(root), follow_leases);
        }
    }
    Ok(())
}

/// Writes the name servers and the own names to the running container's `/etc`. `neighbours`: the names of the other
/// containers. `hosts`: more names, each as `NAME=ADDRESS`. `domains` replace the machine's search domains. Like
/// [`set_up`], it must be called as root.
pub fn write_files(neighbours: &[Vec<u8>], hosts: &[Vec<u8>], domains: &[Vec<u8>]) {
    let settings = SETTINGS.borrow_mut().clone().unwrap_or_default();
    if !settings.name_servers.is_empty() {
        let mut domains = Vec::from_iter(domains.iter().map(|domain| user::text(domain)));
        if domains.is_empty() {
            domains.extend(settings.domains.iter().map(|&domain| domain.into()));
        }
        domains.retain(|domain| domain != ".");
        // A neighbour's name comes before the same name in a search domain.
        let search = format!("{}\noptions ndots:0", domains.join(" "));
        set_name_servers(&settings.name_servers, Some(search.as_str()).filter(|_| !domains.is_empty()));
    } else if let Some(lease) = inspect(|stack| stack.lease().cloned()) {
        use_name_servers_of(&lease);
    }
    warn("/etc/hosts", add_own_names(neighbours, hosts));
}

/// Names the machine, also in `/etc/hostname`. Like [`set_up`], it must be called as root.
pub fn set_host_name(name: &[u8]) {
    names::HOST.set(name);
    warn("/etc/hostname", replace(b"/etc/hostname", &format!("{}\n", user::text(name))));
}

/// Whether [`await_lease`] would wait.
pub fn awaits_lease() -> bool {
    AWAITS_LEASE.load(Relaxed)
}

/// Waits until programs may start, because many look for their address only once. A signal ends the wait.
pub fn await_lease() -> Answer<()> {
    sched::wait(&[&network::readdressed()], None, || (!awaits_lease()).then_some(())).map(drop)
}

/// Waits for a lease of another address than the adopted one.
fn next_lease(timeout_s: Option<u64>) -> Option<Lease> {
    let deadline_ns = timeout_s.map(|seconds| clock::now_ns() + seconds * 1_000_000_000);
    let lease = || inspect(|stack| stack.lease().cloned()).filter(|it| *ADOPTED.borrow_mut() != Some(it.address));
    sched::wait(&[&network::readdressed()], deadline_ns, lease).ok().flatten()
}

fn adopt(lease: &Lease) {
    *ADOPTED.borrow_mut() = Some(lease.address);
    let is_named = SETTINGS.borrow_mut().as_ref().is_some_and(|settings| !settings.name_servers.is_empty());
    if !is_named {
        use_name_servers_of(lease);
    }
    // A write may wait for the disk, while another container adds its names.
    let mut names = core::mem::take(&mut *OWN_NAMES.borrow_mut());
    names.iter_mut().for_each(|name| warn("/etc/hosts", name.move_to(lease.address.into())));
    OWN_NAMES.borrow_mut().append(&mut names);
    report!("linux: the address is {}/{} (DHCP)", lease.address, lease.prefix);
}

fn use_name_servers_of(lease: &Lease) {
    if !lease.name_servers.is_empty() {
        set_name_servers(&lease.name_servers, lease.domain.as_deref());
    }
}

extern "C" fn follow_leases() -> ! {
    if awaits_lease() {
        match next_lease(Some(LAN_WAIT_S)) {
            Some(lease) => adopt(&lease),
            None => report!("linux: still no lease; starting without an address on the LAN"),
        }
        AWAITS_LEASE.store(false, Relaxed);
        network::readdressed().wake();
    }
    while let Some(lease) = next_lease(None) {
        adopt(&lease);
    }
    sched::end_thread()
}

fn set_name_servers(servers: &[impl core::fmt::Display], domain: Option<&str>) {
    let lines = servers.iter().map(|server| format!("nameserver {server}\n"));
    let text: String = lines.chain(domain.map(|domain| format!("search {domain}\n"))).collect();
    warn("/etc/resolv.conf", replace(b"/etc/resolv.conf", &text));
}

/// Replaces a file in `/etc`, unless the user has given it from the host.
fn replace(path: &[u8], text: &str) -> Answer<()> {
    // The old file may be a link to that of a daemon which does not run here.
    match paths::names::unlink(&paths::here(), path, false) {
        Ok(()) | Err(ENOENT) => write(&*open(path)?, 0, text),
        Err(error) => allow(error, EBUSY),
    }
}

/// Adds the host name and these to `/etc/hosts`, unless they are there, the file is read-only, or `/etc` is a
/// broken link. A question to a name server would leave the machine, and so wait for the backup.
fn add_own_names(neighbours: &[Vec<u8>], hosts: &[Vec<u8>]) -> Answer<()> {
    let find = |path: &[u8]| paths::find(&paths::here(), path, true);
    if find(b"/etc").is_err() || find(b"/etc/hosts").is_ok_and(|file| file.node.is_read_only()) {
        return Ok(());
    }
    let file = open(b"/etc/hosts")?;
    let size = file.file.size().unwrap_or(0);
    let node = find(b"/etc/hosts")?.node.clone();
    let known = user::text(&read_hosts(&file)?);
    let entry = |host: &Vec<u8>| user::text(host).split_once('=').map(|(name, address)| format!("{address}\t{name}\n"));
    let given: String = hosts.iter().filter_map(entry).collect();
    let has = |name: &str| {
        let mut entries = known.lines().chain(given.lines()).map(|line| line.split('#').next().unwrap_or_default());
        entries.any(|entry| entry.split_ascii_whitespace().skip(1).any(|word| word == name))
    };
    // Servers tell others the address of their name, so it is the card's if possible.
    let card = inspect(|stack| Some(stack.interface()?.v4()?.ip));
    // The inner address never changes, and has no mapped ports.
    let inner = inspect(|stack| Some(IpAddr::V4(stack.lan()?.inner)));
    let (host, opens_all_ports) = (names::HOST.get(), namespace::current().opens_all_ports.get());
    let mut text = String::from(if has("localhost") { "" } else { "127.0.0.1\tlocalhost\n" });
    OWN_NAMES.borrow_mut().retain(|own| own.file.strong_count() > 0);
    for name in [&host].into_iter().chain(neighbours.iter().filter(|name| **name != host)) {
        let (fixed, name) = (inner.filter(|_| *name != host || !opens_all_ports), user::text(name));
        if !has(&name) {
            let address = fixed.or(card).or(inner).unwrap_or(Ipv4Addr::new(127, 0, 1, 1).into());
            text += &format!("{address}\t{name}\n");
            if fixed.is_none() {
                OWN_NAMES.borrow_mut().push(OwnName { file: Rc::downgrade(&node), address, name });
            }
        }
    }
    text += &given;
    let separator = if known.is_empty() || known.ends_with('\n') { "" } else { "\n" };
    if text.is_empty() { Ok(()) } else { write(&file, size, &format!("{separator}{text}")) }
}

fn read_hosts(file: &Open) -> Answer<Vec<u8>> {
    let length = file.file.size().unwrap_or(0).min(MAX_HOSTS_BYTES) as usize;
    let mut bytes = alloc::vec![0; length];
    file.with_disk(Some(0), length, false, || file.read(Some(0), &mut bytes))?;
    Ok(bytes)
}

impl OwnName {
    /// Changes its address, unless a program has changed the line.
    fn move_to(&mut self, address: IpAddr) -> Answer<()> {
        let Some(node) = self.file.upgrade().filter(|_| address != self.address) else { return Ok(()) };
        if node.attributes().size > MAX_HOSTS_BYTES {
            return Err(EFBIG);
        }
        let file = Open::new(Rc::new(Regular::new(&node).ok_or(EINVAL)?), O_RDWR);
        let [old, new] = [self.address, address].map(|address| format!("{address}\t{}\n", self.name));
        let text = String::from_utf8(read_hosts(&file)?).map_err(|_| EINVAL)?;
        let text =
            String::from_iter(text.split_inclusive('\n').map(|line| if line == old { new.as_str() } else { line }));
        write(&file, 0, &text)?;
        self.address = address;
        node.change(Change { size: Some(text.len() as u64), modified_ns: Some(clock::wall_ns()), ..Change::default() })
    }
}

fn allow(error: errno::Errno, harmless: errno::Errno) -> Answer<()> {
    if error == harmless { Ok(()) } else { Err(error) }
}

/// Opens a file in `/etc`, and creates it if need be.
fn open(path: &[u8]) -> Answer<Rc<Open>> {
    let here = paths::here();
    for (path, mode) in [(&b"/etc"[..], mode::DIRECTORY | 0o755), (path, mode::REGULAR | 0o644)] {
        paths::create(&here, path, paths::new(mode)).map(drop).or_else(|error| allow(error, EEXIST))?;
    }
    let dentry = paths::find(&here, path, true)?;
    Ok(Open::new(Rc::new(Regular::new(&dentry.node).ok_or(EINVAL)?), O_RDWR))
}

fn write(file: &Open, at: u64, text: &str) -> Answer<()> {
    file.with_disk(Some(at), text.len(), true, || file.write(Some(at), text.as_bytes())).map(drop)
}

fn warn(path: &str, result: Answer<()>) {
    if let Err(error) = result {
        report!("linux: cannot write {path}: {}", errno::name(error));
    }
}
