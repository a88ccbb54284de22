//! Tests of the way from a node to the hub, through restarts and changes of the leader.

use agent_core::state::State;
use agent_core::state::apply::apply;
use agent_core::state::command::{Command, Proposal};
use agent_core::state::tables::{Collection, Document, DocumentOp};

use super::*;
use crate::values::clock::HubClock;
use crate::values::node_backlog::{FileUpdate, NodeBacklog};

fn value_of(node: &str) -> NodeValues {
    let values = [(Series::new("a", [("node", node)]).unwrap(), Some(1.0))].into();
    NodeValues { samplings: vec![Sampling { interval_s: 100, values }], dropped: 0 }
}

fn start_node(start_s: u64, behind_ms: u64, file: Option<&[u8]>) -> NodeBacklog {
    let mut node = NodeBacklog::new(start_s + 1, HubClock::guess(NOW_MS - behind_ms, at_second(0)), file);
    node.push(value_of("n"), at_second(start_s));
    node
}

fn new_leader() -> ValueBacklog {
    let mut leader = ValueBacklog::default();
    leader.clock.correct(NOW_MS, at_second(0), at_second(0));
    leader
}

fn send(node: &mut NodeBacklog, leader: &mut ValueBacklog, second: u64) {
    let now = at_second(second);
    let offer = NodeOffer::decode(&node.next_message().encode()).unwrap();
    if node.record_response(leader.accept(("hub", "n"), offer, None, now), now, now) {
        send(node, leader, second);
    }
}

fn stop(mut node: NodeBacklog) -> Vec<u8> {
    let Some(FileUpdate::Write(bytes)) = node.take_file_update(at_second(0), true) else { panic!("nothing is saved") };
    bytes
}

/// Delivers all values. Returns their ages in seconds, and the number of dropped ones.
fn deliver(leader: &mut ValueBacklog, second: u64) -> (Vec<u64>, u64) {
    let mut ages = Vec::new();
    loop {
        let (batch, _) = leader.start_batch(Delivery, at_second(second));
        let Some(last) = batch.samplings.last() else { return (ages, batch.dropped) };
        ages.extend(batch.samplings.iter().map(|aged| (aged.age_ms + 500) / 1000));
        leader.record_receipt(&batch);
        leader.acknowledge(last.sequence);
    }
}

#[test]
fn the_file_keeps_the_times_that_can_be_known_until_they_are_delivered() {
    for (behind_ms, ages_s, dropped) in
        [(0, vec![200, 100, 0], 0), (30_000, vec![200, 100, 0], 0), (NOW_MS, vec![200, 0], 1)]
    {
        let mut node = start_node(0, behind_ms, None);
        let mut leader = new_leader();
        send(&mut node, &mut leader, 0);
        for start_s in [100, 200] {
            node = start_node(start_s, behind_ms, Some(&stop(node)));
        }
        send(&mut node, &mut leader, 200);
        assert_eq!(node.take_file_update(at_second(900), false), None, "there is no outage");

        assert_eq!(deliver(&mut leader, 200), (ages_s, dropped));

        send(&mut node, &mut leader, 201);
        assert_eq!(
            [true; 2].map(|stops| node.take_file_update(at_second(900), stops)),
            [Some(FileUpdate::Remove), None]
        );
    }
}

#[test]
fn each_leader_gets_or_counts_every_value_of_an_overflowing_backlog() {
    let mut node = start_node(0, 0, None);
    let mut leaders = [new_leader(), new_leader()];
    for second in 1..15_000 {
        node.push(value_of("n"), at_second(second));
        if second % 5000 == 0 {
            send(&mut node, &mut leaders[0], second);
        }
    }
    for leader in &mut leaders {
        send(&mut node, leader, 15_000);
        let (ages, dropped) = deliver(leader, 15_000);
        assert!(dropped > 0 && ages.len() as u64 + dropped == 15_000, "{dropped}");
    }
}

#[test]
fn the_file_is_written_once_an_outage_lasts() {
    let mut node = start_node(0, 0, None);
    node.record_failure(at_second(0));
    assert_eq!(
        [14, 15, 900].map(|second| node.take_file_update(at_second(second), false).is_some()),
        [false, true, false]
    );
}

#[test]
fn a_backlog_that_0_9_has_saved_in_raft_is_delivered_and_deleted() {
    let mut node = start_node(0, 0, None);
    let mut leader = new_leader();
    let mut state = State::default();
    send(&mut node, &mut new_leader(), 0);
    let document = Box::new(Document::new(
        Collection::Applied,
        "value-backlog/1-1",
        String::from_utf8(stop(node)).unwrap().into(),
    ));
    let command = Command::Documents(vec![DocumentOp::Put { document, cas: None }]);
    apply(&mut state, 1, &Proposal { id: 0, now_ms: 0, command });
    send(&mut start_node(100, 0, None), &mut leader, 100);

    (0..2).for_each(|_| leader.adopt_saved(&state, "hub", at_second(100)));

    assert_eq!(leader.ops_to_delete_delivered(), []);
    assert_eq!(deliver(&mut leader, 100), (vec![100, 0], 0));
    assert_eq!(leader.ops_to_delete_delivered().len(), 1);
}

#[test]
fn the_hub_accepts_a_late_node_and_ignores_repetitions() {
    let mut values = RecentValues::default();
    for (values_instance, (node, age_ms)) in (1..).zip([("a", 0), ("b", 100_000), ("b", 0), ("b", 100_000)]) {
        let stream = ValueStreamRequest::new(values_instance, 0);
        let samplings = vec![SamplingWithAge { sequence: 1, age_ms, sampling: value_of(node).samplings.remove(0) }];
        let received = ReceivedBatch { stream, sent_ms: NOW_MS, batch: Batch { samplings, dropped: 0 } };
        values.add_batch(&received, NOW_MS);
        values.deliver_locally(&received);
    }
    let view = values.view(NOW_MS);
    assert_eq!((view.dropped, &view.series[1].ages_seconds[..]), (0, &[100, 0][..]));
}

#[test]
fn a_damaged_file_counts_as_a_loss() {
    let file = stop(start_node(0, 0, None));
    let mut leader = new_leader();
    send(&mut start_node(100, 0, Some(&file[..file.len() / 2])), &mut leader, 100);
    assert_eq!(deliver(&mut leader, 100), (vec![0], 1));
}
