//! Compares a snapshot with what another snapshot of the same cluster has left in the servers.
//!
//! An import deletes nothing. So a second snapshot must not be older than the first, or lack any of its records.

use std::collections::BTreeSet;

use agent_api::Rejection;
use agent_compat::go::escape_path;
use agent_core::consul_snapshot::ConsulState;
use agent_core::migration::progress::EarlierImport;
use agent_mesh_rules::Kind;
use serde_json::Value;

use super::saved_at_ms;
use super::writer::Writer;
use crate::client::Call;
use crate::command::{json_array_items, json_field_text};

/// The list that a route returns, the name of its records, and the fields that identify one.
type Listing<'a> = (&'a str, &'a str, &'a [&'a str]);

impl Writer<'_> {
    /// Fails if the snapshot `id` would bring older values back, or leave records that Consul has deleted.
    pub fn require_successor(&self, earlier: &EarlierImport, id: &str, saved: &ConsulState) -> Result<(), String> {
        let nodes = self.get("/v1/catalog/nodes")?;
        let names: BTreeSet<_> = saved.registrations.iter().map(|node| node["Node"].as_str()).collect();
        let is_saved = |node: &Value| names.contains(&node["Node"].as_str());
        // The snapshot of another cluster is merged, unless the earlier run has not reached the catalog.
        if earlier.has_catalog && !json_array_items(&nodes).iter().any(is_saved) {
            return Ok(());
        }
        if saved_at_ms(id) < saved_at_ms(&earlier.snapshot) {
            return Err(
                "A newer snapshot has been imported, so nothing was written. To overwrite its values and bring \
                        deleted records back, use -force."
                    .to_owned(),
            );
        }
        let mut left = self.leftover_records(earlier.start_index, saved)?;
        left.extend(self.leftover_keys(earlier.start_index, saved)?);
        left.extend(self.leftover_catalog(earlier.start_index, &nodes, saved)?);
        if left.is_empty() {
            return Ok(());
        }
        Err(format!(
            "This snapshot lacks {} record(s) that were written since an earlier import began, so nothing was \
             written. An import deletes nothing. Use -force, and then delete those that Consul has deleted:\n  {}",
            left.len(),
            left.join("\n  ")
        ))
    }

    fn leftover_records(&self, start_index: u64, saved: &ConsulState) -> Result<Vec<String>, String> {
        let with_sources = saved.entries.iter().filter(|entry| entry["Kind"] == Kind::ServiceIntentions.name());
        let in_entries = with_sources.flat_map(|entry| {
            let intention =
                |source: &Value| serde_json::json!({"SourceName": source["Name"], "DestinationName": entry["Name"]});
            json_array_items(&entry["Sources"]).iter().map(intention)
        });
        let intentions = Vec::from_iter(in_entries.chain(saved.intentions.iter().cloned()));
        let lists: [(Listing<'_>, &[Value]); 7] = [
            (("/v1/acl/tokens", "token", &["AccessorID"]), &saved.tokens),
            (("/v1/acl/policies", "policy", &["ID"]), &saved.policies),
            (("/v1/acl/roles", "role", &["ID"]), &saved.roles),
            (("/v1/acl/auth-methods", "auth method", &["Name"]), &saved.auth_methods),
            (("/v1/acl/binding-rules", "binding rule", &["ID"]), &saved.binding_rules),
            (("/v1/connect/intentions", "intention", &["SourceName", "DestinationName"]), &intentions),
            (("/v1/query", "prepared query", &["ID"]), &saved.queries),
        ];
        let mut left = Vec::new();
        for (listing, records) in lists {
            left.extend(self.leftovers_in(listing, start_index, records)?);
        }
        for kind in Kind::ALL.iter().filter(|kind| **kind != Kind::ServiceIntentions) {
            let fields = if *kind == Kind::Mesh { &["Kind"][..] } else { &["Kind", "Name"] };
            let path = format!("/v1/config/{}", kind.name());
            left.extend(self.leftovers_in((&path, "config entry", fields), start_index, &saved.entries)?);
        }
        Ok(left)
    }

    fn leftovers_in(
        &self,
        (path, label, fields): Listing<'_>,
        start_index: u64,
        saved: &[Value],
    ) -> Result<Vec<String>, String> {
        let response = self.send(Call::get(path))?;
        if response.status == 401 || Rejection::classify(response.status, &response.body) == Rejection::MeshDisabled {
            return Ok(Vec::new());
        }
        let name = |record: &Value| Vec::from_iter(fields.iter().map(|field| json_field_text(record, field)));
        let (listed, saved): (Value, BTreeSet<_>) = (response.json()?, saved.iter().map(name).collect());
        let imported = json_array_items(&listed).iter().filter(|record| is_created_after(record, start_index));
        Ok(imported.map(name).filter(|name| !saved.contains(name)).map(|name| format!("{label} {name:?}")).collect())
    }

    fn leftover_keys(&self, start_index: u64, saved: &ConsulState) -> Result<Vec<String>, String> {
        let response = self.send(Call::get("/v1/kv/").with("keys", ""))?;
        let keys: Vec<String> = if response.status == 404 { Vec::new() } else { response.json()? };
        let saved: BTreeSet<&String> = saved.keys.iter().map(|entry| &entry.key).collect();
        let mut left = Vec::new();
        for key in keys.iter().filter(|key| !saved.contains(key)) {
            if is_created_after(&self.get(&format!("/v1/kv/{}", escape_path(key)))?[0], start_index) {
                left.push(format!("key {key:?}"));
            }
        }
        Ok(left)
    }

    /// A node that runs lictor corrects its own records.
    fn leftover_catalog(&self, start_index: u64, nodes: &Value, saved: &ConsulState) -> Result<Vec<String>, String> {
        let name = |node: &Value, service: &Value| (json_field_text(node, "Node"), json_field_text(service, "ID"));
        let saved: BTreeSet<_> = saved.registrations.iter().map(|saved| name(saved, &saved["Service"])).collect();
        let is_agent = |node: &Value| self.destination.member_ids.contains(&json_field_text(node, "ID"));
        let mut left = Vec::new();
        for node in json_array_items(nodes).iter().filter(|it| is_created_after(it, start_index) && !is_agent(it)) {
            if !saved.contains(&name(node, &Value::Null)) {
                left.push(format!("node {}", node["Node"]));
                continue;
            }
            let found = self.get(&format!("/v1/catalog/node/{}", escape_path(&json_field_text(node, "Node"))))?;
            let services = found["Services"].as_object().into_iter().flat_map(|services| services.values());
            let deleted = services.filter(|service| !saved.contains(&name(node, service)));
            left.extend(deleted.map(|service| format!("service {} on node {}", service["ID"], node["Node"])));
        }
        Ok(left)
    }
}

fn is_created_after(record: &Value, index: u64) -> bool {
    record.get("RaftIndex").unwrap_or(record)["CreateIndex"].as_u64() > Some(index)
}
