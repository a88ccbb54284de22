//! Invariants of nodes, services and checks.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::fold_name as fold;
use crate::state::invariants::{ensure, indexes_in_order};
use crate::state::tables::{Service, State};

/// Checks the tables of the catalog.
pub fn check(state: &State) -> Result<(), String> {
    nodes(state)?;
    services(state)?;
    checks(state)?;
    let tables = &state.indexes;
    let nodes = state.nodes.values().map(|node| (node.create_index, node.modify_index));
    let services = state.services.values().map(|service| (service.create_index, service.modify_index));
    let checks = state.checks.values().map(|check| (check.create_index, check.modify_index));
    indexes_in_order("nodes", nodes, tables.nodes)?;
    indexes_in_order("services", services, tables.services)?;
    indexes_in_order("checks", checks, tables.checks)
}

fn nodes(state: &State) -> Result<(), String> {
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

fn services(state: &State) -> Result<(), String> {
    for ((node, id), service) in &state.services {
        let key = (fold(&service.name), node.clone(), id.clone());
        ensure(*node == fold(&service.node) && *id == service.id, || {
            format!("service {key:?} is stored under the wrong key")
        })?;
        ensure(state.nodes.contains_key(node), || format!("service {key:?} has no node"))?;
        ensure(state.services_by_name.get(&key) == Some(service), || format!("service {key:?} is not found by name"))?;
        ensure(state.service_indexes.contains_key(&key.0), || format!("service {key:?} has no index"))?;
    }
    ensure(state.services.len() == state.services_by_name.len(), || {
        "services_by_name lists removed instances".to_string()
    })?;
    let speak = |(key, service): (&(String, String), &Arc<Service>)| {
        Some((service.mesh_service_name()?, key.0.clone(), key.1.clone()))
    };
    let speakers: BTreeSet<_> = state.services.iter().filter_map(speak).collect();
    ensure(state.speakers.keys().eq(&speakers), || {
        "the mesh instance index does not match the mesh-capable instances".to_string()
    })?;
    let names: BTreeSet<&String> = state.services_by_name.keys().map(|(name, _, _)| name).collect();
    ensure(names.len() == state.service_indexes.len(), || "service_indexes lists removed services".to_string())
}

fn checks(state: &State) -> Result<(), String> {
    for (key, check) in &state.checks {
        ensure(*key == (fold(&check.node), check.id.clone()), || {
            format!("check {key:?} is stored under the wrong key")
        })?;
        ensure(state.nodes.contains_key(&key.0), || format!("check {key:?} has no node"))?;
        if check.service_id.is_empty() {
            let unlabelled = check.service_name.is_empty() && check.service_tags.is_empty();
            ensure(unlabelled, || format!("node check {key:?} refers to a service"))?;
            continue;
        }
        let service = state.services.get(&(key.0.clone(), check.service_id.clone()));
        let agrees =
            service.is_some_and(|service| service.name == check.service_name && service.tags == check.service_tags);
        ensure(agrees, || format!("the service of check {key:?} is missing or has a different name or tags"))?;
    }
    Ok(())
}
