//! Fencing tokens: checks which generations the peer's messages may have.
//!
//! Every message carries the generation that its sender holds. The token is checked before the state machine handles
//! the message. If the generation is over, the sender has lost it and does not know that yet. If the generation has not
//! begun, the message is wrong as well. In both cases the connection is given up.
//!
//! The peer's generation may change during a connection, but only to the one that this replica expects:
//!
//! | peer | its generation now | its next generation |
//! | --- | --- | --- |
//! | a backup that has not received its primary's hello | 0: none | this replica's |
//! | a backup that was asked to take over | this replica's | the one after |
//! | a replaced primary that does not know it yet | the one before, in heartbeats only | this replica's |
//! | any other | this replica's | the same |
//!
//! A backup without a generation takes over the one in its primary's hello.

use super::Violation;
use super::message::Kind;

/// The generations that messages of one connection's peer may have.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Fence {
    /// This replica does not know a generation yet, and waits for a hello.
    Unknown,
    /// The generation `now`, and from some message on `next`.
    Between {
        /// The generation of its last message.
        now: u64,
        /// The generation that it may use from now on.
        next: u64,
    },
    /// As `Between`, but in the old generation only heartbeats may come, because the peer has handed over.
    HandedOver {
        /// The old generation.
        past: u64,
        /// The generation that it uses once it knows that this replica has taken over.
        next: u64,
    },
}

impl Fence {
    /// The peer uses only this generation.
    pub fn at(generation: u64) -> Self {
        Fence::Between { now: generation, next: generation }
    }

    /// From some message on the peer uses `next`.
    pub fn expect(&mut self, next: u64) {
        if let Fence::Between { next: expected, .. } = self {
            *expected = next;
        }
    }

    /// The peer has handed over and now sends only heartbeats. This replica continues in the generation `next`.
    pub(crate) fn on_handed_over(&mut self, next: u64) {
        if let Fence::Between { now, .. } = *self {
            *self = Fence::HandedOver { past: now, next };
        }
    }

    /// Checks the token of a received message.
    pub fn admit(&mut self, kind: Kind, generation: u64) -> Result<(), Violation> {
        let expected = match *self {
            Fence::Unknown => 0,
            Fence::Between { next, .. } | Fence::HandedOver { next, .. } => next,
        };
        if !self.admits(kind, generation) {
            return Err(Violation::Generation { kind, expected, found: generation });
        }
        if *self != Fence::Unknown && kind != Kind::Refuse && generation == expected {
            *self = Fence::at(expected);
        }
        Ok(())
    }

    /// Whether a message of this kind and generation is allowed.
    pub fn admits(&self, kind: Kind, generation: u64) -> bool {
        match *self {
            // A refusal has no token, and ends the connection in any case.
            _ if kind == Kind::Refuse => true,
            Fence::Unknown => {
                kind.needs_no_generation() && (generation == 0 || matches!(kind, Kind::Hello | Kind::Goodbye))
            }
            Fence::Between { now, next } => {
                // `Took` is the first message of the next generation.
                let known = generation == next || generation == now && kind != Kind::Took;
                known && (generation > 0 || kind.needs_no_generation())
            }
            Fence::HandedOver { past, next } => generation == next || generation == past && kind == Kind::Heartbeat,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(fence: &mut Fence, kind: Kind, found: u64) -> Option<u64> {
        match fence.admit(kind, found) {
            Err(Violation::Generation { kind: said, expected, found: was }) => {
                assert_eq!((said, was), (kind, found));
                Some(expected)
            }
            Err(other) => panic!("{other:?}"),
            Ok(()) => None,
        }
    }

    #[test]
    fn nobody_speaks_for_a_generation_that_is_over_or_not_yet_there() {
        let mut fence = Fence::at(7);
        for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Refuse) {
            assert_eq!(refused(&mut fence, kind, 7), None);
            for wrong in [0, 6, 8, u64::MAX] {
                assert_eq!(refused(&mut fence, kind, wrong), Some(7), "{kind:?} of {wrong}");
            }
        }
        assert_eq!(refused(&mut fence, Kind::Refuse, 0), None, "it has no token");
    }

    #[test]
    fn a_backup_speaks_without_a_generation_until_it_has_heard_of_it_and_then_never_again() {
        let mut fence = Fence::at(0);
        fence.expect(7);
        for kind in Kind::ALL {
            assert_eq!(refused(&mut fence, kind, 0).is_none(), kind.needs_no_generation(), "{kind:?}");
        }
        assert_eq!(refused(&mut fence, Kind::Ack, 6), Some(7));
        assert_eq!(refused(&mut fence, Kind::Welcome, 7), None);
        assert_eq!(refused(&mut fence, Kind::Heartbeat, 0), Some(7));
    }

    #[test]
    fn a_switch_has_two_generations_until_the_next_one_has_begun() {
        let mut fence = Fence::at(7);
        fence.expect(8);
        assert_eq!(refused(&mut fence, Kind::Ack, 7), None);
        assert_eq!(refused(&mut fence, Kind::Took, 7), Some(8), "it begins the next one");
        assert_eq!(refused(&mut fence, Kind::Ack, 9), Some(8));
        // A heartbeat of the new primary may arrive before its first other message.
        assert_eq!(refused(&mut fence, Kind::Heartbeat, 8), None);
        assert_eq!(refused(&mut fence, Kind::Heartbeat, 7), Some(8));
        assert_eq!(refused(&mut fence, Kind::Took, 8), None);
    }

    #[test]
    fn who_has_handed_over_only_beats_until_it_speaks_as_a_backup() {
        let mut fence = Fence::at(7);
        fence.on_handed_over(8);
        for kind in Kind::ALL.into_iter().filter(|kind| *kind != Kind::Refuse) {
            assert_eq!(refused(&mut fence, kind, 7).is_none(), kind == Kind::Heartbeat, "{kind:?}");
        }
        assert_eq!(refused(&mut fence, Kind::Ack, 8), None);
        assert_eq!(refused(&mut fence, Kind::Heartbeat, 7), Some(8));
    }

    #[test]
    fn a_side_that_knows_of_no_generation_hears_only_hellos_and_who_leaves() {
        let mut fence = Fence::Unknown;
        for kind in Kind::ALL {
            let hears = matches!(kind, Kind::Hello | Kind::Goodbye | Kind::Refuse);
            assert_eq!(refused(&mut fence, kind, 3).is_none(), hears, "{kind:?}");
            assert_eq!(refused(&mut fence, kind, 0).is_none(), kind.needs_no_generation(), "{kind:?}");
        }
    }
}
