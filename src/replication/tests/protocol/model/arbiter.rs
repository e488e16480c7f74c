//! The model's arbiter: a single register.

use super::Side;
use super::actions::InjectedBug;
use super::state::State;
use lockstep_arbiter::Claim;
use lockstep_replication::claim::{Answer, Question};

/// A generation, its winner, and the host that shares it.
pub type Won = (u64, Side, Option<Side>);

pub(super) fn number(side: Side) -> u64 {
    side as u64 + 1
}

impl State {
    pub(super) fn ask(&mut self, bug: InjectedBug, side: Side, question: Question) {
        let holds = self.register.1 == side;
        let host = self.host(side);
        let (primary, handed_over) = (host.primary().is_some(), host.handed_over);
        let skips = match question {
            Question::Read => false,
            Question::Claim { generation, expected, .. } => match bug {
                InjectedBug::SkipArbiter => generation > 1,
                InjectedBug::TakeBackUnasked => handed_over,
                InjectedBug::SuccessorAlone => !primary && holds && expected == Some(self.register.0),
                _ => false,
            },
        };
        let host = self.host(side);
        (host.question, host.answer) = if skips { (None, Some(Answer::Won)) } else { (Some(question), None) };
        host.claimed = 0;
    }

    /// Carries out a request and returns its answer.
    pub(super) fn arbitrate(&mut self, bug: InjectedBug, side: Side, question: Question) -> Answer {
        match question {
            Question::Read => Answer::Holds((self.register.0 > 0).then_some(self.register.0)),
            Question::Claim { expected, generation, shared_with } => {
                let claim = (generation, side, shared_with.map(|_| !side));
                let expected = expected.unwrap_or(0);
                let stale = bug == InjectedBug::StaleReadBelieved && self.register_before.0 == expected;
                if self.register.0 == expected || stale || bug == InjectedBug::ClaimUnasked {
                    self.register_before = std::mem::replace(&mut self.register, claim);
                }
                if self.register == claim { Answer::Won } else { self.lost(bug, side) }
            }
        }
    }

    /// The answer when the register holds the claim of another host.
    pub(super) fn lost(&self, bug: InjectedBug, side: Side) -> Answer {
        let (generation, holder, with) = self.register;
        let with = match bug {
            InjectedBug::SharedWithAnybody => Some(side),
            InjectedBug::SharedWithNobody => None,
            _ => with,
        };
        let (host, shared_with) = (number(holder), with.map(number));
        Answer::Lost(Claim { generation, host, host_name: "host".into(), shared_with, control: None })
    }
}
