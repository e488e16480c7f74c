//! Decides who sends, and when the ledger is saved.
//!
//! An item is saved before it is sent, and removed afterwards. So it is repeated only if the sender dies or loses the
//! arbiters in between, or the receiver's answer is lost.

use futures_util::future::join;

use super::item::Item;
use super::ledger::{Check, Ledger};

/// The arbiters have not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unavailable;

/// All that a notifier does to the outside. Each call has a time-out.
pub trait Environment {
    fn now_ms(&self) -> u64;
    /// Whether this notifier is the first in the queue. It enters at the back if it is not in it.
    async fn is_sender(&self) -> Result<bool, Unavailable>;
    /// Leaves the queue.
    async fn resign(&self);
    /// The shared ledger, and its version.
    async fn load(&self) -> Result<(u64, Ledger), Unavailable>;
    /// `false`: the shared ledger no longer has this version.
    async fn replace(&self, version: u64, ledger: &Ledger) -> Result<bool, Unavailable>;
    /// Examines the cluster. The error is the finding that this machine reaches no majority.
    async fn check(&self) -> Result<Check, Box<Item>>;
    async fn deliver(&self, items: &[Item]) -> Result<(), String>;
    /// `false`: there is a dead man's switch, and it has not answered.
    async fn ping(&self) -> bool;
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

        let send_all = async {
            send(&mut self.own, outside).await;
            let Some(copy) = &mut self.shared else { return true };
            let is_delivered = send(&mut copy.ledger, outside).await;
            self.save(outside).await;
            is_delivered
        };
        let (is_delivered, has_pinged) = join(send_all, async { !has_checked || outside.ping().await }).await;
        // Another machine may have a way out.
        if !(is_delivered && has_pinged) && self.shared.take_if(|copy| copy.saved == copy.ledger).is_some() {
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

/// Sends the next batch, if one is due. `false`: that has failed.
async fn send(ledger: &mut Ledger, outside: &impl Environment) -> bool {
    let Some(batch) = ledger.next_batch() else { return true };
    ledger.settle(outside.deliver(&batch).await);
    ledger.backlog().is_none()
}
