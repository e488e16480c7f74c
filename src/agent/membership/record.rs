//! The roster and the tokens, as one value at the arbiters. So a removal and the end of all tokens are one change.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use lockstep_arbiter::SharedValue;
use lockstep_arbiter::ensemble::ELECTION;
use lockstep_arbiter::names::roster_path;
use lockstep_arbiter::uri::OWN_CLUSTER;
use lockstep_arbiter::zookeeper::Sessions;
use lockstep_arbiter::zookeeper::value::Value;
use lockstep_cluster::state::reader;
use lockstep_store::catalogue::Known;
use lockstep_transport::enrolment::Token;
use lockstep_transport::roster::{self, Roster};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::local::now_s;

/// The most tokens that are kept. Expired ones stay, so that their holders are told why they are refused.
const TOKENS: usize = 64;
/// The most requests to the arbiters at a time. Each takes a thread, and strangers can cause them.
const REQUESTS: usize = 8;

/// See the module.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The roster. Readers that want only this ignore the rest.
    #[serde(flatten)]
    pub roster: Roster,
    /// The tokens.
    pub tokens: Vec<Issued>,
}

/// A token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    secret: String,
    /// When it expires, in seconds since 1970.
    pub expires_s: u64,
}

impl Record {
    /// The token with this ID, and when it expires.
    pub fn token(&self, id: &str) -> Option<(Token, u64)> {
        let mut tokens = self.tokens.iter().filter_map(|issued| Some((issued.secret.parse().ok()?, issued.expires_s)));
        tokens.find(|(token, _): &(Token, u64)| token.id() == id)
    }
}

/// The arbiters of this computer's cluster.
#[derive(Clone)]
pub struct Arbiters {
    /// Sessions with them.
    pub sessions: Arc<Sessions>,
    value: Arc<Value>,
    requests: Arc<Semaphore>,
}

impl Arbiters {
    /// Starts to open sessions.
    pub fn open() -> anyhow::Result<Self> {
        let sessions = reader::open(&OWN_CLUSTER.parse()?)?;
        let value = Arc::new(Value::at(roster_path(sessions.root()), sessions.clone()));
        Ok(Arbiters { sessions, value, requests: Arc::new(Semaphore::new(REQUESTS)) })
    }

    async fn ask<T: Send + 'static>(
        &self,
        question: impl FnOnce(&Value) -> Result<T, lockstep_arbiter::SharedValueError> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (turn, value) = (self.requests.clone().acquire_owned().await?, self.value.clone());
        spawn_blocking(move || (question(&value), turn).0).await?.map_err(|error| anyhow!(error))
    }

    /// The record and its number. `None`: there is none.
    async fn find(&self) -> anyhow::Result<Option<(u64, Record)>> {
        let Some((number, bytes)) = self.ask(Value::read).await? else { return Ok(None) };
        roster::adopt(Roster::from_bytes(&bytes)?);
        Ok(Some((number, serde_json::from_slice(&bytes)?)))
    }

    async fn set(&self, number: u64, record: &Record) -> anyhow::Result<bool> {
        let bytes = serde_json::to_vec(record)?;
        ensure!(bytes.len() <= roster::MAX_BYTES, "the roster is full: remove keys that nobody uses");
        let is_set = self.ask(move |value| value.set(number, &bytes)).await?;
        if is_set {
            roster::adopt(record.roster.clone());
        }
        Ok(is_set)
    }

    /// Reads the record through a majority.
    pub async fn read(&self) -> anyhow::Result<Record> {
        self.change(|record| Ok(record.clone())).await
    }

    /// Reads the record through a majority, unless it still has the number `known`, which is then updated.
    pub(super) async fn read_if_changed(&self, known: &mut Option<u64>) -> anyhow::Result<()> {
        let number = self.ask(Value::peek).await?;
        if *known != Some(number) || number == 0 {
            self.read().await?;
            *known = Some(number);
        }
        Ok(())
    }

    /// Like [`read`](Self::read), but it waits while the arbiters elect a leader or change their group.
    pub(crate) async fn read_with_retries(&self) -> anyhow::Result<Record> {
        let began = Instant::now();
        loop {
            match self.read().await {
                Err(_) if began.elapsed() < ELECTION => sleep(Duration::from_millis(100)).await,
                result => return result,
            }
        }
    }

    /// Changes the record. `change` is called again if somebody else was faster, or an answer was lost.
    pub async fn change<T>(&self, mut change: impl FnMut(&mut Record) -> anyhow::Result<T>) -> anyhow::Result<T> {
        loop {
            let (number, old) = match self.find().await? {
                Some(found) => found,
                None => {
                    let first = roster::current().filter(|roster| roster.version == 1);
                    let first = first.context("the arbiters have no roster: has a majority of them lost its data?")?;
                    self.set(1, &Record { roster: Roster::clone(&first), tokens: Vec::new() }).await?;
                    continue;
                }
            };
            let mut new = old.clone();
            let result = change(&mut new)?;
            new.roster.version += u64::from(new.roster != old.roster);
            if new == old || self.set(number + 1, &new).await? {
                return Ok(result);
            }
        }
    }

    /// Makes a token.
    pub async fn issue(&self, valid: Duration) -> anyhow::Result<Token> {
        let (token, expires_s) = (Token::random(), now_s().saturating_add(valid.as_secs()));
        self.change(|record| {
            if record.token(&token.id()).is_none() {
                record.tokens.sort_by_key(|issued| std::cmp::Reverse(issued.expires_s));
                record.tokens.truncate(TOKENS - 1);
                record.tokens.push(Issued { secret: token.secret().into(), expires_s });
            }
            Ok(())
        })
        .await?;
        Ok(token)
    }

    /// Reads the catalogue of the storage nodes.
    pub async fn catalogue(&self) -> anyhow::Result<Known> {
        Ok(Known::read(lockstep_arbiter::catalogue::over(self.sessions.clone())).await?)
    }
}
