//! Tests of the protocol: the main paths of both state machines, and the messages.

mod checkpoints;
mod fencing;
mod on_the_backup;
mod on_the_primary;
mod on_the_wire;
mod switching;
mod taking_a_backup;

use super::backup::{self, Backup};
use super::claim::{Answer, Question};
use super::common::Replica;
use super::input::Input;
use super::message::{Envelope, Goodbye, Hello, Kind, Message, Refusal, Role, Wanted};
use super::primary::{self, Primary};
use super::{Identity, Settings, StopReason, Suspicion, Violation};
use bytes::Bytes;
use lockstep_arbiter::Claim;
use lockstep_machine::machine::execution_point::ExecutionPoint;

const MS: u64 = 1_000_000;
const CLAIM_2: Question = Question::Claim { expected: Some(1), generation: 2, shared_with: None };

fn identity(host: u64, name: &str) -> Identity {
    Identity::new("vm", host, name, "cpu").unwrap()
}

/// The actions of a replica for this event.
fn on<R: Replica>(replica: &mut R, now_ms: u64, input: Input) -> Vec<R::Action> {
    let mut out = Vec::new();
    replica.on(now_ms * MS, input, &mut out);
    out
}

/// Bulk data of this length.
fn bulk(length: usize) -> Bytes {
    Bytes::from(vec![7; length])
}

/// A message from a replica that holds or shares this generation.
fn of(generation: u64, message: Message) -> Envelope {
    Envelope { generation, message }
}

fn hello(role: Role) -> Hello {
    let me = if role == Role::Primary { identity(1, "alpha") } else { identity(2, "beta") };
    Hello::new(role, &me, &Settings::default())
}

/// The vCPU has replayed everything that this backup has received.
fn went_live(backup: &Backup) -> Input {
    Input::WentLive { entries: backup.common().entries }
}

fn message_hello(role: Role, generation: u64) -> Envelope {
    of(generation, Message::Hello(Box::new(hello(role))))
}

fn ack(received: u64, executed: u64, executed_sent_at: u64) -> Input {
    Input::Received(of(1, Message::Ack { received, executed, executed_sent_at, received_sent_at: 0 }))
}

fn beta_holds_2() -> Claim {
    identity(2, "beta").claim(2)
}
