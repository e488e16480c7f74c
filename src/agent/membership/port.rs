//! The port of a host's daemon. Newcomers apply there with a token, and members ask for the roster, which works
//! without a majority of arbiters.
//!
//! ```text
//! client: "lockstep", `t` and a token's ID, or `m` and its own ID
//! server: one byte, a `Hint`
//!         TLS, by the token or by the members' keys; then JSON, each message after its length
//! server: a `Greeting`
//! client: with a token, an `Application`
//! server: the roster that lists the client
//! client: as a member, it may send a `Request`
//! server: a `HostReport`, the result of a `Task`, whether a `Claim` is contested, or from version 6 on the `Records`
//!         of its mirror
//! ```
//!
//! The greeting has the server's [`VERSION`]. A client speaks that or its own, whichever is older, and says which.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use lockstep_cluster::local_system::report::{DISK_TIMEOUT, HostReport};
use lockstep_transport::accept::Acceptor;
use lockstep_transport::enrolment::{self, ID_LETTERS, Token};
use lockstep_transport::roster::{self, Kind, Member, Roster};
use lockstep_transport::{Flaw, Stream, TrustError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connection::{ANSWER_TIME, closed_ports, connect};
use super::local::{INSTANCE, MEMBER_PORT, Membership, STORE_PORT, now_s};
use super::mirror::{Mirror, Records};
use super::record::{Arbiters, Record};
use super::reporter::Reporter;
use super::tasks::Task;

/// The version of these messages.
const VERSION: u32 = 6;

const MAGIC: &[u8; 8] = b"lockstep";
const BY_TOKEN: u8 = b't';
const AS_MEMBER: u8 = b'm';

/// Time limit for an application.
const APPLICATION_TIME: Duration = Duration::from_secs(30);
/// The most ports that are tried for a newcomer.
const PROBES: usize = 16;
/// The most bytes of a message with a mirror's records.
const MAX_RECORDS_BYTES: usize = 256 << 20;

/// What the server says before it has proved anything. It only chooses the client's message.
struct Hint;

impl Hint {
    const GO_ON: u8 = 0;
    const UNKNOWN_TOKEN: u8 = 1;
    const NO_MAJORITY: u8 = 2;
    const REMOVED: u8 = 3;
}

/// A message, and the version that its sender speaks.
#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    #[serde(default = "first_version")]
    version: u32,
    #[serde(flatten)]
    message: T,
}

fn first_version() -> u32 {
    1
}

impl<T> Versioned<T> {
    /// A message for a peer of this version.
    fn to(peer: u32, message: T) -> Self {
        Versioned { version: peer.min(VERSION), message }
    }

    /// The message of a client, if this release can tell what it means.
    fn known(self) -> anyhow::Result<T> {
        let version = self.version;
        ensure!(version <= VERSION, "it knows version {VERSION} of these requests, and not {version}: upgrade it");
        Ok(self.message)
    }
}

/// What a member asks after the greeting.
#[derive(Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
enum Request {
    Report,
    Task { task: Task },
    FindHolder { claim: Claim },
    Records { since: i64 },
}

/// A machine's claim to be the member that the roster lists at an address.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Claim {
    /// The member's ID.
    pub id: String,
    /// The address that the member claims.
    pub address: IpAddr,
    /// Whether the machine has it.
    pub has_address: bool,
    /// The instance in the [`Greeting`] of the member's daemon.
    pub instance: Option<u64>,
}

/// What a host knows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Greeting {
    /// The host's roster.
    pub roster: Roster,
    /// The host's clock, in seconds since 1970.
    pub time_s: u64,
    /// The [number](INSTANCE) of its daemon.
    #[serde(default)]
    pub instance: Option<u64>,
}

/// A newcomer's request to be listed.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Application {
    /// The applicant's name.
    pub name: String,
    /// The applicant's entry.
    pub member: Member,
    /// Ports at which it listens now, so that a firewall is noticed before the cluster depends on it.
    pub ports: Vec<u16>,
}

async fn send<T: Serialize>(stream: &mut Stream, message: &Result<T, String>) -> anyhow::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    Ok(stream.write_all(&[&(bytes.len() as u32).to_be_bytes()[..], &bytes].concat()).await?)
}

async fn receive<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> anyhow::Result<T> {
    receive_up_to(stream, 2 * roster::MAX_BYTES).await
}

async fn receive_up_to<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    max_bytes: usize,
) -> anyhow::Result<T> {
    let length = stream.read_u32().await? as usize;
    ensure!(length <= max_bytes, "its message is too long");
    let mut bytes = vec![0; length];
    stream.read_exact(&mut bytes).await?;
    serde_json::from_slice::<Result<T, String>>(&bytes)?.map_err(|refusal| anyhow!(refusal))
}

/// Serves the port for ever. Newcomers are turned away until there are `arbiters`.
pub async fn serve(listener: TcpListener, arbiters: Arc<OnceLock<Arbiters>>, reporter: Arc<Reporter>, mirror: Mirror) {
    let mut acceptor = Acceptor::<()>::with_time("members and newcomers", APPLICATION_TIME);
    let talk = |socket, from| {
        let (arbiters, reporter, mirror) = (arbiters.get().cloned(), reporter.clone(), mirror.clone());
        async move {
            if let Err(error) = answer(socket, arbiters, &reporter, &mirror).await {
                tracing::debug!(%from, "a connection to the daemon has ended: {error:#}");
            }
            None
        }
    };
    acceptor.next(|| listener.accept(), talk).await;
}

async fn answer(
    mut socket: TcpStream,
    arbiters: Option<Arbiters>,
    reporter: &Reporter,
    mirror: &Mirror,
) -> anyhow::Result<()> {
    socket.set_nodelay(true)?;
    let mut opening = [0; MAGIC.len() + 1 + ID_LETTERS];
    socket.read_exact(&mut opening).await?;
    match opening.strip_prefix(MAGIC).and_then(<[u8]>::split_first) {
        Some((&AS_MEMBER, id)) => {
            let roster = Roster::clone(&*roster::current().context("there is no roster")?);
            let is_removed = roster.removed.contains_key(str::from_utf8(id)?);
            socket.write_u8(if is_removed { Hint::REMOVED } else { Hint::GO_ON }).await?;
            // Some members only want the hint.
            if socket.peek(&mut [0]).await? == 0 {
                return Ok(());
            }
            let mut stream = enrolment::accept_member(socket)?;
            send(&mut stream, &Ok(greeting(roster))).await?;
            // Most members only want the roster.
            let Ok(request) = receive(&mut stream).await else { return Ok(()) };
            match Versioned::known(request) {
                Ok(Request::Report) => send(&mut stream, &Ok(reporter.report().await)).await,
                Ok(Request::Task { task }) => {
                    send(&mut stream, &task.carry_out().await.map_err(|error| format!("{error:#}"))).await
                }
                Ok(Request::FindHolder { claim }) => {
                    send(&mut stream, &Ok(finds_holder(&claim, &Membership::required()?.id).await)).await
                }
                Ok(Request::Records { since }) => send(&mut stream, &Ok(mirror.since(since))).await,
                Err(error) => send::<()>(&mut stream, &Err(error.to_string())).await,
            }
        }
        Some((&BY_TOKEN, id)) => {
            let read = async { Some((arbiters.clone()?, arbiters?.read_with_retries().await.ok()?)) };
            let Some((arbiters, record)) = read.await else { return Ok(socket.write_u8(Hint::NO_MAJORITY).await?) };
            let Some((token, _)) = record.token(str::from_utf8(id)?) else {
                return Ok(socket.write_u8(Hint::UNKNOWN_TOKEN).await?);
            };
            socket.write_u8(Hint::GO_ON).await?;
            let mut stream = token.accept(socket)?;
            let text = |error| format!("{error:#}");
            let greeting = check_token(&record, &token).map(|()| greeting(record.roster));
            send(&mut stream, &greeting.map_err(text)).await?;
            let application = Versioned::known(receive(&mut stream).await?);
            let admitted = async { admit(&arbiters, &token, application?).await };
            send(&mut stream, &admitted.await.map_err(text)).await
        }
        _ => bail!("it is not lockstep"),
    }
}

fn greeting(roster: Roster) -> Versioned<Greeting> {
    Versioned::to(VERSION, Greeting { roster, time_s: now_s(), instance: Some(*INSTANCE) })
}

fn check_token(record: &Record, token: &Token) -> anyhow::Result<()> {
    let (_, expires_s) = record.token(&token.id()).context("a host was removed, which has ended all tokens")?;
    let Some(ago_s) = now_s().checked_sub(expires_s) else { return Ok(()) };
    let ago = humantime::format_duration(Duration::from_secs(ago_s));
    bail!("the token has expired {ago} ago, by that host's clock: `lockstep cluster token` there prints a new one")
}

fn check_application(Application { name, member, ports }: &Application) -> anyhow::Result<()> {
    let is_machine = member.kind != Kind::Operator;
    ensure!(lockstep_arbiter::is_name(name), "the name must have 1 to {} bytes", lockstep_arbiter::MAX_NAME);
    ensure!(
        member.id.len() == ID_LETTERS
            && member.authority.len() <= 4096
            && enrolment::is_authority(&member.authority)
            && member.address.is_some() == is_machine
            && member.address.is_none_or(|address| !address.is_loopback())
            && (member.seat, member.is_leaving) == (None, false)
            && ports.len() <= PROBES,
        "the application is invalid"
    );
    Ok(())
}

async fn admit(arbiters: &Arbiters, token: &Token, application: Application) -> anyhow::Result<Roster> {
    check_application(&application)?;
    let Application { name, member, ports } = application;
    if let Some(address) = member.address {
        let closed = closed_ports(ports.iter().map(|port| SocketAddr::new(address, *port))).await;
        let closed: Vec<String> = closed.keys().map(|at| at.port().to_string()).collect();
        ensure!(
            closed.is_empty(),
            "it does not reach this host at {address}, TCP port {}: let the hosts through your firewall, or give \
             another --address",
            closed.join(", ")
        );
    }
    let enter = |record: &mut Record| {
        check_token(record, token)?;
        add(&mut record.roster, &name, &member)
    };
    arbiters.change(enter).await?;
    note!("{name} has joined the cluster");
    Ok(Roster::clone(&*roster::known().context("there is no roster")?))
}

/// Lists a newcomer, unless it is listed already.
fn add(roster: &mut Roster, name: &str, member: &Member) -> anyhow::Result<()> {
    ensure!(!roster.removed.contains_key(&member.id), "these keys were removed from the cluster");
    if roster.with_id(&member.id).is_some() {
        return Ok(());
    }
    ensure!(
        !roster.members.contains_key(name),
        "the name {name} is taken: choose another with --name. If that member is gone or has lost its keys, first run \
         `lockstep cluster remove {name}` on another host"
    );
    if let Some((other, _, address)) = roster.machines().find(|(.., address)| member.address == Some(*address)) {
        bail!(
            "{address} is the address of {other}. If that host is gone or has lost its keys, first run `lockstep \
             cluster remove {other}` on another host"
        );
    }
    roster.members.insert(name.into(), member.clone());
    Ok(())
}

/// Says what the client wants, and returns the server's hint.
async fn open(socket: &mut TcpStream, kind: u8, id: &str) -> anyhow::Result<u8> {
    socket.set_nodelay(true)?;
    socket.write_all(&[MAGIC, &[kind][..], id.as_bytes()].concat()).await?;
    socket.read_u8().await.context("it has closed the connection: is it a host of a cluster?")
}

/// A newcomer's connection to a host that has proved to know the token.
pub(crate) struct Applicant {
    stream: Stream,
    /// The version of that host.
    version: u32,
    /// The address from which it reaches that host.
    pub address: IpAddr,
    /// What the host knows.
    pub greeting: Greeting,
}

impl Applicant {
    /// Connects to a host.
    pub async fn connect(host: &str, token: &Token) -> anyhow::Result<Self> {
        let mut socket = connect((host, MEMBER_PORT)).await.with_context(|| {
            format!("cannot reach it at TCP port {MEMBER_PORT} (is it a running host of the cluster? a firewall?)")
        })?;
        let address = socket.local_addr()?.ip().to_canonical();
        let greeted = async {
            match open(&mut socket, BY_TOKEN, &token.id()).await? {
                Hint::GO_ON => {}
                Hint::UNKNOWN_TOKEN => bail!(
                    "it does not know this token, which is mistyped, of another cluster, or from before a host was \
                     removed: `lockstep cluster token` there prints a new one"
                ),
                Hint::NO_MAJORITY => {
                    bail!("it reaches no majority of the arbiters: see `lockstep cluster status` there")
                }
                _ => bail!("its answer is not one of this release of lockstep"),
            }
            let mut stream = token.connect(socket).await.context("it cannot prove that it knows the token")?;
            let Versioned { version, message } = receive(&mut stream).await?;
            Ok(Applicant { greeting: message, version, stream, address })
        };
        timeout(APPLICATION_TIME, greeted).await.context("it does not answer")?
    }

    /// Returns the roster that lists the newcomer.
    pub async fn apply(mut self, application: Application) -> anyhow::Result<Roster> {
        send(&mut self.stream, &Ok(Versioned::to(self.version, application))).await?;
        timeout(APPLICATION_TIME, receive(&mut self.stream)).await.context("it does not answer")?
    }
}

/// A host's answer to a member.
#[derive(Clone, Debug)]
pub enum Answer {
    /// What it knows.
    Greeting(Greeting),
    /// The member's keys were removed.
    Removed,
}

/// A member's connection to a host that has greeted it.
pub(crate) struct Greeted {
    stream: Stream,
    /// The version of that host.
    version: u32,
}

/// Asks a host as the member with this ID.
pub async fn ask(host: impl ToSocketAddrs, id: &str) -> anyhow::Result<Answer> {
    Ok(greet(host, id).await?.0)
}

/// Asks a host as the member with this ID. After a greeting, it also returns the connection.
pub(crate) async fn greet(host: impl ToSocketAddrs, id: &str) -> anyhow::Result<(Answer, Option<Greeted>)> {
    let asking = async {
        let mut socket = connect(host).await?;
        let hint = open(&mut socket, AS_MEMBER, id).await?;
        let refuses_keys = |error: &anyhow::Error| {
            let cause = error.downcast_ref::<std::io::Error>().and_then(std::io::Error::get_ref);
            cause.and_then(|cause| cause.downcast_ref()) == Some(&TrustError::Ours(Flaw::OtherSite))
        };
        let mut stream = enrolment::connect_as_member(socket).await?;
        match receive(&mut stream).await {
            // A host that has not heard of this member yet refuses it too, but without the hint.
            Err(error) if hint == Hint::REMOVED && refuses_keys(&error) => Ok((Answer::Removed, None)),
            Err(error) => Err(error),
            Ok(Versioned { version, message }) => Ok((Answer::Greeting(message), Some(Greeted { stream, version }))),
        }
    };
    timeout(ANSWER_TIME, asking).await.context("no answer")?
}

/// Asks a host that has greeted for its report. `None`: it does not answer.
pub(crate) async fn ask_for_report(Greeted { mut stream, version }: Greeted) -> Option<HostReport> {
    let asking = async {
        send(&mut stream, &Ok(Versioned::to(version, Request::Report))).await?;
        receive(&mut stream).await
    };
    Some(timeout(DISK_TIMEOUT + Duration::from_secs(1), asking).await.ok()?.unwrap_or_default())
}

/// Has the daemon at `address` carry out a task for the member with this ID.
pub async fn request(address: IpAddr, id: &str, task: Task) -> anyhow::Result<bool> {
    decide(address, id, Request::Task { task }).await
}

/// The oldest [`VERSION`] that gets tasks.
const VERSION_OF_0_8: u32 = 5;

/// Makes a request that is answered with yes or no.
async fn decide(address: IpAddr, id: &str, request: Request) -> anyhow::Result<bool> {
    let Greeted { mut stream, version } =
        greet((address, MEMBER_PORT), id).await?.1.context("these keys were removed")?;
    ensure!(version >= VERSION_OF_0_8, "its daemon runs a release before 0.8: install 0.8 there first");
    send(&mut stream, &Ok(Versioned::to(version, request))).await?;
    timeout(APPLICATION_TIME, receive(&mut stream)).await.context("no answer")?
}

/// Whether this computer, as the member with this ID, reaches another machine than the claimant in the claimed place.
pub(crate) async fn finds_holder(claim: &Claim, id: &str) -> bool {
    match ask((claim.address, MEMBER_PORT), id).await {
        Ok(Answer::Greeting(greeting)) if claim.has_address && greeting.instance == claim.instance => false,
        // Members may have swapped their addresses.
        Ok(_) => request(claim.address, id, Task::Identify(claim.id.clone(), claim.address)).await.unwrap_or(false),
        // A host's storage node and VMs go on while its unit is stopped.
        Err(_) if !claim.has_address => {
            let address = SocketAddr::new(claim.address, STORE_PORT).to_string();
            let node = lockstep_store::link::ask::<String>(Some(address), lockstep_store::wire::Caller::Version);
            matches!(timeout(ANSWER_TIME, node).await, Ok(Ok(_)))
        }
        Err(_) => false,
    }
}

/// Whether the daemon at `address` does.
pub(crate) async fn ask_for_holder(address: IpAddr, id: &str, claim: &Claim) -> anyhow::Result<bool> {
    decide(address, id, Request::FindHolder { claim: claim.clone() }).await
}

/// The records that the daemon at `address` mirrors, if they show the change `since` or a later one.
pub(crate) async fn ask_for_records(address: IpAddr, id: &str, since: i64) -> anyhow::Result<Option<Records>> {
    let (_, Some(Greeted { mut stream, version: version @ 6.. })) = greet((address, MEMBER_PORT), id).await? else {
        return Ok(None);
    };
    send(&mut stream, &Ok(Versioned::to(version, Request::Records { since }))).await?;
    timeout(APPLICATION_TIME, receive_up_to(&mut stream, MAX_RECORDS_BYTES)).await.context("no answer")?
}

/// The answers of all machines of a roster that give one, by name.
pub(crate) async fn ask_all(roster: &Roster, id: &str) -> BTreeMap<String, Answer> {
    let asked = roster.machines().map(|(name, _, address)| {
        let (name, id) = (name.clone(), id.to_owned());
        async move { Some((name, ask((address, MEMBER_PORT), &id).await.ok()?)) }
    });
    JoinSet::from_iter(asked).join_all().await.into_iter().flatten().collect()
}

/// Whether a machine of the roster hints that this member was removed. That proves nothing, but needs no handshake, and
/// no machine answers [`Answer::Removed`] without it.
pub(super) async fn hints_at_removal(roster: &Roster, id: &str) -> bool {
    let asked = roster.machines().map(|(.., address)| {
        let id = id.to_owned();
        timeout(ANSWER_TIME, async move { open(&mut connect((address, MEMBER_PORT)).await?, AS_MEMBER, &id).await })
    });
    let mut asked = JoinSet::from_iter(asked);
    while let Some(hint) = asked.join_next().await {
        if matches!(hint, Ok(Ok(Ok(Hint::REMOVED)))) {
            return true;
        }
    }
    false
}

/// What follows from the answers of the machines.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum News {
    /// This member was removed.
    Removed,
    /// This roster is newer.
    Roster(Roster),
    /// The hosts that answer have no newer roster.
    None,
    /// The named machines call each other removed, so one of them lies.
    Dispute(Vec<String>),
}

/// Evaluates the answers of the machines in `known`. One does not count if another one says that it was removed.
pub(crate) fn news(known: &Roster, answers: &BTreeMap<String, Answer>) -> News {
    let rosters = || {
        answers.values().filter_map(|answer| match answer {
            Answer::Greeting(greeting) => Some(&greeting.roster),
            Answer::Removed => None,
        })
    };
    let accuses = |roster: &Roster, name: &String| {
        known.members.get(name).is_none_or(|member| roster.removed.contains_key(&member.id))
    };
    let (accused, credible): (Vec<_>, Vec<_>) =
        answers.iter().partition(|(name, _)| rosters().any(|roster| accuses(roster, name)));
    let mut newest = known;
    for (_, answer) in &credible {
        match answer {
            Answer::Removed => return News::Removed,
            Answer::Greeting(Greeting { roster, .. }) if roster.cluster != known.cluster => {}
            Answer::Greeting(Greeting { roster, .. }) if roster.version > newest.version => newest = roster,
            Answer::Greeting(_) => {}
        }
    }
    match newest.version > known.version {
        true => News::Roster(newest.clone()),
        false if accused.is_empty() => News::None,
        false => News::Dispute(accused.into_iter().map(|(name, _)| name.clone()).collect()),
    }
}

/// Adopts a newer roster from the answers that a command has got. Fails if this computer was removed.
pub(crate) fn heed(known: &Roster, answers: &BTreeMap<String, Answer>) -> anyhow::Result<()> {
    match news(known, answers) {
        News::Removed => bail!("this computer's keys were removed from the cluster: join or log in again"),
        News::Roster(newer) => roster::adopt(newer),
        News::None | News::Dispute(_) => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use lockstep_transport::Keys;
    use proptest::prelude::*;

    use super::super::seats::tests::roster;
    use super::*;
    use crate::damage::{cases, damaged};

    fn json<T: Serialize>(message: T) -> Vec<u8> {
        serde_json::to_vec(&Ok::<_, String>(message)).unwrap()
    }

    fn received<T: DeserializeOwned>(json: &[u8]) -> Option<T> {
        let bytes = [&(json.len() as u32).to_be_bytes()[..], json].concat();
        lockstep_hypervisor::process::runtime().unwrap().block_on(receive(&mut &bytes[..])).ok()
    }

    fn application() -> Application {
        let keys = Keys::new(Kind::Host).unwrap();
        let member = roster("d").members.remove("d").unwrap();
        let member = Member { id: keys.id().into(), authority: keys.authority().into(), ..member };
        let application = Application { name: "d".into(), member, ports: vec![PROBES as u16] };
        check_application(&application).unwrap();
        application
    }

    fn greeting() -> Greeting {
        Greeting { roster: Roster { version: 2, ..roster("a1 b2 c3 w") }, time_s: 1, instance: None }
    }

    proptest! {
        #![proptest_config(cases(500))]

        #[test]
        fn no_opening_is_served_without_keys(
            opening in damaged([&MAGIC[..], &[BY_TOKEN], &[b'0'; ID_LETTERS]].concat()),
        ) {
            let answered = lockstep_hypervisor::process::runtime().unwrap().block_on(async {
                let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
                let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
                client.write_all(&opening).await.unwrap();
                client.shutdown().await.unwrap();
                let reporter = Reporter::start("", &std::env::temp_dir()).unwrap();
                let _ = answer(listener.accept().await.unwrap().0, None, &reporter, &Mirror::default()).await;
                let mut answered = Vec::new();
                let _ = client.read_to_end(&mut answered).await;
                answered
            });
            prop_assert!(matches!(answered[..], [] | [Hint::NO_MAJORITY]), "{answered:?}");
        }

        #[test]
        fn no_application_changes_another_member(bytes in damaged(json(application()))) {
            let before = roster("a1 b2 c3");
            let mut after = before.clone();
            if let Some(application) = received(&bytes).filter(|application| check_application(application).is_ok())
                && add(&mut after, &application.name, &application.member).is_ok()
            {
                prop_assert_eq!(after.members.remove(&application.name).map(|member| member.seat), Some(None));
            }
            prop_assert_eq!(after, before);
        }

        #[test]
        fn no_greeting_brings_an_older_or_a_foreign_roster(bytes in damaged(json(greeting()))) {
            let known = roster("a1 b2 c3");
            if let Some(greeting) = received(&bytes)
                && let News::Roster(newer) = news(&known, &[("a".into(), Answer::Greeting(greeting))].into())
            {
                prop_assert!(newer.version > known.version && newer.cluster == known.cluster);
                super::super::seats::is_settled(&newer);
            }
        }
    }

    #[test]
    fn a_later_version_is_refused_by_name() {
        let of = |version| json(Versioned { version, message: application() });
        let known = |version| received::<Versioned<Application>>(&of(version)).unwrap().known();
        assert!(known(1).is_ok() && known(VERSION).is_ok());
        assert!(known(VERSION + 1).unwrap_err().to_string().contains(&format!("not {}", VERSION + 1)));
        let request = json(Versioned::to(VERSION + 1, Request::Report));
        assert!(matches!(received::<Versioned<Request>>(&request).unwrap().known(), Ok(Request::Report)));
    }

    #[test]
    fn a_length_is_checked_before_its_message_is_read() {
        let error =
            lockstep_hypervisor::process::runtime().unwrap().block_on(receive::<Application>(&mut &[0xff; 4][..]));
        assert_eq!(error.unwrap_err().to_string(), "its message is too long");
    }

    #[test]
    fn a_removed_host_does_not_mislead_one_that_was_down() {
        let known = roster("a1 b2 c3");
        let says = |version, without: &str| {
            let mut roster = Roster { version, ..known.clone() };
            roster.remove(without);
            Answer::Greeting(Greeting { roster, time_s: 0, instance: None })
        };
        let heard = |a, b| news(&known, &[("a".into(), a), ("b".into(), b), ("c".into(), says(1, ""))].into());
        let is_true = |news| matches!(news, News::Roster(roster) if roster.version == 2);
        assert!(is_true(heard(says(99, ""), says(2, "a"))));
        assert!(is_true(heard(Answer::Removed, says(2, "a"))));
        assert_eq!(heard(says(99, "b"), says(2, "a")), News::Dispute(vec!["a".into(), "b".into()]));
        assert_eq!(heard(says(1, ""), Answer::Removed), News::Removed);
        assert_eq!(heard(says(1, ""), says(1, "")), News::None);
    }
}
