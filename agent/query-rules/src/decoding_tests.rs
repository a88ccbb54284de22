//! Unrelated config entries and prepared queries are not decoded, which would allocate memory for each.

use agent_core::state::command::Proposal;
use agent_core::state::session::query_ids_for_session;
use agent_core::state::tables::DocumentOp;
use agent_core::state::{Command, State, apply};
use agent_mesh_rules::chain::check_chains_after_change;
use agent_mesh_rules::intention::Intention;
use agent_mesh_rules::namespaced::NamespacedName;
use agent_mesh_rules::{Entry, Kind};
use serde_json::{Value, json};

use crate::prepared::Query;

fn state_with(ops: impl IntoIterator<Item = DocumentOp>) -> State {
    let mut state = State::default();
    for (index, op) in (1..).zip(ops) {
        apply(&mut state, index, &Proposal { id: 0, now_ms: 0, command: Command::Documents(vec![op]) });
    }
    state
}

fn records_of_service(n: usize) -> Vec<DocumentOp> {
    let name = format!("s{n}");
    let entries: [Value; 5] = [
        json!({"Kind": "service-defaults", "Name": name, "Protocol": "http"}),
        json!({"Kind": "service-defaults", "Name": format!("to{n}"), "Protocol": "http"}),
        json!({"Kind": "service-router", "Name": name, "Routes": [{"Destination": {"Service": format!("Via{n}")}}]}),
        json!({"Kind": "service-resolver", "Name": format!("via{n}"), "Redirect": {"Service": format!("to{n}")}}),
        json!({"Kind": "service-intentions", "Name": name,
            "Sources": [{"Name": format!("From{n}"), "Action": "allow", "LegacyID": format!("id{n}")}]}),
    ];
    let mut query = Query { id: format!("q{n}"), name: format!("Geo{n}-"), ..Query::default() };
    query.template.kind = "name_prefix_match".to_owned();
    let query = DocumentOp::Put { document: Box::new(query.to_document()), cas: None };
    entries.iter().map(|entry| Entry::decode(entry).unwrap().put_op(None)).chain([query]).collect()
}

#[test]
fn unrelated_records_are_not_decoded() {
    let states = [3, 103].map(|count| state_with((0..count).flat_map(records_of_service)));
    let operations: [fn(&State) -> bool; 7] = [
        |state| Intention::intentions_matching_service(state, &NamespacedName::new("", "S1"), false).len() == 1,
        |state| Intention::intentions_matching_service(state, &NamespacedName::new("", "fROM1"), true).len() == 1,
        |state| Intention::by_id(state, "id1").is_some(),
        |state| Query::find(state, "geO1-web").unwrap().is_some_and(|query| query.id == "q1"),
        |state| query_ids_for_session(state, "ended").is_empty(),
        |state| check_chains_after_change(state, &Entry::new(Kind::ServiceRouter, "s1"), None, "dc1").is_ok(),
        // This breaks a chain that reaches the service through another one.
        |state| {
            let broken = check_chains_after_change(state, &Entry::new(Kind::ServiceDefaults, "to1"), None, "dc1");
            broken.is_err_and(|error| error.to_string().contains("\"s1\""))
        },
    ];
    for (number, operation) in operations.iter().enumerate() {
        let [few, many] = states
            .each_ref()
            .map(|state| allocation_counter::measure(|| assert!(operation(state), "{number}")).count_total);
        // A search of a record's text allocates twice. Decoding the smallest record allocates more often.
        assert!(many < few + 300, "{number}: {few} and {many} allocations");
    }
}
