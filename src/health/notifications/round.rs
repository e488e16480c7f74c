//! Decides who sends, when the ledger is saved, and when the dead man's switch is pinged.
//!
//! An item is saved before it is sent, and removed afterwards. So it is repeated only if the sender dies or loses the
//! arbiters in between, or the receiver's answer is lost.

use super::item::Item;
use super::ledger::{Check, Ledger, Undelivered};

/// The maximum number of messages in a round. Discord takes a burst of five.
pub(crate) const MAX_MESSAGES: usize = 5;

/// The arbiters have not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unavailable;

/// All that a notifier does to the outside. Each call has a time-out.
pub trait Environment {
    fn now_ms(&self) -> u64;
    /// Whether this notifier is the first in the queue. It enters at the back if it is not in it.
    async fn is_sender(&self) -> Result<bool, Unavailable>;
    /// Goes to the back of the queue.
    async fn resign(&self);
    /// The shared ledger, and its version.
    async fn load(&self) -> Result<(u64, Ledger), Unavailable>;
    /// `false`: the shared ledger no longer has this version.
    async fn replace(&self, version: u64, ledger: &Ledger) -> Result<bool, Unavailable>;
    /// Examines the cluster. The error is the finding that this machine reaches no majority.
    async fn check(&self) -> Result<Check, Box<Item>>;
    /// Whether these items fit into one message.
    fn fits(&self, items: &[Item]) -> bool;
    async fn deliver(&self, items: &[Item]) -> Result<(), Undelivered>;
    /// Pings the dead man's switch, if there is one.
    async fn ping(&self) -> Result<(), String>;
}

/// The state of one notifier.
#[derive(Default)]
pub struct Notifier {
    /// For the lost majority, of which the arbiters can keep no record.
    pub own: Ledger,
    /// Only the sender has it. It keeps it without a majority, to deliver what is queued.
    shared: Option<WorkingCopy>,
}

struct WorkingCopy {
    ledger: Ledger,
    /// What the arbiters have, as far as is known.
    saved: Ledger,
    version: u64,
}

impl Notifier {
    pub fn with(own: Ledger) -> Self {
        Notifier { own, shared: None }
    }

    /// Does the work of one interval.
    pub async fn round(&mut self, outside: &impl Environment) {
        let (mut has_checked, mut findings) = (false, Vec::new());
        let is_sender = self.take_role(outside).await;
        if is_sender != Ok(false) {
            match (outside.check().await, &mut self.shared) {
                (Ok(check), Some(copy)) if is_sender.is_ok() => {
                    copy.ledger.update(&check);
                    self.save(outside).await;
                    has_checked = true;
                }
                // The arbiters are back, and may have another sender.
                (Ok(_), _) => return,
                (Err(no_majority), _) => findings.push(*no_majority),
            }
        }
        self.own.update(&Check { at_ms: outside.now_ms(), findings, ..Check::default() });

        let mut has_way_out = send(&mut self.own, outside).await;
        if let Some(copy) = &mut self.shared {
            has_way_out &= send(&mut copy.ledger, outside).await;
            self.save(outside).await;
        }
        // Only the switch can tell the operator that messages do not arrive.
        if let Some(copy) = self.shared.as_mut().filter(|_| has_checked && has_way_out) {
            copy.ledger.ping_error = outside.ping().await.err();
            has_way_out = copy.ledger.ping_error.is_none();
            self.save(outside).await;
        }
        // Another machine may have one.
        if !has_way_out && self.shared.take_if(|copy| copy.saved == copy.ledger).is_some() {
            outside.resign().await;
        }
    }

    async fn take_role(&mut self, outside: &impl Environment) -> Result<bool, Unavailable> {
        if !outside.is_sender().await? {
            // The successor need not repeat what this one has delivered without a majority.
            self.save(outside).await;
            self.shared = None;
            return Ok(false);
        }
        let (version, saved) = outside.load().await?;
        if self.shared.as_ref().is_none_or(|copy| copy.version != version) {
            self.shared = Some(WorkingCopy { ledger: saved.clone(), saved, version });
        }
        Ok(true)
    }

    async fn save(&mut self, outside: &impl Environment) {
        let Some(copy) = self.shared.as_mut().filter(|copy| copy.ledger != copy.saved) else { return };
        match outside.replace(copy.version, &copy.ledger).await {
            Ok(true) => (copy.saved, copy.version) = (copy.ledger.clone(), copy.version + 1),
            Ok(false) => self.shared = None,
            // The news goes out all the same: twice is better than late.
            Err(Unavailable) => {}
        }
    }
}

/// Sends the messages of one round, if they are due. `false`: the last attempt has failed.
async fn send(ledger: &mut Ledger, outside: &impl Environment) -> bool {
    let mut left = if ledger.is_due() { MAX_MESSAGES } else { 0 };
    while left > 0
        && let Some(batch) = ledger.next_batch(|items| outside.fits(items))
    {
        let mut result = outside.deliver(&batch).await;
        // If the substitute fails too, the item is not the reason, and stays.
        if result.as_ref().is_err_and(|failure| failure.is_refused)
            && let Some(substitute) = ledger.substitute(&batch)
        {
            result = outside.deliver(&[substitute]).await;
        }
        left -= usize::from(result.is_ok());
        if !ledger.settle(batch.len(), result) {
            break;
        }
    }
    ledger.backlog().is_none()
}
