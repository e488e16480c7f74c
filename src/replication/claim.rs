//! Wins a generation at the arbiter: which questions to ask, when to repeat them, and what the answers mean.
//!
//! Only one question is asked at a time, and the driver answers each one; if the arbiter does not answer, with
//! [`Answer::Unreachable`]. It is safe to repeat a claim whose outcome is unknown: if the register already holds this
//! host's claim, the claim counts as won.

use lockstep_arbiter::{ArbiterError, Claim, Expected, Verdict};

/// A question to the arbiter about the VM's register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Question {
    /// Which generation does the register hold?
    Read,
    /// Compare and set: from `expected` to this host's claim on `generation`.
    Claim {
        /// The generation that the register must hold; `None`: it must be empty.
        expected: Option<u64>,
        /// The generation to claim.
        generation: u64,
        /// The host that shares the generation; see [`Claim::shared_with`].
        shared_with: Option<u64>,
    },
}

/// The last generation in which a replica had a part, and its peer in it. They tell the register of its own VM from that
/// of a later VM with the same name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OwnPair {
    /// 0: none.
    generation: u64,
    peer: Option<u64>,
}

impl OwnPair {
    /// Notes the replica's generation (0: none), and the number of its peer's process. A peer that is lost still counts.
    pub fn note(&mut self, generation: u64, peer: Option<u64>) {
        if generation > 0 {
            *self = OwnPair { generation, peer: peer.or(self.peer.filter(|_| generation == self.generation)) };
        }
    }

    /// What the register must hold for this replica to replace the generation `expected`.
    pub fn expects(self, expected: Option<u64>) -> Expected {
        let OwnPair { generation, peer } = self;
        if expected == Some(generation) { Expected::OwnPair { generation, peer } } else { expected.into() }
    }
}

/// The arbiter's answer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Answer {
    /// The register holds this generation, or nothing.
    Holds(Option<u64>),
    /// The register holds this host's claim.
    Won,
    /// Another host holds the generation, or a later one.
    Lost(Claim),
    /// There is no answer, or it cannot be read, or the register is gone. The claim may or may not have taken effect.
    Unreachable,
}

impl From<Result<Option<Claim>, ArbiterError>> for Answer {
    fn from(read: Result<Option<Claim>, ArbiterError>) -> Self {
        match read {
            Ok(claim) => Answer::Holds(claim.map(|claim| claim.generation)),
            Err(_) => Answer::Unreachable,
        }
    }
}

impl From<Result<Verdict, ArbiterError>> for Answer {
    fn from(verdict: Result<Verdict, ArbiterError>) -> Self {
        match verdict {
            Ok(Verdict::Won) => Answer::Won,
            Ok(Verdict::Lost(holder)) => Answer::Lost(holder),
            Err(_) => Answer::Unreachable,
        }
    }
}

/// What follows from an answer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Ask this question now.
    Ask(Question),
    /// This host holds this generation.
    Won(u64),
    /// This host does not hold the generation, and never will.
    Lost {
        /// The generation that it claimed.
        generation: u64,
        /// Who holds the register.
        holder: Claim,
    },
    /// Nothing yet: a pause before the next attempt, or an unexpected answer.
    Pending,
}

/// One attempt to win a generation.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Election {
    question: Question,
    /// When to ask again, ns; `None` while waiting for the answer.
    again_at: Option<u64>,
    /// An empty register is claimed for the generation after this one.
    start: u64,
    /// Whether the first claim was on an empty register.
    is_first: bool,
    /// Whether the question was asked before, so that an earlier claim may still take effect at any time.
    repeated: bool,
}

impl Election {
    /// For the first generation of a VM that starts. Claims the generation after the one in the register; with
    /// `only_after`, only if the register holds that generation (0: is empty). An empty register is claimed for the
    /// generation after `start`.
    pub fn first(only_after: Option<u64>, start: u64) -> (Self, Question) {
        let claim = |held: u64| {
            let expected = (held > 0).then_some(held);
            Question::Claim { expected, generation: expected.unwrap_or(start).saturating_add(1), shared_with: None }
        };
        let (election, question) = Self::ask(only_after.map_or(Question::Read, claim));
        (Election { start, ..election }, question)
    }

    /// For the generation after `generation`, which this host shares with its peer.
    pub fn after(generation: u64) -> (Self, Question) {
        Self::after_with(generation, None)
    }

    /// Like [`after`](Self::after), but the claim is first made at `at`, ns.
    pub(crate) fn later(generation: u64, at: u64) -> Self {
        Election { again_at: Some(at), ..Self::after(generation).0 }
    }

    /// For the generation after `generation`, whose holder has handed over and will share the next one.
    pub(crate) fn after_with(generation: u64, shared_with: Option<u64>) -> (Self, Question) {
        let (expected, generation) = (Some(generation), generation.saturating_add(1));
        Self::ask(Question::Claim { expected, generation, shared_with })
    }

    fn ask(question: Question) -> (Self, Question) {
        let is_first = matches!(question, Question::Claim { expected: None, .. });
        (Election { question, again_at: None, start: 0, is_first, repeated: false }, question)
    }

    /// The question that was asked last, or is to be asked next.
    pub fn question(&self) -> Question {
        self.question
    }

    /// Handles the arbiter's answer.
    pub fn on_answer(&mut self, now: u64, answer: Answer, retry_ns: u64) -> Outcome {
        if self.again_at.is_some() {
            return Outcome::Pending;
        }
        match (answer, self.question) {
            (Answer::Holds(held), Question::Read) => {
                let generation = held.unwrap_or(self.start).saturating_add(1);
                self.is_first = held.is_none();
                self.ask_next(held, generation)
            }
            // A repeated first claim may still be in flight. If the register is lost later, that claim could create a
            // second register with this generation. So claim one more generation, for which nothing is in flight: the
            // second register is then too old for any host that claims the next one.
            (Answer::Won, Question::Claim { generation, .. }) if self.is_first && self.repeated => {
                self.ask_next(Some(generation), generation.saturating_add(1))
            }
            (Answer::Won, Question::Claim { generation, .. }) => Outcome::Won(generation),
            (Answer::Lost(holder), Question::Claim { generation, .. }) => Outcome::Lost { generation, holder },
            (Answer::Unreachable, Question::Read | Question::Claim { .. }) => {
                self.again_at = Some(now.saturating_add(retry_ns));
                Outcome::Pending
            }
            (Answer::Holds(_), Question::Claim { .. }) | (Answer::Won | Answer::Lost(_), Question::Read) => {
                Outcome::Pending
            }
        }
    }

    fn ask_next(&mut self, expected: Option<u64>, generation: u64) -> Outcome {
        self.question = Question::Claim { expected, generation, shared_with: None };
        self.repeated = false;
        Outcome::Ask(self.question)
    }

    /// Time has passed. Returns the question to ask again, if the pause is over.
    pub fn on_time(&mut self, now: u64) -> Option<Question> {
        self.again_at.take_if(|at| *at <= now)?;
        self.repeated = true;
        Some(self.question)
    }

    /// When to call [`on_time`](Self::on_time), ns.
    pub fn deadline(&self) -> Option<u64> {
        self.again_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(generation: u64) -> Claim {
        Claim { generation, host: 2, host_name: "beta".into(), shared_with: None, control: None }
    }

    #[test]
    fn an_unanswered_question_is_asked_again_after_a_pause_and_unchanged() {
        let (mut election, question) = Election::after(4);
        assert_eq!(question, Question::Claim { expected: Some(4), generation: 5, shared_with: None });
        assert_eq!(election.on_answer(10, Answer::Unreachable, 100), Outcome::Pending);
        assert_eq!(election.on_answer(11, Answer::Won, 100), Outcome::Pending, "an answer to nothing that was asked");
        assert_eq!((election.on_time(109), election.deadline()), (None, Some(110)));
        assert_eq!(election.on_time(110), Some(question));
        assert_eq!(election.on_answer(111, Answer::Won, 100), Outcome::Won(5));
    }

    #[test]
    fn the_first_generation_follows_what_the_register_holds() {
        for (held, generation) in [(None, 5), (Some(7), 8)] {
            let (mut election, question) = Election::first(None, 4);
            assert_eq!(question, Question::Read);
            let claim = Question::Claim { expected: held, generation, shared_with: None };
            assert_eq!(election.on_answer(0, Answer::Holds(held), 100), Outcome::Ask(claim));
            let lost = Outcome::Lost { generation, holder: holder(9) };
            assert_eq!(election.on_answer(0, Answer::Lost(holder(9)), 1), lost);
        }
    }

    #[test]
    fn a_first_claim_that_may_still_have_its_effect_is_not_the_one_that_counts() {
        let (mut election, question) = Election::first(Some(0), 0);
        let ask_again = |election: &mut Election, question| {
            assert_eq!(election.on_answer(0, Answer::Unreachable, 100), Outcome::Pending);
            assert_eq!(election.on_time(100), Some(question));
        };
        ask_again(&mut election, question);
        let second = Question::Claim { expected: Some(1), generation: 2, shared_with: None };
        assert_eq!(election.on_answer(101, Answer::Won, 100), Outcome::Ask(second));
        ask_again(&mut election, second);
        let third = Question::Claim { expected: Some(2), generation: 3, shared_with: None };
        assert_eq!(election.on_answer(101, Answer::Won, 100), Outcome::Ask(third));
        assert_eq!(election.on_answer(102, Answer::Won, 100), Outcome::Won(3));
    }

    #[test]
    fn the_first_generation_may_be_wanted_after_one_that_is_known_and_no_other() {
        for (held, expected) in [(0, None), (7, Some(7))] {
            let (mut election, question) = Election::first(Some(held), 0);
            assert_eq!(question, Question::Claim { expected, generation: held + 1, shared_with: None });
            let lost = Outcome::Lost { generation: held + 1, holder: holder(9) };
            assert_eq!(election.on_answer(0, Answer::Lost(holder(9)), 1), lost);
        }
    }
}
