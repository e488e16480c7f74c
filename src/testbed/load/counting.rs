//! Counting clients. Each increments its own key over one connection, as fast as the answers arrive. So it always knows
//! which value the guest must have. The times of the answers show how long each client waited during a take-over.

use std::io::{Error, ErrorKind, Result};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::redis::{Connection, Reply};

/// The observations of one client.
#[derive(Debug, Default)]
pub struct Account {
    /// When each answer arrived.
    pub answers: Vec<Instant>,
    /// Increments that were acknowledged to the client but are missing in the guest.
    pub lost: u64,
    /// Increments in the guest that the client did not request.
    pub doubled: u64,
    /// Why it stopped early.
    pub trouble: Option<Error>,
}

/// Running clients, each with a thread. They stop when this is dropped.
pub struct Counting {
    clients: Vec<JoinHandle<Account>>,
    over: Arc<AtomicBool>,
    answered: watch::Receiver<u64>,
}

impl Counting {
    /// Starts `clients` connections to `address` from this thread's network.
    pub fn begin(address: SocketAddr, clients: usize) -> Self {
        let over = Arc::<AtomicBool>::default();
        let (count, answered) = watch::channel(0);
        let client = |client| {
            let (over, count) = (over.clone(), count.clone());
            std::thread::spawn(move || {
                let mut account = Account::default();
                let key = format!("client:{client}");
                account.trouble = attempt(address, &key, &over, &count, &mut account).err();
                account
            })
        };
        let clients = (0..clients).map(client).collect();
        Counting { clients, over, answered }
    }

    /// Waits until all clients together have received `answers` more answers. False: all clients have stopped before
    /// that.
    pub async fn wait_for(&mut self, answers: u64) -> bool {
        let goal = *self.answered.borrow() + answers;
        self.answered.wait_for(|&answered| answered >= goal).await.is_ok()
    }

    /// Stops the clients, lets them compare their value with the guest's, and returns their observations.
    pub fn end(mut self) -> Vec<Account> {
        self.over.store(true, Ordering::Relaxed);
        let clients = std::mem::take(&mut self.clients).into_iter();
        clients.map(|client| client.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))).collect()
    }
}

impl Drop for Counting {
    fn drop(&mut self) {
        self.over.store(true, Ordering::Relaxed);
    }
}

fn attempt(
    address: SocketAddr,
    key: &str,
    over: &AtomicBool,
    count: &watch::Sender<u64>,
    account: &mut Account,
) -> Result<()> {
    let mut connection = Connection::open(address)?;
    let mut told = 0;
    while !over.load(Ordering::Relaxed) {
        let value = match connection.ask(&["INCR", key])? {
            Reply::Integer(value) => value,
            reply => return Err(Error::new(ErrorKind::InvalidData, format!("`INCR` was answered by {reply:?}"))),
        };
        account.answers.push(Instant::now());
        account.compare(told + 1, value);
        told = value;
        count.send_modify(|count| *count += 1);
    }
    account.compare(told, connection.number(key)?);
    Ok(())
}

/// Fails if a client lost its connection, or an increment was lost or applied twice.
pub fn check(accounts: &[Account]) -> anyhow::Result<()> {
    for account in accounts {
        if let Some(trouble) = &account.trouble {
            anyhow::bail!("a client lost its server: {trouble}");
        }
        let (lost, doubled) = (account.lost, account.doubled);
        anyhow::ensure!((lost, doubled) == (0, 0), "{lost} increments lost, {doubled} applied twice");
    }
    Ok(())
}

impl Account {
    fn compare(&mut self, expected: i64, found: i64) {
        let difference = found.abs_diff(expected);
        if found < expected {
            self.lost += difference;
        } else {
            self.doubled += difference;
        }
    }

    /// The first answer after `moment`.
    pub fn first_after(&self, moment: Instant) -> Option<Instant> {
        self.answers.get(self.answers.partition_point(|&answer| answer <= moment)).copied()
    }

    /// The longest time between two successive answers, where the second arrived after `from` and not after `to`.
    pub fn longest_pause(&self, from: Instant, to: Instant) -> Option<Duration> {
        let pauses = self.answers.windows(2).filter(|pair| pair[1] > from && pair[1] <= to);
        pauses.map(|pair| pair[1] - pair[0]).max()
    }

    /// How many answers arrived after `from` and not after `to`.
    pub fn answers_between(&self, from: Instant, to: Instant) -> usize {
        let until = |moment| self.answers.partition_point(|&answer| answer <= moment);
        until(to).saturating_sub(until(from))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_an_account_shows() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let account = Account { answers: [1, 2, 5, 250, 251].map(at).to_vec(), ..Account::default() };
        assert_eq!(account.first_after(at(5)), Some(at(250)));
        assert_eq!(account.first_after(at(251)), None);
        assert_eq!(account.longest_pause(at(0), at(5)), Some(Duration::from_millis(3)));
        assert_eq!(account.longest_pause(at(5), at(260)), Some(Duration::from_millis(245)));
        assert_eq!(account.longest_pause(at(251), at(260)), None);
        assert_eq!((account.answers_between(at(0), at(5)), account.answers_between(at(5), at(250))), (3, 1));
    }

    #[test]
    fn what_is_lost_and_what_is_doubled() {
        let mut account = Account::default();
        account.compare(5, 5);
        account.compare(5, 3);
        account.compare(3, 4);
        assert_eq!((account.lost, account.doubled), (2, 1));
    }
}
