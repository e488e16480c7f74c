//! Tests the state machines with nodes that answer later than they are expected to.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use lockstep_store::machine_log::configuration::{Configuration, Member, Replicas};
use lockstep_store::machine_log::message::{Reply, ReplyBody, Request, RequestBody};
use lockstep_store::machine_log::reader::{self, Reader};
use lockstep_store::machine_log::recovery::{self, Recovery};
use lockstep_store::machine_log::{Batch, NodeId, Token};

fn configuration() -> Configuration {
    let members = [1, 2, 3].map(|node| Member { node: NodeId(node), site: String::new() });
    Configuration::first(Replicas::new(members.into(), 2).unwrap())
}

/// All nodes are busy or far away: each answer arrives after the reader has turned to the next node.
#[test]
fn a_reader_gets_the_log_from_nodes_that_answer_late() {
    let mut reader = Reader::new(Token::default(), &configuration(), 0, 5, 100);
    let (mut answers, mut actions) = (VecDeque::new(), Vec::new());
    reader.on(0, reader::Input::Start, &mut actions);
    for now in 0..1000 {
        for action in actions.drain(..) {
            if let reader::Action::Send { to, request: Request { token, body: RequestBody::Read { first } } } = action {
                let body =
                    ReplyBody::Entries { start: 0, batches: vec![Batch { first, count: 1, bytes: Bytes::new() }] };
                answers.push_back((now + 150, reader::Input::Received { from: to, reply: Reply { token, body } }));
            }
        }
        let answer = answers.pop_front_if(|(at, _)| *at <= now);
        reader.on(now, answer.map_or(reader::Input::Tick, |(_, answer)| answer), &mut actions);
    }
    assert_eq!(reader.next(), 5);
}

/// The nodes have heard nothing of the recovery for so long that one of them has begun a repair.
#[test]
fn a_recovery_goes_on_in_the_epoch_of_a_repair() {
    let claimed = configuration().claimed_by(2);
    let repaired = Configuration { epoch: claimed.epoch + 2, ..claimed.clone() };
    let mut recovery = Recovery::new(2, 100);
    for held in [claimed, repaired] {
        let (request, mut actions) = (Request { token: held.token(), body: RequestBody::Seal }, Vec::new());
        recovery.on(0, recovery::Input::Configuration(Arc::new(held)), &mut actions);
        assert_eq!(
            actions,
            [1, 2, 3].map(|node| recovery::Action::Send { to: NodeId(node), request: request.clone() })
        );
    }
}
