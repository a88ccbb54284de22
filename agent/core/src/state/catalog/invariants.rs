//! Invariants of nodes, services and checks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::{CheckState, HealthInstance, NodeScopedRecord, NodeTable, fold_name_case as fold};
use crate::state::invariants::{InvariantViolation, check_create_and_modify_indexes, ensure};
use crate::state::tables::{Service, State, Status};

/// Checks the tables of the catalog.
pub fn check(state: &State) -> Result<(), InvariantViolation> {
    check_node_invariants(state)?;
    check_service_invariants(state)?;
    check_health_check_invariants(state)?;
    check_derived_indexes(state)?;
    let tables = &state.indexes;
    let nodes = state.nodes.values().map(|node| (node.create_index, node.modify_index));
    let services = state.services.values().map(|service| (service.create_index, service.modify_index));
    let checks = state.checks.values().map(|check| (check.create_index, check.modify_index));
    check_create_and_modify_indexes("nodes", nodes, tables.nodes)?;
    check_create_and_modify_indexes("services", services, tables.services)?;
    check_create_and_modify_indexes("checks", checks, tables.checks)
}

fn check_node_invariants(state: &State) -> Result<(), InvariantViolation> {
    for (name, node) in &state.nodes {
        ensure(*name == fold(&node.name), || format!("node {:?} is stored as {name:?}", node.name))?;
        ensure(state.node_indexes.contains_key(name), || format!("node {name:?} has no index"))?;
        let known = node.id.is_empty() || state.node_ids.get(&fold(&node.id)) == Some(name);
        ensure(known, || format!("node {name:?} is not found by its id"))?;
    }
    let with_id = state.nodes.values().filter(|node| !node.id.is_empty()).count();
    ensure(with_id == state.node_ids.len(), || "node_ids lists removed nodes".to_string())?;
    ensure(state.node_indexes.len() == state.nodes.len(), || "node_indexes lists removed nodes".to_string())
}

fn check_table_order<T: NodeScopedRecord>(name: &str, table: &NodeTable<T>) -> Result<(), InvariantViolation> {
    let keys = table.iter().map(|record| (fold(record.key().0), record.key().1));
    ensure(keys.is_sorted_by(|a, b| a < b), || format!("the {name} are not ordered by folded node name and ID"))
}

fn check_service_invariants(state: &State) -> Result<(), InvariantViolation> {
    check_table_order("services", &state.services)?;
    for service in state.services.values() {
        let key = service.key();
        ensure(state.nodes.contains_key(&fold(&service.node)), || format!("service {key:?} has no node"))?;
    }
    let speak = |service: &Arc<Service>| Some((service.mesh_service_name()?, fold(&service.node), service.id.clone()));
    let speakers: BTreeSet<_> = state.services.iter().filter_map(speak).collect();
    ensure(state.mesh_instance_keys.keys().eq(&speakers), || {
        "the mesh instance index does not match the mesh-capable instances".to_string()
    })?;
    let names: BTreeSet<String> = state.services.values().map(|service| fold(&service.name)).collect();
    ensure(state.service_indexes.keys().eq(&names), || "service_indexes does not match the services".to_string())
}

fn check_health_check_invariants(state: &State) -> Result<(), InvariantViolation> {
    check_table_order("checks", &state.checks)?;
    for check in state.checks.values() {
        let key = check.key();
        ensure(state.nodes.contains_key(&fold(&check.node)), || format!("check {key:?} has no node"))?;
        if check.service_id.is_empty() {
            let unlabelled = check.service_name.is_empty() && check.service_tags.is_empty();
            ensure(unlabelled, || format!("node check {key:?} refers to a service"))?;
            continue;
        }
        let service = state.services.find(&check.node, &check.service_id);
        let agrees =
            service.is_some_and(|service| service.name == check.service_name && service.tags == check.service_tags);
        ensure(agrees, || format!("the service of check {key:?} is missing or has a different name or tags"))?;
    }
    Ok(())
}

/// Checks that each derived index equals the result of scanning the tables. Assumes that every instance has a node.
fn check_derived_indexes(state: &State) -> Result<(), InvariantViolation> {
    let mut instances: BTreeMap<String, Vec<HealthInstance>> = BTreeMap::new();
    let mut tags: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for service in state.services.values() {
        let of = |id| state.checks.records_on_node(&service.node).filter(move |check| check.service_id == id).cloned();
        let node = state.nodes[&fold(&service.node)].clone();
        let checks = of("").chain(of(&service.id)).collect();
        instances.entry(fold(&service.name)).or_default().push(HealthInstance {
            node,
            service: service.clone(),
            checks,
        });
        tags.entry(service.name.clone()).or_default().extend(service.tags.iter().cloned());
    }
    ensure(state.instances.keys().eq(instances.keys()), || "the instance index lists the wrong services".to_string())?;
    for (name, expected) in &instances {
        ensure(state.instances_of(name).eq(expected), || format!("the instance index of service {name:?} is wrong"))?;
    }
    ensure(state.service_list(&BTreeMap::new()).value == tags, || "the index of service tags is wrong".to_string())?;
    for status in [Status::Passing, Status::Warning, Status::Critical] {
        let expected = state.checks.values().filter(|check| check.status == status);
        let agrees = state.table_for_checks_in_state(CheckState::Only(status)).iter().eq(expected);
        ensure(agrees, || format!("the index of {} checks is wrong", status.as_str()))?;
    }
    Ok(())
}
