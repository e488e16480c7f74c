//! Snapshots, as the hosts of a virtual machine use them.

use super::{Content, Part, Qualifier, Refusal, Series, SnapshotRecord, SnapshotRequest, TransferError, receive, send};
use crate::link;
use crate::machine_log::NodeId;
use crate::machine_log::client::LogAccess;
use crate::machine_log::configuration::{Configuration, Member};
use crate::machine_log::room::Room;
use crate::wire::{Caller, FrameError, read_extended};
use lockstep_arbiter::SharedValueError;
use lockstep_transport::Stream;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Formatter};
use std::io;
use std::iter::successors;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::fs::File;
use tokio::io::AsyncRead;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until, timeout};

/// How long a node may take to answer. It may have to wait for its disk, and for other transfers.
const ANSWER_TIME: Duration = Duration::from_secs(30);
/// Nodes that are slower than a quorum get as much time again, and this long at least.
const MORE_TIME: Duration = Duration::from_millis(200);
/// How long a node may take to say how much room it has.
const ROOM_TIME: Duration = Duration::from_secs(2);

/// Why a node has not done what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum NodeFault {
    /// It does not answer, or a transfer has failed.
    #[error(transparent)]
    Transfer(#[from] TransferError),
    /// It says why.
    #[error(transparent)]
    Refused(#[from] Refusal),
}

impl From<FrameError> for NodeFault {
    fn from(error: FrameError) -> Self {
        TransferError::from(error).into()
    }
}

/// The nodes that have not done it, by their addresses.
#[derive(Debug, Default)]
pub struct Faults(pub BTreeMap<String, NodeFault>);

impl Display for Faults {
    fn fmt(&self, out: &mut Formatter) -> fmt::Result {
        for (address, fault) in &self.0 {
            write!(out, "; {address}")?;
            for cause in successors(Some(fault as &dyn std::error::Error), |error| error.source()) {
                write!(out, ": {cause}")?;
            }
        }
        Ok(())
    }
}

/// Why snapshots cannot be stored or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The arbiter has no answer.
    #[error("the arbiter does not say which nodes keep the log")]
    Arbiter(#[source] SharedValueError),
    /// The file on this host cannot be used.
    #[error("cannot use {}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// The error.
        #[source]
        source: io::Error,
    },
    /// Fewer nodes have done it than are needed.
    #[error("only {done} of {nodes} storage nodes have done it{faults}")]
    TooFew {
        /// The nodes that have.
        done: usize,
        /// The nodes that keep the log.
        nodes: usize,
        /// The others.
        faults: Faults,
    },
    /// No node can send a whole copy.
    #[error("no storage node has sent a whole copy of the snapshot before entry {entry}{faults}")]
    Missing {
        /// The entry.
        entry: u64,
        /// What the nodes say.
        faults: Faults,
    },
}

impl SnapshotError {
    /// Whether the disk of a node is too full. Older snapshots can be deleted then.
    pub fn is_full(&self) -> bool {
        let is_full = |fault: &NodeFault| matches!(fault, NodeFault::Refused(Refusal::Full | Refusal::TooMany));
        match self {
            SnapshotError::TooFew { faults, .. } => faults.0.values().any(is_full),
            SnapshotError::Arbiter(_) | SnapshotError::File { .. } | SnapshotError::Missing { .. } => false,
        }
    }
}

/// What the snapshots mean for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Coverage {
    /// Entries below this number are not needed any more. `None`: there is no snapshot.
    pub start: Option<u64>,
    /// Nodes are being replaced in this epoch, and a write quorum of the new ones has the newest snapshot.
    pub prepared: Option<u64>,
}

/// How many nodes have to do it.
#[derive(Clone, Copy)]
enum Needed {
    ReadQuorum,
    WriteQuorum,
    All,
}

impl Needed {
    fn is_met(self, configuration: &Configuration, has: impl Fn(NodeId) -> bool) -> bool {
        match self {
            Needed::ReadQuorum => configuration.is_read_quorum(has),
            Needed::WriteQuorum => configuration.durable(|node| has(node).then_some(0)).is_some(),
            Needed::All => configuration.members().all(|member| has(member.node)),
        }
    }
}

impl LogAccess {
    /// Stores a snapshot on the nodes. When this returns, a write quorum has it durably, and the others have had a
    /// little more time. `record.bytes` is not used: the file has its length.
    pub async fn store_snapshot(&self, record: SnapshotRecord, file: &Path) -> Result<(), SnapshotError> {
        Series::default().store(self, record, file, 0).await.map(drop)
    }

    /// Stores the part that is in `file`.
    pub(super) async fn store_part(&self, part: Part, file: &Path) -> Result<(), SnapshotError> {
        let (access, path) = (self.clone(), file.to_owned());
        let stored =
            self.ask_all(Needed::WriteQuorum, move |node| store(access.clone(), node, part, path.clone())).await;
        // Nodes that were away get what they have missed. Afterwards, so that they have the base of the next increment.
        if let Ok(lists) = self.list().await {
            self.have_copied(&lists);
        }
        stored.map(drop)
    }

    /// Tells the nodes that this host makes the machine's snapshots, so that they need not replay its log.
    pub async fn announce_snapshots(&self) -> Result<(), SnapshotError> {
        self.announce_to(&self.configuration().await?).await
    }

    pub(in crate::machine_log) async fn announce_to(&self, configuration: &Configuration) -> Result<(), SnapshotError> {
        self.ask_who_makes_snapshots(configuration, Some(Qualifier::HostMakesThem)).await.map(drop)
    }

    /// Whether a host has [announced](Self::announce_snapshots) that lately.
    pub(in crate::machine_log) async fn host_makes_snapshots(&self) -> Result<bool, SnapshotError> {
        self.ask_who_makes_snapshots(&self.configuration().await?, None).await
    }

    async fn ask_who_makes_snapshots(
        &self,
        configuration: &Configuration,
        qualifier: Option<Qualifier>,
    ) -> Result<bool, SnapshotError> {
        let access = self.clone();
        let ask = move |node| {
            let (address, log) = ((access.addresses)(node), access.log);
            async move {
                let mut stream = call_qualified(address, (node, log), SnapshotRequest::List, qualifier).await?;
                Ok(extended_answer::<Vec<SnapshotRecord>>(&mut stream).await?.1)
            }
        };
        let answers = self.ask_members(configuration, Needed::ReadQuorum, ask).await?;
        Ok(answers.iter().any(|(_, host_makes_them)| *host_makes_them))
    }

    /// The space of those nodes that tell it in time.
    pub(in crate::machine_log) async fn rooms(&self, configuration: &Configuration) -> BTreeMap<NodeId, Room> {
        let mut asked = JoinSet::new();
        for &Member { node, .. } in configuration.members() {
            let (address, log) = ((self.addresses)(node), self.log);
            asked.spawn(timeout(ROOM_TIME, async move {
                let call = call_qualified(address, (node, log), SnapshotRequest::List, Some(Qualifier::Room));
                let mut stream = call.await.ok()?;
                let answer = read_extended::<Result<Vec<SnapshotRecord>, Refusal>, (bool, Option<Room>)>(&mut stream);
                Some((node, answer.await.ok()?.1?.1?))
            }));
        }
        let mut rooms = BTreeMap::new();
        while let Some(answer) = asked.join_next().await {
            rooms.extend(answer.ok().and_then(Result::ok).flatten());
        }
        rooms
    }

    /// The snapshots of which a reachable node has a whole copy, oldest first. At least a read quorum has answered, so
    /// nothing is missing that a write quorum has stored.
    pub async fn snapshots(&self) -> Result<Vec<SnapshotRecord>, SnapshotError> {
        let mut all: Vec<_> = self.list().await?.into_iter().flat_map(|(_, list)| list).collect();
        all.sort();
        all.dedup_by_key(|record| record.entry);
        Ok(all)
    }

    /// The newest snapshot that a write quorum has, by its entry. Only what is older than this one may be deleted.
    pub async fn newest_safe(&self) -> Result<Option<u64>, SnapshotError> {
        let lists = self.list().await?;
        // The order matters. If nodes were replaced between the two, the new ones could lose the only snapshot that a
        // quorum of them has.
        let configuration = self.configuration().await?;
        let entries = lists.iter().flat_map(|(_, list)| list).map(|record| record.entry);
        Ok(entries.filter(|entry| Needed::WriteQuorum.is_met(&configuration, has(&lists, *entry))).max())
    }

    /// Says which entries are needed, and whether nodes that are being replaced may leave. Has new nodes copy the
    /// newest snapshot.
    pub(crate) async fn coverage(&self) -> Result<Coverage, SnapshotError> {
        let configuration = self.configuration().await?;
        let lists = self.list().await?;
        let all = || lists.iter().flat_map(|(_, list)| list);
        let prepared = configuration.next.clone().zip(all().map(|record| record.entry).max());
        let prepared = prepared.filter(|(next, newest)| {
            Needed::WriteQuorum.is_met(&configuration.only(next.clone()), has(&lists, *newest))
        });
        if configuration.next.is_some() || lists.iter().any(|(_, list)| list.is_empty()) {
            self.have_copied(&lists);
        }
        let start = all().map(|record| record.batch).min();
        Ok(Coverage { start, prepared: prepared.map(|_| configuration.epoch) })
    }

    /// Has snapshots copied that nodes lack. Returns whether each of `nodes` has all; `None`: one does not answer.
    pub(in crate::machine_log) async fn spread_snapshots(
        &self,
        nodes: &BTreeSet<NodeId>,
    ) -> Result<Option<bool>, SnapshotError> {
        let lists = self.list().await?;
        self.have_copied(&lists);
        let all_answer = nodes.iter().all(|node| lists.iter().any(|(of, _)| of == node));
        let mut all = lists.iter().flat_map(|(_, list)| list);
        Ok(all_answer.then(|| all.all(|record| nodes.iter().copied().all(has(&lists, record.entry)))))
    }

    /// Which nodes keep the log, as the arbiter says.
    pub async fn configuration(&self) -> Result<Configuration, SnapshotError> {
        let register = self.register.clone();
        let read = spawn_blocking(move || register.read()).await.expect("the register does not panic");
        read.map_err(SnapshotError::Arbiter)
    }

    /// Copies the snapshot before `entry` to the file `to`, from whichever node has it whole.
    pub async fn fetch_snapshot(&self, entry: u64, to: &Path) -> Result<(), SnapshotError> {
        // The nodes that have it, the fastest first.
        let holders =
            self.list().await?.into_iter().filter(|(_, list)| list.iter().any(|record| record.entry == entry));
        let mut faults = Faults::default();
        for (node, _) in holders {
            match fetch(self, node, entry, to).await {
                Ok(()) => return Ok(()),
                Err(NodeFault::Transfer(TransferError::File(source))) => {
                    return Err(SnapshotError::File { path: to.into(), source });
                }
                Err(fault) => drop(faults.0.insert(self.name(node), fault)),
            }
        }
        Err(SnapshotError::Missing { entry, faults })
    }

    /// Deletes the snapshot before `entry` on all nodes. After an error, the nodes that it names may still have it.
    pub async fn delete_snapshot(&self, entry: u64) -> Result<(), SnapshotError> {
        let access = self.clone();
        let delete = move |node| {
            let access = access.clone();
            async move { access.ask::<()>(node, SnapshotRequest::Delete { entry }).await }
        };
        self.ask_all(Needed::All, delete).await?;
        Ok(())
    }

    /// What each node has, in the order of their answers.
    async fn list(&self) -> Result<Vec<(NodeId, Vec<SnapshotRecord>)>, SnapshotError> {
        let access = self.clone();
        let list = move |node| {
            let access = access.clone();
            async move { access.ask(node, SnapshotRequest::List).await }
        };
        self.ask_all(Needed::ReadQuorum, list).await
    }

    /// Has each node copy the newest snapshot that it lacks. The others have their turn when this is called again: some
    /// of them may soon be deleted.
    fn have_copied(&self, lists: &[(NodeId, Vec<SnapshotRecord>)]) {
        for (node, own) in lists {
            let is_missing = |record: &&SnapshotRecord| own.iter().all(|known| known.entry != record.entry);
            let newest = |(from, list): &(NodeId, Vec<SnapshotRecord>)| {
                list.iter().filter(is_missing).map(|record| (record.entry, *from)).max()
            };
            if let Some((entry, from)) = lists.iter().filter_map(newest).max() {
                let (access, node) = (self.clone(), *node);
                tokio::spawn(async move {
                    let copied = access.ask::<()>(node, SnapshotRequest::Copy { entry, from }).await;
                    tracing::debug!(?node, entry, ?copied, "a node has copied a snapshot that it lacked");
                });
            }
        }
    }

    /// Asks all nodes at the same time. Returns the answers in their order.
    async fn ask_all<T: Send + 'static, W: Future<Output = Result<T, NodeFault>> + Send + 'static>(
        &self,
        needed: Needed,
        ask: impl Fn(NodeId) -> W,
    ) -> Result<Vec<(NodeId, T)>, SnapshotError> {
        self.ask_members(&self.configuration().await?, needed, ask).await
    }

    /// The same for the nodes of a given configuration.
    async fn ask_members<T: Send + 'static, W: Future<Output = Result<T, NodeFault>> + Send + 'static>(
        &self,
        configuration: &Configuration,
        needed: Needed,
        ask: impl Fn(NodeId) -> W,
    ) -> Result<Vec<(NodeId, T)>, SnapshotError> {
        let (begun, mut asked) = (Instant::now(), JoinSet::new());
        for Member { node, .. } in configuration.members() {
            let (node, answer) = (*node, ask(*node));
            asked.spawn(async move { (node, answer.await) });
        }
        let (nodes, mut answers, mut faults, mut end) = (asked.len(), Vec::new(), Faults::default(), None);
        loop {
            let next = tokio::select! {
                next = asked.join_next() => next,
                () = async { sleep_until(end.unwrap_or(begun)).await }, if end.is_some() => None,
            };
            match next {
                // The runtime ends, while the thread that makes snapshots still waits here.
                Some(Err(error)) if error.is_cancelled() => {}
                Some(answered) => match answered.expect("asking does not panic") {
                    (node, Ok(answer)) => answers.push((node, answer)),
                    (node, Err(fault)) => drop(faults.0.insert(self.name(node), fault)),
                },
                None if end.is_some() => return Ok(answers),
                None => return Err(SnapshotError::TooFew { done: answers.len(), nodes, faults }),
            }
            if end.is_none() && needed.is_met(configuration, |node| answers.iter().any(|(done, _)| *done == node)) {
                end = Some(Instant::now() + begun.elapsed().max(MORE_TIME));
            }
        }
    }

    async fn ask<T: DeserializeOwned>(&self, node: NodeId, request: SnapshotRequest) -> Result<T, NodeFault> {
        answer(&mut call((self.addresses)(node), (node, self.log), request).await?).await
    }

    /// A node, for people.
    fn name(&self, node: NodeId) -> String {
        (self.addresses)(node).unwrap_or_else(|| format!("a node without an address ({:016x})", node.0))
    }
}

/// Whether a node has the snapshot before this entry.
fn has(lists: &[(NodeId, Vec<SnapshotRecord>)], entry: u64) -> impl Fn(NodeId) -> bool {
    move |node| lists.iter().any(|(of, list)| *of == node && list.iter().any(|record| record.entry == entry))
}

/// Sends a node a request that concerns a log.
pub(super) async fn call(
    address: Option<String>,
    (node, log): (NodeId, u64),
    request: SnapshotRequest,
) -> Result<Stream, NodeFault> {
    call_qualified(address, (node, log), request, None).await
}

async fn call_qualified(
    address: Option<String>,
    (node, log): (NodeId, u64),
    request: SnapshotRequest,
    qualifier: Option<Qualifier>,
) -> Result<Stream, NodeFault> {
    let caller = Caller::Snapshots { node, log, request };
    let called = match qualifier {
        Some(qualifier) => link::call_extended(address, caller, qualifier).await,
        None => link::call(address, caller).await,
    };
    Ok(called.map_err(FrameError::from)?)
}

/// Waits for a node's answer.
pub(super) async fn answer<T: DeserializeOwned>(reader: &mut (impl AsyncRead + Unpin)) -> Result<T, NodeFault> {
    Ok(extended_answer(reader).await?.0)
}

/// The same, and whether its extension is `true`.
async fn extended_answer<T: DeserializeOwned>(reader: &mut (impl AsyncRead + Unpin)) -> Result<(T, bool), NodeFault> {
    let answer = timeout(ANSWER_TIME, read_extended::<Result<T, Refusal>, bool>(reader)).await;
    let (answer, extension, _) = answer.map_err(io::Error::from).map_err(FrameError::from)??;
    Ok((answer?, extension == Some(true)))
}

async fn store(access: LogAccess, node: NodeId, part: Part, path: PathBuf) -> Result<(), NodeFault> {
    let (request, qualifier) = (SnapshotRequest::Store(part.snapshot), part.increment.map(Qualifier::Increment));
    let mut stream = call_qualified((access.addresses)(node), (node, access.log), request, qualifier).await?;
    let (lacks_it, takes_increment) = extended_answer::<bool>(&mut stream).await?;
    if !lacks_it {
        return Ok(());
    }
    if takes_increment != part.increment.is_some() {
        return Err(Refusal::Failed("its release stores only whole snapshots".into()).into());
    }
    let file = File::open(path).await.map_err(TransferError::File)?.into_std().await;
    let (mut reader, writer) = tokio::io::split(stream);
    match send(Content::new([(file, part.bytes())], part.checksum()), writer).await {
        // The node may have said why it does not take the rest.
        Err(TransferError::Connection(error)) => match answer(&mut reader).await {
            Err(NodeFault::Refused(refusal)) => Err(refusal.into()),
            Ok(()) | Err(NodeFault::Transfer(_)) => Err(error.into()),
        },
        sent => {
            sent?;
            answer(&mut reader).await
        }
    }
}

async fn fetch(access: &LogAccess, node: NodeId, entry: u64, to: &Path) -> Result<(), NodeFault> {
    let request = SnapshotRequest::Send { entry };
    let mut stream = call((access.addresses)(node), (node, access.log), request).await?;
    let part = Part::whole(answer(&mut stream).await?);
    let file = File::create(to).await.map_err(TransferError::File)?;
    let received = receive(&mut stream, &part, file, Duration::ZERO, false).await;
    if received.is_err() {
        // Nobody should take a part for the whole.
        let _ = tokio::fs::remove_file(to).await;
    }
    Ok(received?)
}
