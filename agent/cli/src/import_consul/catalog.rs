//! Imports nodes, services and checks.

use std::collections::{BTreeMap, BTreeSet};

use agent_compat::go::escape_path;
use agent_core::migration::IMPORTED_NODE_NOTES;
use agent_core::state::catalog::SERF_HEALTH;
use serde_json::Value;

use super::writer::{Writer, put_json_call};
use crate::command::{json_array_items, json_field_text};

fn node_key(record: &Value) -> String {
    json_field_text(record, "Node").to_lowercase()
}

impl Writer<'_> {
    /// Imports the catalog. A node that already runs lictor keeps its ID and the current results of its checks.
    pub fn import_catalog(&mut self, registrations: &[Value]) -> Result<(), String> {
        self.progress.start("Importing the catalog", registrations.len() as u64);
        let nodes = self.get("/v1/catalog/nodes")?;
        let checks = self.get("/v1/health/state/any")?;
        let nodes = json_array_items(&nodes);
        let checks = json_array_items(&checks);
        let ids: BTreeMap<String, &Value> = nodes.iter().map(|node| (node_key(node), &node["ID"])).collect();
        let used_ids: BTreeSet<&str> = ids.values().filter_map(|id| id.as_str()).collect();
        let is_agent = |check: &&Value| check["CheckID"] == SERF_HEALTH && check["Notes"] != IMPORTED_NODE_NOTES;
        let agents: BTreeSet<String> = checks.iter().filter(is_agent).map(node_key).collect();
        let check_key = |check: &Value| (node_key(check), json_field_text(check, "CheckID"));
        let keep_after = self.plan.keep_after;
        let is_newer = |record: &Value| keep_after.is_some() && record["ModifyIndex"].as_u64() > keep_after;
        let is_current = |check: &&Value| is_newer(check) || agents.contains(&node_key(check));
        let current: BTreeSet<_> = checks.iter().filter(is_current).map(check_key).collect();
        let newer_nodes: BTreeSet<String> = nodes.iter().filter(|node| is_newer(node)).map(node_key).collect();
        let mut with_new_directory = BTreeSet::new();
        for saved in registrations.iter().filter(|saved| !current.contains(&check_key(&saved["Check"]))) {
            let node = node_key(saved);
            let mut registration = saved.clone();
            match ids.get(&node) {
                // The agent has Consul's registrations, and may have changed them since.
                Some(id) if **id == saved["ID"] && agents.contains(&node) && !self.destination.pending => continue,
                Some(id) => registration["ID"].clone_from(id),
                // The agent has another name now, and registers its services under that name.
                None if saved["ID"].as_str().is_some_and(|id| !id.is_empty() && used_ids.contains(id)) => continue,
                None => {}
            }
            if newer_nodes.contains(&node) {
                registration["SkipNodeUpdate"] = true.into();
            }
            if let Some(id) =
                saved["Service"]["ID"].as_str().filter(|_| keep_after.is_some() && ids.contains_key(&node))
                && is_newer(&self.get(&format!("/v1/catalog/node/{}", escape_path(&node)))?["Services"][id])
            {
                continue;
            }
            if agents.contains(&node) && registration["ID"] != saved["ID"] && saved["Service"].is_object() {
                with_new_directory.insert(node);
            }
            let names = [&saved["Node"], &saved["Service"]["ID"], &saved["Check"]["CheckID"]];
            let names: Vec<&str> = names.into_iter().filter_map(Value::as_str).collect();
            self.write(
                put_json_call("/v1/catalog/register", &registration),
                &format!("registration {:?}", names.join("/")),
            )?;
        }
        self.report.remarks.extend(with_new_directory.iter().map(|node| {
            format!(
                "Warning: node {node:?} has a new ID. Unless it was started on Consul's data directory, it will remove \
                 the services that were registered through Consul's API."
            )
        }));
        Ok(())
    }
}
