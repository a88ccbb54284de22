//! Tests for topic matching: a table of cases, and a property test that compares the registry with [`Topic::wakes`].

use proptest::prelude::*;

use super::*;

fn kv_key_topic(text: &str) -> Topic {
    Topic::KvKey(text.to_string())
}

fn kv_prefix_topic(text: &str) -> Topic {
    Topic::KvPrefix(text.to_string())
}

#[test]
fn a_change_to_a_topic_wakes_only_matching_subscriptions() {
    let cases = [
        (kv_key_topic("a/b"), kv_key_topic("a/b"), true),
        (kv_key_topic("a/b"), kv_key_topic("a"), false),
        (kv_key_topic("a/b"), kv_prefix_topic(""), true),
        (kv_key_topic("a/b"), kv_prefix_topic("a/"), true),
        (kv_key_topic("a/b"), kv_prefix_topic("a/b"), true),
        (kv_key_topic("a/b"), kv_prefix_topic("a/b/"), false),
        (kv_prefix_topic("a/"), kv_key_topic("a/b"), true),
        (kv_prefix_topic("a/"), kv_key_topic("a"), false),
        (kv_prefix_topic("a/"), kv_prefix_topic("a/b/"), true),
        (kv_prefix_topic("a/"), kv_prefix_topic("a"), true),
        (kv_prefix_topic("a/"), kv_prefix_topic("b"), false),
        (kv_key_topic("é"), kv_prefix_topic("e"), false),
        (Topic::Nodes, Topic::Nodes, true),
        (Topic::node("N1"), Topic::node("n1"), true),
        (Topic::node("n1"), Topic::Nodes, false),
        (Topic::node("n1"), Topic::node_services("n1"), false),
        (Topic::node_services("N1"), Topic::node_services("n1"), true),
        (Topic::service("web"), Topic::Services, false),
        (Topic::service("web"), Topic::service_instances("web"), false),
        (Topic::service_instances("Web"), Topic::service_instances("web"), true),
        (Topic::session("a"), Topic::session("a"), true),
        (Topic::session("a"), Topic::session("b"), false),
        (Topic::session("a"), Topic::plugin("a"), false),
        (Topic::SESSIONS, Topic::PLUGINS, false),
    ];
    for (touched, watched, expected) in cases {
        let mut watches = WatchRegistry::default();
        let ticket = watches.subscribe(std::slice::from_ref(&watched));
        let due = watches.tickets_to_wake(std::slice::from_ref(&touched));
        assert_eq!(due.contains(&ticket), expected, "{touched:?} touched, {watched:?} watched");
    }
}

#[test]
fn a_canceled_subscription_leaves_no_entry_in_the_registry() {
    let mut watches = WatchRegistry::default();
    let topics = [kv_key_topic("a"), kv_prefix_topic("a"), kv_prefix_topic("b"), Topic::Checks];
    let first = watches.subscribe(&topics);
    let second = watches.subscribe(&topics);
    watches.cancel(first, &topics);
    assert_eq!(watches.tickets_to_wake(&[kv_key_topic("a")]).into_iter().collect::<Vec<_>>(), [second]);
    watches.cancel(second, &topics);
    assert!(watches.is_empty() && watches.prefix_lengths.is_empty());
}

fn any_topic() -> impl Strategy<Value = Topic> {
    prop_oneof![
        "[ab/é]{0,4}".prop_map(Topic::KvKey),
        "[ab/é]{0,4}".prop_map(Topic::KvPrefix),
        Just(Topic::Nodes),
        "[ab]".prop_map(Topic::Node),
        "[ab]".prop_map(Topic::NodeServices),
    ]
}

proptest! {
    #[test]
    fn a_change_wakes_exactly_the_active_subscriptions_that_match_its_topics(
        watched in prop::collection::vec(prop::collection::vec(any_topic(), 1..3), 0..12),
        gone in prop::collection::vec(any::<bool>(), 12),
        touched in prop::collection::vec(any_topic(), 0..4),
    ) {
        let mut watches = WatchRegistry::default();
        let tickets: Vec<WatchTicket> = watched.iter().map(|topics| watches.subscribe(topics)).collect();
        for at in (0..watched.len()).filter(|at| gone[*at]) {
            watches.cancel(tickets[at], &watched[at]);
        }
        let expected: BTreeSet<WatchTicket> = (0..watched.len())
            .filter(|at| !gone[*at] && watched[*at].iter().any(|topic| touched.iter().any(|change| change.wakes(topic))))
            .map(|at| tickets[at])
            .collect();
        prop_assert_eq!(watches.tickets_to_wake(&touched), expected);
    }
}
