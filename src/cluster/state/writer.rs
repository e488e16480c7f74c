//! Writes what agents and operators decide. Every write depends on the versions of the data that it is based on, so a
//! write that is based on old data has no effect. Writes can therefore be repeated, and the loss of a server or an
//! answer costs only time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use lockstep_arbiter::ensemble::{ELECTION, PATIENCE, Server};
use lockstep_arbiter::register::from_text;
use lockstep_arbiter::zookeeper::{Session, Sessions};
use tokio::time::{Instant, timeout};
use zookeeper_client as zk;

use super::error::ClusterError;
use super::{Versioned, Vm};
use crate::records::Document;
use crate::records::paths::Paths;
use crate::records::placement::Placement;
use crate::spec::Spec;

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

/// Writes to the ensemble.
#[derive(Clone)]
pub struct Writer {
    pub(crate) sessions: Arc<Sessions>,
    paths: Paths,
    /// Time limit for a write.
    patience: Duration,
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
        Writer { sessions, paths, patience: PATIENCE }
    }

    /// Lets each write outlast an election. An agent has other work, and decides anew instead.
    pub(crate) fn patient(self) -> Self {
        Writer { patience: ELECTION, ..self }
    }

    /// Asks one server after the other until one answers.
    async fn ask<T>(
        &self,
        path: &str,
        work: impl AsyncFn(&Session) -> Result<T, zk::Error>,
    ) -> Result<T, ClusterError> {
        let until = Instant::now() + self.patience;
        let mut but: Option<String> = None;
        let mut last = None;
        loop {
            let rest = until.saturating_duration_since(Instant::now());
            let Ok((link, session)) = timeout(rest, self.sessions.any(but.as_deref())).await else {
                return Err(last.unwrap_or_else(|| self.sessions.no_answer().into()));
            };
            let asked = async {
                tokio::select! {
                    answer = work(&session) => answer,
                    () = session.gone() => Err(zk::Error::ConnectionLoss),
                }
            };
            let error = match timeout(EACH, asked).await {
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

    /// Creates the parent nodes for later writes.
    pub async fn prepare(&self) -> Result<(), ClusterError> {
        let path = self.paths.reservations();
        self.ask(&path, async |session| session.client.mkdir(&path, &session.persistent()).await).await
    }

    /// Writes a placement and updates the reservations of its new hosts, in one transaction.
    pub async fn place(&self, placing: &Placing<'_>) -> Result<Written, ClusterError> {
        let path = self.paths.placement(placing.vm);
        let bytes = placing.placement.to_bytes();
        let note = format!("{} (placement {})", placing.vm, placing.placement.number);
        self.ask(&path, async |session| {
            let mut transaction = session.client.new_multi_writer();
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
            let mut transaction = session.client.new_multi_writer();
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
        spec: (&Spec, Option<i32>),
        placement: Option<(&Placement, Option<i32>)>,
    ) -> Result<Written, ClusterError> {
        self.specify_with(vm, spec, placement, None).await
    }

    /// The same, and so is the record of the networks.
    pub(crate) async fn specify_with(
        &self,
        vm: &str,
        (spec, instead_of): (&Spec, Option<i32>),
        placement: Option<(&Placement, Option<i32>)>,
        networks: Option<(Vec<u8>, Option<i32>)>,
    ) -> Result<Written, ClusterError> {
        let path = self.paths.spec(vm);
        self.ask(&path, async |session| {
            let (client, options) = (&session.client, session.persistent());
            if instead_of.is_none() {
                let above = path.rsplit_once('/').map_or("", |(above, _)| above);
                client.mkdir(above, &options).await?;
            }
            let mut transaction = client.new_multi_writer();
            let mut nodes = vec![(path.clone(), spec.to_bytes(), instead_of)];
            nodes.extend(placement.map(|(is, instead_of)| (self.paths.placement(vm), is.to_bytes(), instead_of)));
            nodes.extend(networks.clone().map(|(bytes, instead_of)| (self.paths.networks(), bytes, instead_of)));
            for (path, bytes, instead_of) in nodes {
                put(&mut transaction, session, &path, &bytes, instead_of)?;
            }
            commit(transaction).await
        })
        .await
    }

    /// Reads the newest record of the networks.
    pub(crate) async fn read_networks<D: Document>(&self) -> Result<Option<Versioned<D>>, ClusterError> {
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
    pub(crate) async fn write_networks(&self, bytes: &[u8], instead_of: Option<i32>) -> Result<Written, ClusterError> {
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

    /// Deletes a VM's specification and placement. If the VM has no replicas, deletes all its data, unless a replica
    /// has appeared or the register has changed since `vm` was read.
    pub async fn forget(&self, name: &str, vm: &Vm) -> Result<Written, ClusterError> {
        let path = self.paths.spec(name);
        self.ask(&path, async |session| {
            let client = &session.client;
            let mut transaction = client.new_multi_writer();
            if let Some(spec) = &vm.spec {
                transaction.add_delete(&path, Some(spec.version))?;
            }
            if let Some(placement) = &vm.placement {
                transaction.add_delete(&self.paths.placement(name), Some(placement.version))?;
            }
            if vm.sides.is_empty() {
                let register = self.paths.register(name);
                match client.get_data(&register).await {
                    Ok((bytes, stat)) if from_text(name, &bytes).ok() == vm.register => {
                        transaction.add_delete(&register, Some(stat.version))?;
                    }
                    Err(zk::Error::NoNode) if vm.register.is_none() => {}
                    Ok(_) | Err(zk::Error::NoNode) => return Ok(Written::Overtaken),
                    Err(error) => return Err(error),
                }
                // If a replica appears meanwhile, it has a node below `sides`, and the whole transaction fails.
                for path in [self.paths.events(name), self.paths.sides(name)] {
                    if client.check_stat(&path).await?.is_some() {
                        transaction.add_delete(&path, None)?;
                    }
                }
                transaction.add_delete(&self.paths.vm(name), None)?;
            }
            commit(transaction).await
        })
        .await
    }
}
