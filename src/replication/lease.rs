//! The primary's lease: until when it may let outputs leave, because its backup certainly does not take over before
//! that.
//!
//! A backup gives up a silent primary one time-out after it last received a message. The primary does not know when
//! that was, but it was not before the message was sent. Every acknowledgement contains the `sent_at` of the newest
//! message that the backup had received. So the lease lasts one time-out from that `sent_at`, minus a margin for clocks
//! that do not run equally fast and for the time between reading the clock and writing the output. It does not matter
//! how long the acknowledgement took.

/// The primary's lease.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Lease {
    /// `sent_at` of the newest message that the backup is known to have received; 0: none yet.
    sent_at: u64,
    /// The end of the lease; 0: there has been none.
    until_ns: u64,
}

impl Lease {
    /// The part of the time-out that the lease does not use, ns.
    pub fn margin_ns(timeout_ns: u64) -> u64 {
        timeout_ns / 10
    }

    /// Extends the lease because of a message that is sent at `now` and that the backup receives: the backup does not
    /// give up this primary for its silence before a time-out after `now`. Returns the end of the lease, ns.
    pub fn begin(&mut self, now: u64, timeout_ns: u64) -> u64 {
        self.until_ns = self.until_ns.max(now.saturating_add(timeout_ns - Self::margin_ns(timeout_ns)));
        self.until_ns
    }

    /// The backup has received what was sent at `sent_at`. Returns the end of the lease, ns, if it has changed.
    pub fn renew(&mut self, sent_at: u64, timeout_ns: u64) -> Option<u64> {
        if sent_at <= self.sent_at {
            return None;
        }
        self.sent_at = sent_at;
        let before = self.until_ns;
        (self.begin(sent_at, timeout_ns) > before).then_some(self.until_ns)
    }

    /// `sent_at` of the newest message that the backup is known to have received; 0: none yet.
    pub(crate) fn sent_at(&self) -> u64 {
        self.sent_at
    }

    /// Whether there is or was a lease.
    pub fn has_begun(&self) -> bool {
        self.until_ns > 0
    }

    /// Whether there was a lease that has expired.
    pub(crate) fn has_lapsed(&self, now: u64) -> bool {
        self.has_begun() && now >= self.until_ns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_runs_from_the_sending_of_what_was_received_and_never_gets_shorter() {
        let mut lease = Lease::default();
        assert!(!lease.has_lapsed(u64::MAX), "there was none");
        assert_eq!(lease.renew(50, 200), Some(230));
        assert_eq!(lease.renew(50, 200), None, "nothing new");
        assert_eq!(lease.renew(40, 200), None);
        assert_eq!((lease.has_lapsed(229), lease.has_lapsed(230)), (false, true));
        assert_eq!(lease.renew(60, 200), Some(240));
        assert!(!lease.has_lapsed(239));
    }
}
