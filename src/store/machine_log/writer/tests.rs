use super::*;
use crate::machine_log::configuration::Member;

const SETTINGS: Settings = Settings { window_bytes: 1000, kept_bytes: 500, retry_ns: 100 };

fn replicas(nodes: [u64; 3]) -> Replicas {
    let site = |node| if node < 2 { "near" } else { "far" };
    let member = |node| Member { node: NodeId(node), site: format!("{} {}", site(node), node % 2) };
    Replicas::new(nodes.map(member).to_vec(), 2).unwrap()
}

/// A writer in generation 1, to whose beginning these nodes have replied.
fn writer(nodes: &[u64]) -> Writer {
    let history = crate::machine_log::history::Generations::default().continued(0, 0, 1);
    let configuration = Arc::new(Configuration::first(replicas([0, 1, 2])).claimed_by(1));
    let mut writer = Writer::new(configuration, Extent { start: 0, end: 0, history }, SETTINGS);
    assert_eq!(sent(&on(&mut writer, 0, Input::Start)), ["Begin 0", "Begin 1", "Begin 2"]);
    nodes.iter().for_each(|node| drop(store(&mut writer, *node, 0)));
    writer
}

fn on(writer: &mut Writer, now: u64, input: Input) -> Vec<Action> {
    let mut out = vec![];
    writer.on(now, input, &mut out);
    out
}

fn append(writer: &mut Writer) -> Vec<Action> {
    let first = writer.log().end;
    on(writer, 0, Input::Appended(Batch { first, count: 1, bytes: vec![0; 100].into() }))
}

fn store(writer: &mut Writer, node: u64, end: u64) -> Vec<Action> {
    let reply = Reply { token: writer.token(), body: ReplyBody::Stored { start: 0, end, full: false, damaged: None } };
    on(writer, 0, Input::Received { from: NodeId(node), reply })
}

/// What was sent, and to whom.
fn sent(actions: &[Action]) -> Vec<String> {
    let name = |action: &Action| match action {
        Action::Send { to, request } => Some(match &request.body {
            RequestBody::Begin { .. } => format!("Begin {}", to.0),
            RequestBody::Append { batches, .. } => format!("Append {} {:?}", to.0, batches.first()?.first),
            RequestBody::Copy { to: lacking, first } => format!("Copy {} to {} {first}", to.0, lacking.0),
            RequestBody::Seal | RequestBody::Read { .. } => panic!("{request:?}"),
        }),
        _ => None,
    };
    actions.iter().filter_map(name).collect()
}

#[test]
fn entries_are_durable_when_a_write_quorum_has_them_and_has_begun() {
    let mut writer = writer(&[0]);
    assert_eq!(sent(&append(&mut writer)), ["Append 0 0"], "the others have not replied");
    assert_eq!((store(&mut writer, 0, 1), writer.durable()), (vec![], None));
    let out = store(&mut writer, 1, 0);
    assert_eq!((out[0].clone(), sent(&out)), (Action::Durable { entries: 0 }, vec!["Append 1 0".into()]));
    assert_eq!(store(&mut writer, 1, 1), [Action::Durable { entries: 1 }]);
}

#[test]
fn a_lost_node_delays_nobody_and_gets_what_it_has_missed_from_another_one() {
    let mut writer = writer(&[0, 1]);
    for end in 1..=20 {
        assert_eq!(append(&mut writer).len(), 2);
        store(&mut writer, 0, end);
        assert_eq!(store(&mut writer, 1, end), [Action::Durable { entries: end }]);
    }
    assert_eq!(writer.kept.bytes_from(0), SETTINGS.kept_bytes, "not more for the lost node");
    assert_eq!(sent(&on(&mut writer, 100, Input::Connected(NodeId(2)))), ["Begin 2"]);
    assert_eq!(sent(&store(&mut writer, 2, 3)), ["Copy 0 to 2 3"]);
    assert_eq!(sent(&store(&mut writer, 2, 9)), ["Copy 0 to 2 9"]);
    // No progress: it is asked again, and then another node has to help.
    assert_eq!(sent(&on(&mut writer, 1000, Input::Tick)), ["Begin 2"]);
    assert_eq!(sent(&store(&mut writer, 2, 9)), ["Copy 1 to 2 9"]);
    assert_eq!(sent(&store(&mut writer, 2, 17)), ["Append 2 17"], "the writer still has these");
}

#[test]
fn a_node_that_does_not_answer_is_not_asked_to_help_another() {
    let mut writer = writer(&[0, 1]);
    for end in 1..=20 {
        append(&mut writer);
        (0..2).for_each(|node| drop(store(&mut writer, node, end)));
    }
    // Node 1 is lost, and each copy to node 2 is late.
    let mut copies = Vec::new();
    for round in 1..=6 {
        on(&mut writer, round * 10_000, Input::Tick);
        copies.extend([store(&mut writer, 0, 20), store(&mut writer, 2, 3)].iter().flat_map(|actions| sent(actions)));
    }
    assert_eq!(copies[2..], ["Copy 0 to 2 3"; 4]);
}

#[test]
fn the_machine_is_stalled_while_too_much_is_not_durable() {
    let mut writer = writer(&[0, 1, 2]);
    let stalled = (0..10).map(|_| append(&mut writer).contains(&Action::Stall)).collect::<Vec<_>>();
    assert_eq!(stalled.iter().position(|stalled| *stalled), Some(9));
    store(&mut writer, 0, 10);
    assert!(!store(&mut writer, 1, 4).contains(&Action::Resume));
    assert!(store(&mut writer, 1, 5).contains(&Action::Resume));
}

#[test]
fn a_fenced_writer_says_so_once_and_does_nothing_more() {
    let mut writer = writer(&[0, 1, 2]);
    append(&mut writer);
    let reply = Reply { token: Token { epoch: 3, generation: 4 }, body: ReplyBody::Refused };
    let refused = Input::Received { from: NodeId(2), reply };
    assert_eq!(on(&mut writer, 0, refused.clone()), [Action::Fenced { newer: 4 }]);
    assert_eq!(on(&mut writer, 0, refused), []);
    assert_eq!((store(&mut writer, 0, 1), store(&mut writer, 1, 1), append(&mut writer)), (vec![], vec![], vec![]));
    assert_eq!(writer.next_deadline(), None);
}

#[test]
fn nodes_are_replaced_when_the_new_ones_have_everything() {
    let mut writer = writer(&[0, 1, 2]);
    append(&mut writer);
    (0..3).for_each(|node| drop(store(&mut writer, node, 1)));
    let joint = writer.configuration().joint(replicas([2, 3, 4]));
    let change = on(&mut writer, 0, Input::Change(replicas([2, 3, 4])));
    assert_eq!(change, [Action::SetConfiguration(joint.clone())]);
    let out = on(&mut writer, 0, Input::Configuration(Arc::new(joint.clone())));
    assert_eq!(sent(&out), ["Begin 0", "Begin 1", "Begin 2", "Begin 3", "Begin 4"]);
    for (node, end) in [(0, 1), (2, 1), (3, 0), (4, 0)] {
        assert!(!store(&mut writer, node, end).iter().any(|action| matches!(action, Action::SetConfiguration(_))));
    }
    // Two of the old nodes and two of the new ones have the entry, in the new epoch. Without a snapshot, it is no use.
    assert_eq!(store(&mut writer, 3, 1), []);
    let last = joint.only(replicas([2, 3, 4]));
    assert_eq!(on(&mut writer, 0, Input::Prepared { epoch: joint.epoch - 1 }), []);
    let prepared = on(&mut writer, 0, Input::Prepared { epoch: joint.epoch });
    assert_eq!(prepared, [Action::SetConfiguration(last.clone())]);
    on(&mut writer, 0, Input::Configuration(Arc::new(last)));
    assert_eq!((writer.token().epoch, writer.nodes().count()), (4, 3));
}

#[test]
fn the_loss_of_a_node_is_noticed_while_the_machine_stands_still() {
    let mut writer = writer(&[0, 1, 2]);
    let unreachable = |writer: &Writer| writer.nodes().filter(|node| node.is_unreachable).count();
    let mut now = writer.next_deadline().unwrap();
    assert!(now > 10 * SETTINGS.retry_ns, "a node that answers is rarely asked");
    for _ in 0..3 {
        assert_eq!(sent(&on(&mut writer, now, Input::Tick)).len(), 3);
        assert_eq!(unreachable(&writer), 0);
        let body = ReplyBody::Stored { start: 0, end: 0, full: false, damaged: None };
        let reply = Reply { token: writer.token(), body };
        for node in [0, 1] {
            on(&mut writer, now, Input::Received { from: NodeId(node), reply: reply.clone() });
        }
        now += SETTINGS.retry_ns;
        assert_eq!(sent(&on(&mut writer, now, Input::Tick)), ["Begin 2"]);
        assert_eq!(unreachable(&writer), 1);
        on(&mut writer, now, Input::Received { from: NodeId(2), reply });
        assert_eq!(unreachable(&writer), 0);
        now = writer.next_deadline().unwrap().max(now + 100 * SETTINGS.retry_ns);
    }
}

#[test]
fn a_damaged_entry_is_sent_again_by_one_node_after_the_other() {
    let mut writer = writer(&[0, 1, 2]);
    (0..5).for_each(|_| drop(append(&mut writer)));
    (0..3).for_each(|node| drop(store(&mut writer, node, 5)));
    let mut repairs = |now| {
        let body = ReplyBody::Stored { start: 0, end: 5, full: false, damaged: Some(3) };
        let reply = Reply { token: writer.token(), body };
        sent(&on(&mut writer, now, Input::Received { from: NodeId(0), reply }))
    };
    assert_eq!([10, 11, 110, 210].map(&mut repairs).concat(), ["Copy 2 to 0 3", "Copy 1 to 0 3", "Copy 2 to 0 3"]);
}

#[test]
fn a_spare_gets_its_entries_after_a_pause() {
    let mut writer = writer(&[0, 1, 2]);
    append(&mut writer);
    (0..3).for_each(|node| drop(store(&mut writer, node, 1)));
    append(&mut writer);
    (0..2).for_each(|node| drop(store(&mut writer, node, 2)));
    let pause = SETTINGS.retry_ns / SPARE_PAUSE_DIVISOR;
    assert_eq!(writer.next_deadline(), Some(pause));
    assert_eq!(sent(&on(&mut writer, pause, Input::Tick)), ["Append 2 1"]);
}

#[test]
fn a_spare_gets_its_entries_when_the_quorum_is_late_and_takes_the_place_of_a_node_that_it_overtakes() {
    let mut writer = writer(&[0, 1, 2]);
    append(&mut writer);
    (0..3).for_each(|node| drop(store(&mut writer, node, 1)));
    assert_eq!(sent(&append(&mut writer)), ["Append 0 1", "Append 1 1"]);
    store(&mut writer, 0, 2);
    let late = SETTINGS.retry_ns / LATE_DIVISOR;
    assert_eq!(writer.next_deadline(), Some(late));
    assert_eq!(sent(&on(&mut writer, late, Input::Tick)), ["Append 2 1"]);
    assert_eq!(store(&mut writer, 2, 2), [Action::Durable { entries: 2 }]);
    store(&mut writer, 1, 2);
    assert_eq!(sent(&append(&mut writer)), ["Append 0 2", "Append 2 2"]);
}

#[test]
fn a_slow_node_gets_nothing_twice_and_lost_entries_are_repeated_one_message_at_a_time() {
    let mut writer = writer(&[0, 1]);
    for first in 0..4 {
        on(&mut writer, 0, Input::Appended(Batch { first, count: 1, bytes: vec![0; MESSAGE_BYTES].into() }));
    }
    assert!(sent(&on(&mut writer, SETTINGS.retry_ns, Input::Tick)).contains(&"Begin 0".into()));
    assert_eq!(store(&mut writer, 0, 1), []);
    assert_eq!(sent(&store(&mut writer, 1, 0)), ["Append 1 0"]);
    assert_eq!(sent(&store(&mut writer, 1, 1)), ["Append 1 1"]);
}

#[test]
fn a_node_that_returns_with_an_older_disk_counts_only_for_what_it_has() {
    let mut writer = writer(&[0, 1, 2]);
    append(&mut writer);
    store(&mut writer, 0, 1);
    on(&mut writer, 0, Input::Connected(NodeId(0)));
    store(&mut writer, 0, 0);
    store(&mut writer, 1, 1);
    assert_eq!(writer.durable(), Some(0));
}

/// Appends 20,000 batches, one after the other. Node 0 is on the writer's host, and `delays_ns` says how long each node
/// takes for a batch. Returns the share of them that node 0 was sent at once, and their times until they were durable.
fn with_own_node(delays_ns: impl Fn(u64) -> [u64; 3]) -> (f64, Vec<u64>) {
    const BATCHES: u64 = 20_000;
    let (mut writer, mut own_node) = (writer(&[0, 1, 2]), own_node::OwnNode::default());
    writer.settings = Settings::default();
    let (mut now, mut replies, mut to_own, mut times) = (0, std::collections::BTreeSet::new(), 0, Vec::new());
    for first in 0..BATCHES {
        let (began, mut input) = (now, Input::Appended(Batch { first, count: 1, bytes: vec![0; 100].into() }));
        loop {
            for action in on(&mut writer, now, input) {
                let Action::Send { to, request } = action else { continue };
                let end = match request.body {
                    RequestBody::Append { batches, .. } => batches.last().unwrap().end(),
                    _ => writer.nodes().find(|node| node.node == to).unwrap().stored.unwrap(),
                };
                to_own += u32::from(to.0 == 0 && now == began);
                replies.insert((now + delays_ns(first)[to.0 as usize], to, end));
            }
            own_node.observe(now, &mut writer, || Some(NodeId(0)));
            if writer.durable() > Some(first) {
                break times.push(now - began);
            }
            let deadline = writer.next_deadline().unwrap().max(now);
            (now, input) = match replies.first().copied().filter(|(at, ..)| *at <= deadline) {
                Some(reply @ (at, from, end)) => {
                    replies.remove(&reply);
                    let body = ReplyBody::Stored { start: 0, end, full: false, damaged: None };
                    (at, Input::Received { from, reply: Reply { token: writer.token(), body } })
                }
                None => (deadline, Input::Tick),
            };
        }
    }
    (f64::from(to_own) / BATCHES as f64, times)
}

#[test]
fn the_own_node_is_a_spare_only_while_the_others_are_about_as_fast() {
    let mean = |times: &[u64]| times.iter().sum::<u64>() / times.len() as u64;
    let (share, times) = with_own_node(|_| [800_000, 1_000_000, 1_100_000]);
    assert!(share < 0.02 && mean(&times) < 1_120_000, "{share}, {}", mean(&times));
    let (share, times) = with_own_node(|_| [800_000, 1_000_000, 3_000_000]);
    assert!(share > 0.95 && mean(&times) < 1_050_000, "{share}, {}", mean(&times));
}

#[test]
fn the_own_node_takes_the_place_of_one_that_falls_silent_after_one_late_batch() {
    let (_, times) = with_own_node(|batch| [800_000, 1_000_000, if batch < 19_950 { 1_000_000 } else { 1 << 40 }]);
    assert_eq!(Vec::from_iter(times.iter().filter(|time| **time > 1_000_000)), [&10_800_000]);
}
