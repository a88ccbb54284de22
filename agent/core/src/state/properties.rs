//! Property tests that apply random commands and check that:
//!
//! - keys and values match a plain map;
//! - every invariant of [`super::invariants`] holds after every command;
//! - no query's index is zero or decreases;
//! - when a query's result changes, its index advances and the command touches a topic that the query watches;
//! - a snapshot decodes to the original state, and corrupt input never causes a panic.
//!
//! A module that has its own commands, such as the plugin store, tests them with [`check_no_change_is_missed`] and
//! [`assert_corruption_does_not_panic`].

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::catalog::{CheckState, SERF_HEALTH};
use super::command::{CatalogVerb, Command, KvOp, KvWrite, Proposal, Register, Reply, TxnOp};
use super::tables::{Check, Index, Node, Service, Session, SessionBehavior, State, Status};
use super::test_harness::StateHarness;
use super::{QueryResult, snapshot, test_harness};
use crate::watch::Topic;

const KEYS: [&str; 6] = ["a", "a/b", "a/b/c", "a/c", "ab", "b"];
const PREFIXES: [&str; 6] = ["", "a", "a/", "a/b", "c", "b"];
const NODES: [&str; 3] = ["n1", "N1", "n2"];
const SERVICES: [&str; 3] = ["web", "WEB", "db"];
const SESSIONS: [&str; 2] = ["s1", "s2"];
const CHECKS: [&str; 3] = [SERF_HEALTH, "c1", "c2"];

fn kv_write() -> impl Strategy<Value = KvWrite> {
    (prop::sample::select(&KEYS[..]), 0..3u8, 0..2u64).prop_map(|(key, value, flags)| KvWrite {
        key: key.to_string(),
        value: [value].into(),
        flags,
    })
}

pub fn one_of(texts: &'static [&'static str]) -> impl Strategy<Value = String> {
    prop::sample::select(texts).prop_map(str::to_string)
}

/// Generates an index that often matches the modify index of a record.
pub fn any_plausible_modify_index() -> impl Strategy<Value = Index> {
    prop_oneof![Just(0), 10..40u64]
}

fn kv_op() -> impl Strategy<Value = KvOp> {
    prop_oneof![
        4 => kv_write().prop_map(KvOp::Set),
        2 => (kv_write(), any_plausible_modify_index()).prop_map(|(write, index)| KvOp::Cas { write, index }),
        3 => (kv_write(), one_of(&SESSIONS)).prop_map(|(write, session)| KvOp::Lock { write, session }),
        1 => (kv_write(), one_of(&SESSIONS)).prop_map(|(write, session)| KvOp::Unlock { write, session }),
        2 => one_of(&KEYS).prop_map(|key| KvOp::Delete { key }),
        1 => (one_of(&KEYS), any_plausible_modify_index()).prop_map(|(key, index)| KvOp::DeleteCas { key, index }),
        1 => one_of(&PREFIXES).prop_map(|prefix| KvOp::DeleteTree { prefix }),
    ]
}

fn any_node() -> impl Strategy<Value = Node> {
    (one_of(&NODES), prop::option::of(prop::sample::select(vec!['x', 'y'])), 0..2u8, any::<bool>()).prop_map(
        |(name, letter, address, rack)| Node {
            name,
            id: letter.map(test_harness::uuid_from_letter).unwrap_or_default(),
            address: format!("10.0.0.{address}"),
            meta: if rack { BTreeMap::from([("rack".to_string(), "1".to_string())]) } else { BTreeMap::new() },
            ..Node::default()
        },
    )
}

fn any_service() -> impl Strategy<Value = Service> {
    let tags = prop::collection::vec(one_of(&["Red", "blue"]), 0..3);
    (one_of(&NODES), one_of(&["i1", "i2"]), one_of(&SERVICES), 0..2u16, tags).prop_map(
        |(node, id, name, port, tags)| Service { node, id, name, port, tags: tags.into(), ..Service::default() },
    )
}

fn any_check() -> impl Strategy<Value = Check> {
    let status = prop::sample::select(vec![Status::Passing, Status::Warning, Status::Critical]);
    (one_of(&NODES), one_of(&CHECKS), one_of(&["", "i1", "i2"]), status)
        .prop_map(|(node, id, service_id, status)| Check { node, id, service_id, status, ..Check::default() })
}

fn any_registration() -> impl Strategy<Value = Register> {
    (any_node(), any::<bool>(), prop::option::of(any_service()), prop::collection::vec(any_check(), 0..3)).prop_map(
        |(node, skip_node_update, service, checks)| Register {
            checks: checks.into_iter().map(|check| Check { node: String::new(), ..check }).collect(),
            node,
            skip_node_update,
            service,
        },
    )
}

fn any_session() -> impl Strategy<Value = Session> {
    (one_of(&SESSIONS), one_of(&NODES), prop::option::of(one_of(&CHECKS)), any::<bool>()).prop_map(
        |(id, node, check, delete)| Session {
            id,
            node,
            node_checks: check.into_iter().collect(),
            lock_delay_ms: if delete { 0 } else { 2_000 },
            behavior: if delete { SessionBehavior::Delete } else { SessionBehavior::Release },
            ..Session::default()
        },
    )
}

fn txn_op() -> impl Strategy<Value = TxnOp> {
    let verb = || {
        use CatalogVerb::{Cas, Delete, DeleteCas, Get, Set};
        prop::sample::select(vec![Get, Set, Set, Cas, Delete, DeleteCas])
    };
    prop_oneof![
        6 => kv_op().prop_map(TxnOp::Kv),
        1 => one_of(&PREFIXES[1..]).prop_map(|prefix| TxnOp::KvGetTree { prefix }),
        1 => one_of(&KEYS).prop_map(|key| TxnOp::KvGetOrEmpty { key }),
        1 => (verb(), any_node()).prop_map(|(verb, node)| TxnOp::Node { verb, node }),
        1 => (verb(), any_service()).prop_map(|(verb, service)| TxnOp::Service { verb, service }),
        1 => (verb(), any_check()).prop_map(|(verb, check)| TxnOp::Check { verb, check }),
        1 => one_of(&SESSIONS).prop_map(|id| TxnOp::SessionDelete { id }),
    ]
}

/// Generates any catalog, KV, session or autopilot command.
pub fn command() -> impl Strategy<Value = Command> {
    let gone = (prop::option::of(one_of(&["i1", "i2"])), prop::option::of(one_of(&CHECKS)));
    prop_oneof![
        6 => any_registration().prop_map(|register| Command::Register(Box::new(register))),
        3 => (one_of(&NODES), gone).prop_map(|(node, (service_id, check_id))| Command::Deregister { node, service_id, check_id }),
        8 => kv_op().prop_map(Command::Kv),
        4 => any_session().prop_map(|session| Command::SessionCreate(Box::new(session))),
        1 => one_of(&SESSIONS).prop_map(|id| Command::SessionDestroy { id }),
        3 => prop::collection::vec(txn_op(), 0..4).prop_map(Command::Txn),
        1 => any_plausible_modify_index().prop_map(|up_to| Command::TombstoneReap { up_to }),
        1 => prop::option::of(any_plausible_modify_index())
            .prop_map(|cas| Command::Autopilot { config: Box::default(), cas }),
    ]
}

/// A query with its result.
pub struct ExecutedQuery {
    /// A description of the query.
    pub what: String,
    /// The topics that a blocking query would watch.
    pub topics: Vec<Topic>,
    /// The result.
    pub seen: ComparableResult,
}

/// A query result in a comparable form.
pub struct ComparableResult {
    index: Index,
    value: String,
}

pub fn to_comparable_result<T: std::fmt::Debug>(answer: QueryResult<T>) -> ComparableResult {
    ComparableResult { index: answer.index, value: format!("{:?}", answer.value) }
}

/// Runs all relevant catalog, KV and session queries.
fn run_all_queries(state: &State) -> Vec<ExecutedQuery> {
    let mut all = Vec::new();
    let mut ask = |what: String, topic: Topic, seen: ComparableResult| {
        all.push(ExecutedQuery { what, topics: vec![topic], seen })
    };
    for key in KEYS {
        ask(format!("kv_get {key}"), Topic::KvKey(key.to_string()), to_comparable_result(state.kv_get(key)));
    }
    for prefix in PREFIXES {
        let topic = Topic::KvPrefix(prefix.to_string());
        ask(format!("kv_list {prefix}"), topic.clone(), to_comparable_result(state.kv_list(prefix)));
        ask(format!("kv_keys {prefix}"), topic, to_comparable_result(state.kv_keys(prefix, "/")));
    }
    for name in ["n1", "n2", &test_harness::uuid_from_letter('x'), &test_harness::uuid_from_letter('y')] {
        ask(format!("node {name}"), Topic::node(name), to_comparable_result(state.node(name)));
        ask(
            format!("node_services {name}"),
            Topic::node_services(name),
            to_comparable_result(state.node_services(name)),
        );
        ask(format!("node_checks {name}"), Topic::node(name), to_comparable_result(state.node_checks(name)));
        ask(format!("node_sessions {name}"), Topic::SESSIONS, to_comparable_result(state.node_sessions(name)));
    }
    for meta in [BTreeMap::new(), BTreeMap::from([("rack".to_string(), "1".to_string())])] {
        ask(format!("node_list {meta:?}"), Topic::Nodes, to_comparable_result(state.node_list(&meta)));
        ask(format!("service_list {meta:?}"), Topic::Services, to_comparable_result(state.service_list(&meta)));
    }
    for name in SERVICES {
        let topic = Topic::service(name);
        let tags = ["red".to_string()];
        let instances = Topic::service_instances(name);
        ask(format!("service_instances {name}"), instances, to_comparable_result(state.service_instances(name, &tags)));
        ask(format!("health_instances {name}"), topic.clone(), to_comparable_result(state.health_instances(name, &[])));
        ask(format!("service_checks {name}"), topic, to_comparable_result(state.service_checks(name)));
    }
    for wanted in [CheckState::Any, CheckState::Only(Status::Critical)] {
        ask(format!("checks {wanted:?}"), Topic::Checks, to_comparable_result(state.checks_in_state(wanted)));
    }
    for id in SESSIONS {
        ask(format!("session {id}"), Topic::session(id), to_comparable_result(state.session(id)));
    }
    ask("session_list".to_string(), Topic::SESSIONS, to_comparable_result(state.session_list()));
    all
}

/// Applies `commands` one by one. After each command, runs `queries` and compares their results with the previous ones.
///
/// # Errors
/// An index decreased, or a blocking query would miss a change.
pub fn check_no_change_is_missed(
    commands: Vec<Command>,
    queries: fn(&State) -> Vec<ExecutedQuery>,
) -> Result<(), TestCaseError> {
    let mut trial = StateHarness::new();
    let mut before = queries(&trial.state);
    for command in commands {
        trial.now_ms += 500;
        let told = format!("{command:?}");
        let reply = trial.apply(command);
        let after = queries(&trial.state);
        for (ExecutedQuery { what, topics, seen: old }, ExecutedQuery { seen: new, .. }) in before.iter().zip(&after) {
            prop_assert!(old.index > 0 && new.index >= old.index, "{what}: {} then {} by {told}", old.index, new.index);
            prop_assert!(new.index <= trial.index, "{what}: {} is in the future", new.index);
            if old.value != new.value {
                prop_assert!(new.index > old.index, "{what}: changed at {} by {told}", new.index);
                prop_assert!(
                    topics.iter().any(|topic| trial.last_command_wakes(topic)),
                    "{what}: nobody is woken by {told}"
                );
            }
        }
        if matches!(reply, Reply::Refused(_) | Reply::TxnRefused(_)) {
            prop_assert!(trial.changes.is_empty(), "{told} was refused and touched {:?}", trial.changes);
        }
        before = after;
    }
    prop_assert_eq!(snapshot::decode(&snapshot::encode(&trial.state)), Ok(trial.state));
    Ok(())
}

/// Positions to overwrite, with their new bytes.
pub type ByteCorruptions = Vec<(prop::sample::Index, u8)>;

/// Generates 1 to 3 corrupt bytes.
pub fn any_byte_corruptions() -> impl Strategy<Value = ByteCorruptions> {
    prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..4)
}

/// Decodes a corrupted command and snapshot. Decoding may fail, but must not panic.
pub fn assert_corruption_does_not_panic(command: Command, damage: &ByteCorruptions) {
    let mut trial = StateHarness::new();
    trial.apply(command.clone());
    let proposal = Proposal { id: 1, now_ms: 2, command };
    for mut bytes in [proposal.encode(), snapshot::encode(&trial.state)] {
        for (at, byte) in damage {
            let at = at.index(bytes.len());
            bytes[at] = *byte;
        }
        let _ = (Proposal::decode(&bytes), snapshot::decode(&bytes));
    }
}

proptest! {
    #[test]
    fn every_change_is_visible_to_blocking_queries_and_no_index_ever_decreases(commands in prop::collection::vec(command(), 1..40)) {
        check_no_change_is_missed(commands, run_all_queries)?;
    }

    #[test]
    fn a_conditional_write_has_the_effect_of_its_command(commands in prop::collection::vec(command(), 1..40)) {
        let mut plain = StateHarness::new();
        let mut conditional = StateHarness::new();
        for command in commands {
            let expected = plain.apply(command.clone());
            let reply = match super::catalog::ConditionalWrite::prepare(&conditional.state, &command) {
                Ok(write) => write.original_reply(conditional.apply(write.command.clone())),
                Err(refusal) => {
                    conditional.apply(Command::Txn(Vec::new()));
                    refusal
                }
            };
            prop_assert_eq!((reply, &conditional.state), (expected, &plain.state), "{:?}", command);
        }
    }

    #[test]
    fn decoding_corrupt_bytes_never_panics(command in command(), damage in any_byte_corruptions()) {
        assert_corruption_does_not_panic(command, &damage);
    }

    #[test]
    fn the_kv_store_behaves_like_a_map(ops in prop::collection::vec(kv_op(), 1..60)) {
        let mut trial = StateHarness::new();
        let mut model: BTreeMap<String, (KvWrite, Index)> = BTreeMap::new();
        for op in ops {
            let reply = trial.apply_kv_op(op.clone());
            let expected = apply_to_model(&mut model, trial.index, op);
            prop_assert_eq!(reply, expected);
            let entries = trial.state.kv.values().map(|entry| (
                KvWrite { key: entry.key.clone(), value: entry.value.clone(), flags: entry.flags },
                entry.modify_index,
            ));
            prop_assert_eq!(entries.collect::<Vec<_>>(), model.values().cloned().collect::<Vec<_>>());
        }
    }
}

/// Applies an operation to the model, a plain map. The model has no sessions, so it rejects locks.
fn apply_to_model(model: &mut BTreeMap<String, (KvWrite, Index)>, now: Index, op: KvOp) -> Reply {
    let modified = |model: &BTreeMap<String, (KvWrite, Index)>, key: &str| model.get(key).map(|(_, index)| *index);
    let put = |model: &mut BTreeMap<String, (KvWrite, Index)>, write: KvWrite| {
        if model.get(&write.key).is_none_or(|(known, _)| *known != write) {
            model.insert(write.key.clone(), (write, now));
        }
    };
    match op {
        KvOp::Set(write) => put(model, write),
        KvOp::Cas { write, index } => {
            let fits = modified(model, &write.key).unwrap_or(0) == index;
            if fits {
                put(model, write);
            }
            return Reply::Bool(fits);
        }
        KvOp::Lock { session, .. } => return Reply::Refused(super::Refusal::InvalidSession(session)),
        KvOp::Unlock { .. } => return Reply::Bool(false),
        KvOp::Delete { key } => {
            model.remove(&key);
        }
        KvOp::DeleteCas { key, index } => {
            let fits = modified(model, &key).is_none_or(|modified| modified == index);
            if fits {
                model.remove(&key);
            }
            return Reply::Bool(fits);
        }
        KvOp::DeleteTree { prefix } => model.retain(|key, _| !key.starts_with(&prefix)),
    }
    Reply::Done
}
