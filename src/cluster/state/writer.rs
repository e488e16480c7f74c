//! Writes what agents and operators decide. Every write depends on the versions of the data that it is based on, so a
//! write that is based on old data has no effect. Writes can therefore be repeated, and the loss of a server or an
//! answer costs only time.
//!
//! The nodes of a new VM repeat the versions of a removed one. So a write can also depend on the version of the record of
//! the removed VMs ([`Writer::based_on`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::{ELECTION, PATIENCE, Server};
use lockstep_arbiter::register::{from_text, to_text};
use lockstep_arbiter::removed::RemovedVms;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use lockstep_spec::VmSpec;
use lockstep_spec::document::{Document, RecordError};
use tokio::time::Instant;
use zookeeper_client as zk;

use super::error::ClusterError;
use super::{Versioned, View, Vm};
use crate::records::paths::Paths;
use crate::records::placement::Placement;

/// Time limit for one request to one server.
const EACH: Duration = Duration::from_millis(600);

/// The outcome of a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Written {
    /// The write has taken effect.
    Done,
    /// Data that the write depends on has changed. Nothing was written.
    Overtaken,
}

/// A placement that is to be written.
#[derive(Clone, Debug)]
pub struct Placing<'a> {
    /// The VM.
    pub vm: &'a str,
    /// The version that it replaces; `None`: there is none yet.
    pub instead_of: Option<i32>,
    /// The version of the specification that it is based on.
    pub spec_version: i32,
    /// The placement.
    pub placement: &'a Placement,
    /// The hosts that were not in the old placement, with the version of their reservations when those were read.
    pub added: BTreeMap<&'a str, Option<i32>>,
}

/// The path of a node, its data, and the version that they replace (`None`: there is none yet).
type NodeWrite = (String, Vec<u8>, Option<i32>);

/// Writes to the ensemble.
#[derive(Clone)]
pub struct Writer {
    /// The connections to the arbiters.
    pub sessions: Arc<Sessions>,
    paths: Paths,
    /// Time limit for a write.
    timeout: Duration,
    /// The version that the record of the removed VMs must still have.
    removals: Option<i32>,
}

/// Whether an error of an operation in a transaction means [`Written::Overtaken`].
fn is_overtaken(error: &zk::Error) -> bool {
    matches!(error, zk::Error::BadVersion | zk::Error::NodeExists | zk::Error::NoNode | zk::Error::NotEmpty)
}

/// Adds the write of a node over the version `instead_of` (`None`: there is none yet).
fn put(
    transaction: &mut zk::MultiWriter<'_>,
    session: &Session,
    path: &str,
    bytes: &[u8],
    instead_of: Option<i32>,
) -> Result<(), zk::Error> {
    match instead_of {
        Some(version) => transaction.add_set_data(path, bytes, Some(version)),
        None => transaction.add_create(path, bytes, &session.persistent()),
    }
}

async fn commit(transaction: zk::MultiWriter<'_>) -> Result<Written, zk::Error> {
    let mut transaction = transaction;
    match transaction.commit().await {
        Ok(_) => Ok(Written::Done),
        Err(zk::MultiWriteError::OperationFailed { source, .. }) if is_overtaken(&source) => Ok(Written::Overtaken),
        Err(error) => Err(error.into()),
    }
}

impl Writer {
    /// Writes through these sessions.
    pub fn new(sessions: Arc<Sessions>) -> Self {
        let paths = Paths::below(sessions.root());
        Writer { sessions, paths, timeout: PATIENCE, removals: None }
    }

    /// A writer whose placements, confirmations and specifications are overtaken if a VM was removed since this view.
    pub fn based_on(&self, view: &View) -> Self {
        Writer { removals: view.removed.as_ref().map(|removed| removed.version), ..self.clone() }
    }

    fn transaction<'a>(&self, session: &'a Session) -> Result<zk::MultiWriter<'a>, zk::Error> {
        let mut transaction = session.client.new_multi_writer();
        if let Some(version) = self.removals {
            transaction.add_check_version(&self.paths.removed(), version)?;
        }
        Ok(transaction)
    }

    /// Lets each write outlast an election. An agent has other work, and decides anew instead.
    pub fn retrying(self) -> Self {
        Writer { timeout: ELECTION, ..self }
    }

    /// Asks one server after the other until one answers.
    async fn ask<T>(
        &self,
        path: &str,
        work: impl AsyncFn(&Session) -> Result<T, zk::Error>,
    ) -> Result<T, ClusterError> {
        let until = Instant::now() + self.timeout;
        let mut but: Option<String> = None;
        let mut last = None;
        loop {
            let rest = until.saturating_duration_since(Instant::now());
            let Ok((link, session)) = tokio::time::timeout(rest, self.sessions.any(but.as_deref())).await else {
                return Err(last.unwrap_or_else(|| self.sessions.no_answer().into()));
            };
            let asked = async {
                tokio::select! {
                    answer = work(&session) => answer,
                    () = session.gone() => Err(zk::Error::ConnectionLoss),
                }
            };
            let error = match tokio::time::timeout(EACH, asked).await {
                Ok(Ok(answer)) => return Ok(answer),
                Ok(Err(error)) => error,
                Err(_) => zk::Error::Timeout,
            };
            let transient = super::is_transient(&error);
            let error =
                ClusterError::Write { location: self.sessions.location().into(), path: path.into(), source: error };
            if !transient || Instant::now() >= until {
                return Err(error);
            }
            (but, last) = (Some(link.address().to_owned()), Some(error));
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    /// Creates the nodes that later writes depend on.
    pub async fn prepare(&self) -> Result<(), ClusterError> {
        for path in [self.paths.removed(), self.paths.reservations()] {
            self.ask(&path, async |session| session.client.mkdir(&path, &session.persistent()).await).await?;
        }
        Ok(())
    }

    /// Writes a placement and updates the reservations of its new hosts, in one transaction.
    pub async fn place(&self, placing: &Placing<'_>) -> Result<Written, ClusterError> {
        let path = self.paths.placement(placing.vm);
        let bytes = placing.placement.to_bytes();
        let note = format!("{} (placement {})", placing.vm, placing.placement.number);
        self.ask(&path, async |session| {
            let mut transaction = self.transaction(session)?;
            transaction.add_check_version(&self.paths.spec(placing.vm), placing.spec_version)?;
            put(&mut transaction, session, &path, &bytes, placing.instead_of)?;
            for (host, version) in &placing.added {
                put(&mut transaction, session, &self.paths.reservation(host), note.as_bytes(), *version)?;
            }
            commit(transaction).await
        })
        .await
    }

    /// Checks through a majority that a VM's placement still has this version.
    pub async fn confirm(&self, vm: &str, version: i32) -> Result<Written, ClusterError> {
        let path = self.paths.placement(vm);
        self.ask(&path, async |session| {
            let mut transaction = self.transaction(session)?;
            transaction.add_check_version(&path, version)?;
            commit(transaction).await
        })
        .await
    }

    /// Writes a VM's specification over the version `instead_of` (`None`: there is none yet). If a placement is given,
    /// it is written in the same transaction and by the same rule.
    pub async fn specify(
        &self,
        vm: &str,
        spec: (&VmSpec, Option<i32>),
        placement: Option<(&Placement, Option<i32>)>,
    ) -> Result<Written, ClusterError> {
        self.write_nodes(vm, self.spec_nodes(vm, spec, placement)).await
    }

    /// Like `specify`, for a VM that may be new to `view`, and with the record of the networks. A new VM begins above
    /// the generations of all removed ones that had its name.
    pub async fn specify_with(
        &self,
        view: &View,
        vm: &str,
        spec: (&VmSpec, Option<i32>),
        placement: Option<(&Placement, Option<i32>)>,
        networks: Option<(Vec<u8>, Option<i32>)>,
    ) -> Result<Written, ClusterError> {
        let first = view.first_records(vm, placement.map(|(wanted, _)| wanted));
        let mut nodes = self.spec_nodes(vm, spec, first.as_ref().map(|first| (&first.placement, None)).or(placement));
        nodes.extend(first.map(|first| (self.paths.register(vm), to_text(vm, &first.register).into_bytes(), None)));
        nodes.extend(networks.map(|(bytes, instead_of)| (self.paths.networks(), bytes, instead_of)));
        if view.is_unused(vm) {
            let removals = Some(self.version_of_removed(view).await?);
            return Writer { removals, ..self.clone() }.write_nodes(vm, nodes).await;
        }
        self.based_on(view).write_nodes(vm, nodes).await
    }

    fn spec_nodes(
        &self,
        vm: &str,
        (spec, instead_of): (&VmSpec, Option<i32>),
        placement: Option<(&Placement, Option<i32>)>,
    ) -> Vec<NodeWrite> {
        let mut nodes = vec![(self.paths.spec(vm), spec.to_bytes(), instead_of)];
        nodes.extend(placement.map(|(is, instead_of)| (self.paths.placement(vm), is.to_bytes(), instead_of)));
        nodes
    }

    /// Writes a VM's specification, which is the first of `nodes`, and the others in one transaction.
    async fn write_nodes(&self, vm: &str, nodes: Vec<NodeWrite>) -> Result<Written, ClusterError> {
        self.ask(&self.paths.spec(vm), async |session| {
            if matches!(nodes[..], [(_, _, None), ..]) {
                session.client.mkdir(&self.paths.vm(vm), &session.persistent()).await?;
            }
            let mut transaction = self.transaction(session)?;
            for (path, bytes, instead_of) in &nodes {
                put(&mut transaction, session, path, bytes, *instead_of)?;
            }
            commit(transaction).await
        })
        .await
    }

    /// The version of the record of the removed VMs that `view` shows. If there was none, it is created empty.
    async fn version_of_removed(&self, view: &View) -> Result<i32, ClusterError> {
        if let Some(removed) = &view.removed {
            return Ok(removed.version);
        }
        let path = self.paths.removed();
        let create = async |session: &Session| {
            session.client.mkdir(&path, &session.persistent()).await?;
            session.client.get_data(&path).await
        };
        let (bytes, stat) = self.ask(&path, create).await?;
        match RemovedVms::from_bytes(&bytes) {
            Ok(_) if bytes.is_empty() => Ok(stat.version),
            // The write will be overtaken.
            Ok(_) => Ok(0),
            Err(error) => {
                let (location, source) = (self.sessions.location().into(), RecordError::Json(error));
                Err(ClusterError::Record { location, path, source })
            }
        }
    }

    /// Reads the newest record of the networks.
    pub async fn read_networks<D: Document>(&self) -> Result<Option<Versioned<D>>, ClusterError> {
        let path = self.paths.networks();
        let read = async |session: &Session| {
            session.barrier(self.sessions.root()).await?;
            match session.client.get_data(&path).await {
                Err(zk::Error::NoNode) => Ok(None),
                read => read.map(Some),
            }
        };
        let Some((bytes, stat)) = self.ask(&path, read).await? else { return Ok(None) };
        let location = self.sessions.location().into();
        let is = D::from_bytes(&bytes).map_err(|source| ClusterError::Record { location, path, source })?;
        Ok(Some(Versioned { is, version: stat.version }))
    }

    /// Writes that record over the version `instead_of`.
    pub async fn write_networks(&self, bytes: &[u8], instead_of: Option<i32>) -> Result<Written, ClusterError> {
        self.prepare().await?;
        let path = self.paths.networks();
        self.ask(&path, async |session| {
            let mut transaction = session.client.new_multi_writer();
            put(&mut transaction, session, &path, bytes, instead_of)?;
            commit(transaction).await
        })
        .await
    }

    /// Deletes these versions of a VM's specification and placement, and nothing else.
    pub async fn unspecify(&self, vm: &str, spec: i32, placement: Option<i32>) -> Result<Written, ClusterError> {
        let path = self.paths.spec(vm);
        self.ask(&path, async |session| {
            let mut transaction = session.client.new_multi_writer();
            transaction.add_delete(&path, Some(spec))?;
            if let Some(version) = placement {
                transaction.add_delete(&self.paths.placement(vm), Some(version))?;
            }
            commit(transaction).await
        })
        .await
    }

    /// Deletes the specification and placement of `vm`, as `view` has it. If the VM has no replicas, deletes all its data
    /// and records its removal, unless a replica has appeared or the register has changed since.
    pub async fn forget(&self, view: &View, name: &str, vm: &Vm) -> Result<Written, ClusterError> {
        let (path, removals) = (self.paths.spec(name), self.version_of_removed(view).await?);
        let removed = view.removed_with(name, vm.generation()).is.to_bytes();
        self.ask(&path, async |session| {
            let client = &session.client;
            let mut transaction = client.new_multi_writer();
            let unreadable = view.unreadable_specs.get(name).map(|spec| spec.version);
            if let Some(version) = vm.spec.as_ref().map(|spec| spec.version).or(unreadable) {
                transaction.add_delete(&path, Some(version))?;
            }
            if let Some(placement) = &vm.placement {
                transaction.add_delete(&self.paths.placement(name), Some(placement.version))?;
            }
            if !vm.replicas.is_empty() {
                transaction.add_check_version(&self.paths.removed(), removals)?;
                return commit(transaction).await;
            }
            let register = self.paths.register(name);
            match client.get_data(&register).await {
                Ok((bytes, stat)) if from_text(name, &bytes).ok() == vm.register => {
                    transaction.add_delete(&register, Some(stat.version))?;
                }
                Err(zk::Error::NoNode) if vm.register.is_none() => {}
                Ok(_) | Err(zk::Error::NoNode) => return Ok(Written::Overtaken),
                Err(error) => return Err(error),
            }
            // If a replica appears meanwhile, it has a node below `sides`, and the whole transaction fails. So would it
            // with the replica of an earlier VM.
            let has_orphans = view.orphans.iter().any(|orphan| orphan.vm == name);
            let parents = [self.paths.replicas(name), self.paths.vm(name)].into_iter().filter(|_| !has_orphans);
            for path in [self.paths.events(name)].into_iter().chain(parents) {
                if client.check_stat(&path).await?.is_some() {
                    transaction.add_delete(&path, None)?;
                }
            }
            transaction.add_set_data(&self.paths.removed(), &removed, Some(removals))?;
            commit(transaction).await
        })
        .await
    }

    /// Records the removal of a VM whose newest generation was `newest`, unless that is done.
    pub async fn record_removal(&self, name: &str, newest: u64) -> Result<(), ClusterError> {
        let path = self.paths.removed();
        self.ask(&path, async |session| {
            loop {
                let (bytes, stat) = session.client.get_data(&path).await?;
                // The status reports a damaged record, and an operator must look at it.
                let Ok(mut removed) = RemovedVms::from_bytes(&bytes) else { return Ok(()) };
                if removed.floor_of(name) > Some(newest) {
                    return Ok(());
                }
                removed.add(name, newest);
                match session.client.set_data(&path, &removed.to_bytes(), Some(stat.version)).await {
                    Err(zk::Error::BadVersion) => {}
                    written => return written.map(drop),
                }
            }
        })
        .await
    }
}
