//! A request changes only records that its token may write, and returns only records that its token may read.
//!
//! The test compares the agent's records before and after each request. It does not model the effect of any request.

use std::collections::{BTreeMap, BTreeSet};

use real::agent::Binary;
use real::http::Response;
use serde_json::Value;

use super::api::{Api, json_str_or_empty};
use super::case::{AgentPair, Case, seeds_to_run};

#[derive(Debug, PartialEq)]
struct StoredRecord {
    /// The kind and name of the resource that owns the record.
    owner: (&'static str, String),
    /// The record's catalog node. A token that may write this node may also remove the record.
    node: Option<String>,
    content: Value,
}

/// Returns all records, keyed by table, node and ID. The services and checks of the agent's own node come from the
/// agent API, because the catalog's copy of them is updated asynchronously.
fn read_all_records(root: &Api) -> BTreeMap<String, StoredRecord> {
    let mut records = BTreeMap::new();
    let mut add = |table: &str, items: Vec<Value>, id: &str, (kind, name): (&'static str, &str), node: Option<&str>| {
        for content in items {
            let (kind, name) =
                if table == "check" && content["ServiceID"] == "" { ("node", "Node") } else { (kind, name) };
            let identity = format!("{table} {node:?} {}", content[id]);
            let owner = (kind, json_str_or_empty(&content[name]).to_owned());
            records.insert(identity, StoredRecord { owner, node: node.map(str::to_owned), content });
        }
    };
    for node in root.list("catalog/nodes").into_iter().filter(|node| node["Node"] != "agent") {
        let name = &json_str_or_empty(&node["Node"]).to_lowercase();
        let services = root.call_ok(&format!("GET catalog/node-services/{name}"))["Services"].as_array().cloned();
        add("node", vec![node], "Node", ("node", "Node"), None);
        add("service", services.unwrap_or_default(), "ID", ("service", "Service"), Some(name));
        add("check", root.list(&format!("health/node/{name}")), "CheckID", ("service", "ServiceName"), Some(name));
        add("session", root.list(&format!("session/node/{name}")), "ID", ("session", "Node"), Some(name));
    }
    add("service", root.list("agent/services"), "ID", ("service", "Service"), None);
    add("check", root.list("agent/checks"), "CheckID", ("service", "ServiceName"), None);
    add("key", root.list("kv/?recurse"), "Key", ("key", "Key"), None);
    add("query", root.list("query"), "ID", ("query", "Name"), None);
    add("entry", root.list("config/service-defaults"), "Name", ("service", "Name"), None);
    add("intention", root.list("connect/intentions"), "ID", ("intention", "DestinationName"), None);
    records
}

fn describe_forbidden_change(case: &Case, old: Option<&StoredRecord>, new: Option<&StoredRecord>) -> Option<String> {
    let may_write = |kind: &str, name: &str| case.policy.allows(case.default_allow, "write", kind, name);
    let owns = |record: &StoredRecord| may_write(record.owner.0, &record.owner.1);
    if let Some(old) = old.filter(|old| !owns(old) && !old.node.as_ref().is_some_and(|node| may_write("node", node))) {
        return Some(format!("replaced or removed a record of another {}", old.owner.0));
    }
    let new = new?;
    if !owns(new) {
        return Some(format!("wrote a record of another {}", new.owner.0));
    }
    let destination = json_str_or_empty(&new.content["Proxy"]["DestinationServiceName"]);
    (!destination.is_empty() && !may_write("service", destination))
        .then(|| "wrote a proxy for another service".to_owned())
}

fn describe_forbidden_read(case: &Case, response: &Response) -> Option<String> {
    let (readable, hidden): (Vec<_>, Vec<_>) = case
        .markers
        .iter()
        .partition(|marker| case.policy.allows(case.default_allow, "read", marker.kind, marker.name));
    if case.request.contains("?keys") {
        let listed: Vec<String> = serde_json::from_slice(&response.body).unwrap_or_default();
        let is_explained = |name: &String| {
            readable.iter().any(|key| key.name == name || name.ends_with('/') && key.name.starts_with(name))
        };
        return (!listed.iter().all(is_explained)).then(|| "listed a hidden key".to_owned());
    }
    let leaked = hidden.iter().find(|marker| response.text().contains(&marker.number))?;
    Some(format!("read a hidden {}", leaked.kind))
}

#[test]
fn a_request_can_read_and_modify_only_the_records_that_its_token_allows() {
    let subject = AgentPair::start(Binary::Lictor);
    let seeds = seeds_to_run(1_000);
    let mut violations = BTreeMap::new();
    let mut writes = 0;
    let mut reads = 0;
    for case in seeds.clone().map(Case::new) {
        let (root, caller, request) = subject.set_up_case(&case);
        let before = read_all_records(root);
        let response = caller.call(&request);
        let after = read_all_records(root);
        let identities: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
        let changes = identities.into_iter().map(|id| (before.get(id), after.get(id))).filter(|(old, new)| old != new);
        for violation in changes
            .filter_map(|(old, new)| describe_forbidden_change(&case, old, new))
            .chain(describe_forbidden_read(&case, &response))
        {
            violations.entry(format!("{:?}: {violation}", case.family)).or_insert_with(|| case.to_string());
        }
        writes += usize::from(before != after);
        reads += usize::from(case.markers.iter().any(|marker| response.text().contains(&marker.number)));
    }
    let report: Vec<String> =
        violations.iter().map(|(violation, case)| format!("VIOLATION {violation}\n{case}")).collect();
    assert!(report.is_empty(), "{}", report.join("\n\n"));
    let count = seeds.count();
    println!("{count} cases: {writes} changed records, {reads} returned records");
    assert!(writes.min(reads) >= count / 10, "too few cases were allowed for the run to mean anything");
}
