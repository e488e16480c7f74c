//! Asks the daemons of a cluster for their reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use lockstep_arbiter::zookeeper::Sessions;
use lockstep_cluster::local_system::report::Daemon;
use lockstep_transport::roster::Roster;
use tokio::task::JoinSet;

use super::local::{MEMBER_PORT, Membership, now_s};
use super::port::{self, Answer};
use super::record::Arbiters;
use super::tasks::Task;

/// Asks all daemons of a roster, as the member with this ID. Returns their answers, and what they say of their machines.
async fn ask_all(roster: &Roster, id: &str) -> (BTreeMap<String, Answer>, BTreeMap<String, Daemon>) {
    let asked = roster.machines().map(|(name, _, address)| {
        let (name, id) = (name.clone(), id.to_owned());
        async move {
            let began_s = now_s();
            let (answer, stream) = port::greet((address, MEMBER_PORT), &id).await.ok()?;
            let daemon = async {
                let (Answer::Greeting(greeting), Some(stream)) = (&answer, stream) else { return None };
                let clock_difference_s = greeting.time_s.abs_diff(greeting.time_s.clamp(began_s, now_s().max(began_s)));
                Some((name.clone(), Daemon { clock_difference_s, report: port::ask_for_report(stream).await? }))
            };
            let daemon = daemon.await;
            Some(((name, answer), daemon))
        }
    });
    let (answers, daemons): (_, Vec<_>) = JoinSet::from_iter(asked).join_all().await.into_iter().flatten().unzip();
    (answers, daemons.into_iter().flatten().collect())
}

/// What the daemons of this computer's cluster say of their machines.
pub async fn ask_daemons(roster: Arc<Roster>) -> BTreeMap<String, Daemon> {
    match Membership::find() {
        Ok(Some(me)) => ask_all(&roster, &me.id).await.1,
        Ok(None) | Err(_) => BTreeMap::new(),
    }
}

/// The cluster that this computer is a member of.
pub struct OwnCluster {
    /// Sessions with its arbiters.
    pub sessions: Arc<Sessions>,
    me: Membership,
    answers: BTreeMap<String, Answer>,
}

impl OwnCluster {
    /// Fails if there is none.
    pub fn open() -> anyhow::Result<Self> {
        let me = Membership::required()?;
        Ok(OwnCluster { sessions: Arbiters::open()?.sessions, me, answers: BTreeMap::new() })
    }

    /// What the daemons say of their machines.
    pub async fn ask_daemons(&mut self, roster: Arc<Roster>) -> BTreeMap<String, Daemon> {
        let daemons;
        (self.answers, daemons) = ask_all(&roster, &self.me.id).await;
        daemons
    }

    /// Has the daemon at this address carry out a task.
    pub async fn request(&self, address: std::net::IpAddr, task: Task) -> anyhow::Result<bool> {
        port::request(address, &self.me.id, task).await
    }

    /// Adopts a newer roster that they have sent. Fails if they say that this computer was removed.
    pub fn heed(&self, known: &Roster) -> anyhow::Result<()> {
        port::heed(known, &self.answers)
    }
}
