//! How a computer gets into a cluster: a host makes one or joins one, and an operator logs in.
//!
//! A computer stores its keys before it applies, and the roster afterwards. So after an interruption at any point it
//! applies again with the same keys, and the cluster recognizes it.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use lockstep_hypervisor::process::runtime;
use lockstep_machine::machine::vcpu;
use lockstep_store::nbd;
use lockstep_transport::Keys;
use lockstep_transport::enrolment::{self, Token};
use lockstep_transport::roster::{self, ARBITER_PORT, HOST_KEYS, Kind, Member, Roster, Seat, SeatState};

use super::connection::closed_ports;
use super::local::{self, AGENT_PORT, DATA, MEMBER_PORT, Membership, PEER_PORT, STORE_PORT, VM_PORTS, now_s};
use super::port::{self, Answer, Applicant, Application};
use super::record::Arbiters;
use super::service::{self, Then};
use super::{data, join_command, unit};

/// The largest accepted difference between the clocks of two machines, in seconds.
const CLOCK_DIFFERENCE_S: u64 = 300;
/// How long the daemon of a removed host may take to notice that, and to end.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(20);

/// How a host appears in the cluster.
#[derive(Clone, Debug, Default)]
pub struct Newcomer {
    /// The host's name; by default the system's host name.
    pub name: Option<String>,
    /// The address at which the other hosts reach it; by default the one from which it reaches them.
    pub address: Option<IpAddr>,
}

/// The way into a cluster.
#[derive(Clone, Copy, Debug)]
pub struct Contact<'a> {
    /// The name or address of any of its hosts.
    pub host: &'a str,
    /// A token.
    pub token: &'a str,
}

fn host_name() -> anyhow::Result<String> {
    Ok(nix::unistd::gethostname()?.to_string_lossy().into_owned())
}

fn checked_name(name: String) -> anyhow::Result<String> {
    let most = lockstep_arbiter::MAX_NAME;
    ensure!(lockstep_arbiter::is_name(&name), "--name must have 1 to {most} bytes and no control characters");
    Ok(name)
}

impl Newcomer {
    fn name(&self) -> anyhow::Result<String> {
        checked_name(self.name.clone().map_or_else(host_name, Ok)?)
    }

    /// Refuses options that a member cannot change.
    fn check_against(&self, me: &Membership, kind: Option<Kind>) -> anyhow::Result<()> {
        let member = &me.roster.members[&me.name];
        ensure!(
            self.name.as_ref().is_none_or(|name| *name == me.name)
                && self.address.is_none_or(|address| member.address == Some(address))
                && kind.is_none_or(|kind| kind == member.kind),
            "this computer is in the cluster already, with another name, address or role. `lockstep cluster \
             readdress` changes an address. For the others, first run: lockstep cluster remove {}",
            me.name
        );
        Ok(())
    }
}

fn check_kvm(otherwise: &str) -> anyhow::Result<()> {
    vcpu::host_cpuid().map(drop).with_context(|| format!("this host cannot run VMs (lockstep doctor){otherwise}"))
}

/// Listens at the ports that a machine will need, which shows that they are free and can be probed.
fn reserve_ports(address: IpAddr, kind: Kind) -> anyhow::Result<Vec<(u16, TcpListener)>> {
    ensure!(
        !address.is_loopback() && !address.is_unspecified(),
        "other hosts cannot reach {address}: name the cluster's host by an address of its network, or use --address"
    );
    let mut ports = vec![ARBITER_PORT, PEER_PORT, MEMBER_PORT];
    if kind == Kind::Host {
        ports.extend([STORE_PORT, AGENT_PORT, nbd::protocol::PORT]);
        ports.extend((!local::has_own_vm_ports()).then_some(VM_PORTS.0));
    }
    let listen = |port| match TcpListener::bind((address, port)) {
        Ok(listener) => Ok((port, listener)),
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => bail!("{address} is no address of this host"),
        Err(error) => {
            Err(error).with_context(|| format!("lockstep needs TCP port {port} (`ss -tlp` shows who has it)"))
        }
    };
    ports.into_iter().map(listen).collect()
}

/// Refuses if a firewall keeps this machine from the ports of a member that it reaches otherwise.
async fn check_outbound(roster: &Roster) -> anyhow::Result<()> {
    let ports = roster.machines().flat_map(|(.., address)| {
        [MEMBER_PORT, ARBITER_PORT, PEER_PORT, STORE_PORT, AGENT_PORT, VM_PORTS.0]
            .map(|port| SocketAddr::new(address, port))
    });
    // A port at which nothing listens now refuses at once.
    let mut blocked = closed_ports(ports).await;
    blocked.retain(|_, why| *why != ErrorKind::ConnectionRefused);
    for (name, member, address) in roster.machines() {
        let is_used = |port: &u16| match *port {
            STORE_PORT | AGENT_PORT => member.kind == Kind::Host,
            port if port == VM_PORTS.0 => member.kind == Kind::Host && !local::has_own_vm_ports(),
            _ => true,
        };
        let ports = blocked.keys().filter(|at| at.ip() == address).map(SocketAddr::port).filter(is_used);
        let ports: Vec<String> = ports.map(|port| port.to_string()).collect();
        if blocked.contains_key(&SocketAddr::new(address, MEMBER_PORT)) {
            note!("{name} does not answer at {address}: if it runs, let the hosts through your firewall");
        } else if !ports.is_empty() {
            bail!("a firewall keeps this computer from {name} at {address}, TCP port {}", ports.join(", "));
        }
    }
    Ok(())
}

fn check_clock(theirs_s: u64, ours_s: u64) -> anyhow::Result<()> {
    let difference = humantime::format_duration(Duration::from_secs(theirs_s.abs_diff(ours_s)));
    ensure!(
        theirs_s.abs_diff(ours_s) <= CLOCK_DIFFERENCE_S,
        "its clock is {difference} {} this host's. Tokens expire by these clocks, and guests read them: set the wrong \
         one (timedatectl set-ntp true), and join again",
        if theirs_s > ours_s { "ahead of" } else { "behind" }
    );
    Ok(())
}

/// Makes and stores new keys. What a former membership has left must not mix with the new one.
fn new_keys(kind: Kind) -> anyhow::Result<Keys> {
    if kind != Kind::Operator {
        local::lock_daemon(DAEMON_TIMEOUT)?.context("this host's daemon of an earlier cluster still runs: end it")?;
        if Path::new(DATA).exists() {
            let aside = format!("{DATA}.before-{}", now_s());
            std::fs::rename(DATA, &aside).with_context(|| format!("cannot move {DATA} away"))?;
            note!("the data of this host's earlier membership are in {aside} now");
        }
    }
    local::forget_cluster()?;
    if kind != Kind::Operator {
        data::adopt().with_context(|| format!("cannot make {DATA}"))?;
    }
    let (keys, path) = (Keys::new(kind)?, local::keys_path());
    keys.write(&path).with_context(|| format!("cannot write {}", path.display()))?;
    Ok(keys)
}

fn entry(keys: &Keys, kind: Kind, address: Option<IpAddr>) -> Member {
    Member { id: keys.id().into(), kind, address, authority: keys.authority().into(), seat: None, is_leaving: false }
}

fn store(roster: &Roster) -> anyhow::Result<()> {
    roster::store(roster).with_context(|| format!("cannot write {}", roster::path().display()))
}

/// Makes this host the first one of a new cluster, and starts its daemon.
pub fn init(newcomer: &Newcomer) -> anyhow::Result<()> {
    local::act_as_host()?;
    unit::check()?;
    let lock = local::lock_keys()?;
    match Membership::find()? {
        Some(me) => {
            newcomer.check_against(&me, None)?;
            note!("this host is in a cluster already, and stays there");
        }
        None => {
            check_kvm("")?;
            let name = newcomer.name()?;
            let address = newcomer.address.or_else(local::own_address).context(
                "this host has no default route: give the address at which the other hosts reach it with --address",
            )?;
            reserve_ports(address, Kind::Host)?;
            let seat = Some(Seat { number: 1, state: SeatState::Voting });
            let members = [(name, Member { seat, ..entry(&new_keys(Kind::Host)?, Kind::Host, Some(address)) })].into();
            let (format, cluster) = (roster::FORMAT, enrolment::new_id());
            store(&Roster { format, cluster, version: 1, members, last_seat: 1, ..Roster::default() })?;
        }
    }
    drop(lock);
    service::start_and(Then::Invite)
}

/// Adds this host to a cluster, and starts its daemon.
pub fn join(contact: Contact, newcomer: &Newcomer, is_witness: bool) -> anyhow::Result<()> {
    local::act_as_host()?;
    unit::check()?;
    let kind = if is_witness { Kind::Witness } else { Kind::Host };
    if kind == Kind::Host {
        check_kvm(". With --witness, it only runs an arbiter")?;
    }
    let me = enrol(contact, newcomer.name()?, kind, newcomer.address)?;
    newcomer.check_against(&me, Some(kind))?;
    service::start_and(Then::Report)
}

/// Gives this user an operator's key, and returns its name.
pub fn login(contact: Contact, name: Option<String>) -> anyhow::Result<String> {
    let keys = lockstep_transport::settings()
        .keys
        .or_else(Keys::user_path)
        .context("there is no home directory: use --keys")?;
    let is_host = Path::new(HOST_KEYS).with_file_name("cluster.json").exists();
    ensure!(
        keys != Path::new(HOST_KEYS) && !(is_host && nix::unistd::geteuid().is_root()),
        "root uses the keys of this host, and needs no login"
    );
    local::use_keys(&std::path::absolute(keys)?);
    let user = nix::unistd::User::from_uid(nix::unistd::geteuid())?.map_or_else(|| "user".into(), |user| user.name);
    let wanted = checked_name(name.clone().map_or_else(|| anyhow::Ok(format!("{user}@{}", host_name()?)), Ok)?)?;
    let me = enrol(contact, wanted, Kind::Operator, None)?;
    Newcomer { name, address: None }.check_against(&me, Some(Kind::Operator))?;
    Ok(me.name)
}

/// Makes this computer a member of the cluster of `contact`, unless it is one.
fn enrol(contact: Contact, name: String, kind: Kind, address: Option<IpAddr>) -> anyhow::Result<Membership> {
    let token: Token = contact.token.parse().map_err(anyhow::Error::msg)?;
    let _lock = local::lock_keys()?;
    let (keys, before) = (local::keys()?, Membership::find()?);
    let host = contact.host.trim_matches(['[', ']']);
    let applying = async {
        // A member needs no token, which may have expired by now.
        if let Some(me) = &before
            && let Ok(Answer::Greeting(greeting)) = port::ask((host, MEMBER_PORT), &me.id).await
        {
            return Ok(if greeting.roster.version > me.roster.version {
                greeting.roster
            } else {
                (*me.roster).clone()
            });
        }
        let applicant = Applicant::connect(host, &token).await?;
        let theirs = &applicant.greeting.roster;
        // A recovered cluster has another name, and lists the members of the old one as removed.
        let is_foreign = |me: &&Membership| me.roster.cluster != theirs.cluster && !theirs.removed.contains_key(&me.id);
        if let Some(me) = before.as_ref().filter(is_foreign) {
            bail!(
                "this computer is in another cluster: leave that with `lockstep cluster remove {}`. If that cluster is \
                 gone, delete {} and {}",
                me.name,
                local::keys_path().display(),
                roster::path().display()
            );
        }
        if keys.as_ref().is_some_and(|keys| theirs.with_id(keys.id()).is_some()) {
            return Ok(theirs.clone());
        }
        let address = (kind != Kind::Operator).then(|| address.unwrap_or(applicant.address));
        if address.is_some() {
            check_clock(applicant.greeting.time_s, now_s())?;
        }
        let keys = match keys.filter(|keys| keys.are_for(kind) && !theirs.removed.contains_key(keys.id())) {
            Some(keys) => keys,
            None => new_keys(kind)?,
        };
        let listeners = address.map_or(Ok(Vec::new()), |address| reserve_ports(address, kind))?;
        check_outbound(theirs).await?;
        // Only clients use NBD, so a firewall may well block it.
        let ports = listeners.iter().map(|(port, _)| *port).filter(|port| *port != nbd::protocol::PORT).collect();
        applicant.apply(Application { name, member: entry(&keys, kind, address), ports }).await
    };
    let roster = runtime()?.block_on(applying).with_context(|| format!("cannot join the cluster of {host}"))?;
    store(&roster)?;
    Membership::required()
}

/// Makes a token, and returns the command with which a host joins by it.
pub fn token(valid: Duration) -> anyhow::Result<String> {
    ensure!(valid >= Duration::from_secs(1), "--valid must be at least a second");
    let me = Membership::required()?;
    let arbiters = Arbiters::open()?;
    runtime()?.block_on(async {
        let token = arbiters.issue(valid).await?;
        let roster = roster::known().unwrap_or_default();
        let address = match roster.members.get(&me.name).and_then(|member| member.address) {
            Some(own) => Some(own),
            None => port::ask_all(&roster, &me.id).await.keys().find_map(|name| roster.members[name].address),
        };
        anyhow::Ok(join_command(address.context("no host answers (lockstep cluster status)")?, &token))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_far_off_is_named() {
        assert!(check_clock(1000, 1300).is_ok() && check_clock(1300, 1000).is_ok());
        assert!(check_clock(7200, 0).unwrap_err().to_string().starts_with("its clock is 2h ahead of this host's"));
        assert!(check_clock(0, 600).unwrap_err().to_string().starts_with("its clock is 10m behind this host's"));
    }
}
