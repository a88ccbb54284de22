//! Writes the records of a Consul snapshot through the HTTP API, so the usual validation applies.
//!
//! Existing records are updated, as far as `steps` permits. If a record is rejected, the import continues with the
//! remaining records. A link to a policy or role is resolved by ID, because the name in the link may be outdated or may
//! since have been given to another record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use agent_api::{RawResponse, Rejection};
use agent_compat::go::{escape_path, parse_time};
use agent_compat::sort::CompactSort;
use agent_core::acl::record::{MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID};
use agent_core::consul_snapshot::{ConsulState, MeshCa};
use agent_core::migration::IMPORT_PARAMETER;
use agent_core::migration::progress::{ImportPart, ImportPlan};
use agent_wan_rules::replication::records::is_local_kind;
use serde_json::{Value, json};

use super::Destination;
use crate::client::{Call, Client};
use crate::command::{json_array_items, json_field_text};
use crate::progress::Progress;

/// A type of record that the API lists, creates and updates.
struct RecordKind {
    list_path: &'static str,
    path: &'static str,
    create_method: &'static str,
    /// The field whose value identifies a record in the URL path of an API request.
    id: &'static str,
    /// The fields used to match an imported record with an existing record when their IDs differ.
    unique: &'static [&'static str],
}

const POLICY: RecordKind = RecordKind {
    list_path: "/v1/acl/policies",
    path: "/v1/acl/policy",
    create_method: "PUT",
    id: "ID",
    unique: &["Name"],
};
const ROLE: RecordKind = RecordKind { list_path: "/v1/acl/roles", path: "/v1/acl/role", ..POLICY };
const TOKEN: RecordKind =
    RecordKind { list_path: "/v1/acl/tokens", path: "/v1/acl/token", id: "AccessorID", unique: &[], ..POLICY };
const AUTH_METHOD: RecordKind =
    RecordKind { list_path: "/v1/acl/auth-methods", path: "/v1/acl/auth-method", id: "Name", ..POLICY };
const BINDING_RULE: RecordKind = RecordKind {
    list_path: "/v1/acl/binding-rules",
    path: "/v1/acl/binding-rule",
    unique: &["AuthMethod", "Selector", "BindType", "BindName", "BindVars"],
    ..POLICY
};
const PREPARED_QUERY: RecordKind =
    RecordKind { list_path: "/v1/query", path: "/v1/query", create_method: "POST", ..POLICY };

impl RecordKind {
    fn unique_key(&self, record: &Value) -> Option<Vec<String>> {
        let key: Vec<String> = self.unique.iter().map(|field| json_field_text(record, field)).collect();
        key.iter().any(|part| !part.is_empty()).then_some(key)
    }

    fn describe_record(&self, record: &Value) -> String {
        let name = record.get("Name").unwrap_or(&record[self.id]);
        format!("{} {name}", self.path.rsplit('/').next().unwrap_or_default())
    }
}

/// The messages about an import that are printed for the operator.
#[derive(Default)]
pub struct Report {
    /// Informational notes on where the imported data differs from the snapshot, such as a changed ID or a skipped
    /// record.
    pub remarks: Vec<String>,
    /// Records that could not be imported.
    pub rejected: Vec<String>,
    /// Whether an earlier run has left nothing to import.
    pub is_repetition: bool,
}

/// Imports all records of a Consul snapshot.
///
/// # Errors
/// The servers are unavailable, or the token lacks a permission.
pub(super) fn import(
    client: &Client,
    (snapshot_id, saved): (&str, &ConsulState),
    force: bool,
    destination: &Destination,
    progress: &Progress,
) -> Result<Report, String> {
    let ids = [MANAGEMENT_POLICY_ID, READ_ONLY_POLICY_ID]
        .map(|id| ((POLICY.path, id.to_owned()), Some(id.to_owned())))
        .into();
    let mut writer = Writer {
        client,
        progress,
        destination,
        ids,
        plan: ImportPlan::default(),
        is_disabled: false,
        report: Report::default(),
    };
    if destination.pending {
        writer.require_own_snapshot(&saved.registrations)?;
    }
    if destination.secondary {
        // The first wait ends early if the servers have no leader yet.
        super::preconditions::wait_for_acls(client, progress)?;
        writer.wait_for_config_entries()?;
    }
    if let Some(earlier) = destination.earlier.as_ref().filter(|earlier| !force && earlier.snapshot != snapshot_id) {
        writer.require_successor(earlier, snapshot_id, saved)?;
    }
    writer.plan = writer.start(snapshot_id, force)?;
    writer.report.is_repetition = writer.plan.parts.is_empty() && writer.report.rejected.is_empty();
    // A cluster that is already in use keeps its own settings.
    if let Some(settings) = saved.autopilot.as_ref().filter(|_| destination.pending) {
        writer.write(put_json_call("/v1/operator/autopilot/configuration", settings), "autopilot settings")?;
    }
    for part in writer.plan.parts.clone() {
        let rejected = writer.report.rejected.len();
        writer.import_part(part, saved)?;
        if !std::mem::take(&mut writer.is_disabled) {
            writer.record_sent_part(part, writer.report.rejected.len() == rejected)?;
        }
    }
    Ok(writer.report)
}

pub(super) struct Writer<'a> {
    pub client: &'a Client,
    pub destination: &'a Destination,
    pub progress: &'a Progress,
    /// Maps each record's API path and Consul ID to the record's ID in this cluster, or to `None` if the record was
    /// rejected.
    ids: BTreeMap<(&'static str, String), Option<String>>,
    /// What an earlier run has left to do.
    pub plan: ImportPlan,
    /// Whether the current part is left for a later run, because the servers have its feature turned off.
    is_disabled: bool,
    pub report: Report,
}

impl Writer<'_> {
    fn import_part(&mut self, part: ImportPart, saved: &ConsulState) -> Result<(), String> {
        match part {
            ImportPart::Acls => self.import_acls(saved),
            ImportPart::Catalog => self.import_catalog(&saved.registrations),
            ImportPart::ConfigEntries => self.import_mesh(saved),
            ImportPart::MeshCa => self.import_mesh_ca(saved),
            ImportPart::Keys => self.import_keys_and_sessions(saved),
            ImportPart::Queries => {
                self.progress.start("Importing prepared queries", saved.queries.len() as u64);
                self.import_records(&PREPARED_QUERY, &saved.queries)
            }
        }
    }

    fn import_acls(&mut self, saved: &ConsulState) -> Result<(), String> {
        let kinds = [
            (POLICY, &saved.policies),
            (ROLE, &saved.roles),
            (TOKEN, &saved.tokens),
            (AUTH_METHOD, &saved.auth_methods),
            (BINDING_RULE, &saved.binding_rules),
        ];
        let count: usize = kinds.iter().map(|(_, records)| records.len()).sum();
        let answer = self.send(Call::new("GET", POLICY.list_path))?;
        if answer.status == 401 {
            let remark = format!("Skipped {count} ACL record(s): ACLs are disabled. Set acl.enabled and import again.");
            self.report.remarks.extend((count > 0).then_some(remark));
            self.is_disabled = count > 0;
            return Ok(());
        }
        answer.ok()?;
        self.progress.start("Importing ACLs", count as u64);
        if self.destination.secondary {
            return self.import_local_acls(saved);
        }
        kinds.iter().try_for_each(|(kind, records)| self.import_records(kind, records))
    }

    /// Imports the ACL records that a secondary datacenter owns. Its replicas must not overwrite the primary's records.
    fn import_local_acls(&mut self, saved: &ConsulState) -> Result<(), String> {
        for kind in [POLICY, ROLE] {
            let replicas = self.get(kind.list_path)?;
            let id = |record: &Value| json_field_text(record, kind.id);
            self.ids
                .extend(json_array_items(&replicas).iter().map(|record| ((kind.path, id(record)), Some(id(record)))));
        }
        let local: Vec<Value> = saved.tokens.iter().filter(|token| token["Local"] == true).cloned().collect();
        self.import_records(&TOKEN, &local)?;
        self.import_records(&AUTH_METHOD, &saved.auth_methods)?;
        self.import_records(&BINDING_RULE, &saved.binding_rules)
    }

    fn import_records(&mut self, kind: &RecordKind, records: &[Value]) -> Result<(), String> {
        if records.is_empty() {
            return Ok(());
        }
        let id = |record: &Value| json_field_text(record, kind.id);
        let existing = self.get(kind.list_path)?;
        let [existing_ids, imported_ids]: [BTreeSet<String>; 2] =
            [json_array_items(&existing), records].map(|records| records.iter().map(id).collect());
        let others = json_array_items(&existing).iter().filter(|record| !imported_ids.contains(&id(record)));
        let others: BTreeMap<_, _> = others.filter_map(|record| Some((kind.unique_key(record)?, id(record)))).collect();
        // Update existing records before creating new ones, because renaming a record frees its old name for a new
        // record.
        let mut records: Vec<&Value> = records.iter().collect();
        records.compact_sort_by_key(|record| !existing_ids.contains(&id(record)));
        for record in records {
            let target = existing_ids.get(&id(record)).or_else(|| others.get(&kind.unique_key(record)?));
            let local_id = self.import_record(kind, record.clone(), target)?;
            if let Some(other) = local_id.as_ref().filter(|local_id| **local_id != id(record)) {
                self.report.remarks.push(format!(
                    "The {} has a different ID in this cluster than in the snapshot. Its ID in this cluster is \
                    {other}",
                    kind.describe_record(record)
                ));
            }
            self.ids.insert((kind.path, id(record)), local_id);
        }
        Ok(())
    }

    /// Updates the existing record whose ID is `target`, or creates a record if `target` is `None`. Returns the
    /// record's ID in this cluster, or `None` if the record was rejected.
    fn import_record(
        &mut self,
        kind: &RecordKind,
        mut record: Value,
        target: Option<&String>,
    ) -> Result<Option<String>, String> {
        let label = kind.describe_record(&record);
        if let Some(target) = target
            && self.is_newer(Call::get(format!("{}/{}", kind.path, escape_path(target))))?
        {
            return Ok(Some(target.clone()));
        }
        if expires_soon(&record) {
            self.report.remarks.push(format!("Skipped {label}: it has expired, or expires in about a minute"));
            return Ok(None);
        }
        if let Err(missing) = self.resolve_policy_and_role_links(&mut record, &label) {
            // A linked record was rejected, so reject this record too. The linked record may contain a deny rule, so
            // dropping the link could grant extra permissions.
            self.report.rejected.push(format!("Rejected {label}: it depends on {missing}, which was not imported"));
            return Ok(None);
        }
        let call = match (target, record.as_object_mut().and_then(|fields| fields.remove("ID"))) {
            (Some(target), _) => Call::new("PUT", format!("{}/{}", kind.path, escape_path(target))),
            (None, Some(Value::String(id))) => Call::new(kind.create_method, kind.path).with("import-id", id),
            (None, _) => Call::new(kind.create_method, kind.path),
        };
        match (self.write(call.body(record.to_string().into_bytes()), &label)?, target) {
            (None, _) => Ok(None),
            (Some(_), Some(target)) => Ok(Some(target.clone())),
            (Some(created), None) => Ok(Some(json_field_text(&created.json()?, kind.id))),
        }
    }

    /// Rewrites a record's links to policies and roles so that they use the IDs in this cluster. Drops links to deleted
    /// records. If a linked record was rejected, returns that record's name as the error.
    fn resolve_policy_and_role_links(&mut self, record: &mut Value, label: &str) -> Result<(), String> {
        for (field, kind) in [("Policies", POLICY), ("Roles", ROLE)] {
            let Some(links) = record.get_mut(field).and_then(Value::as_array_mut) else { continue };
            for link in std::mem::take(links) {
                let linked = kind.describe_record(&link);
                match self.ids.get(&(kind.path, json_field_text(&link, "ID"))) {
                    Some(Some(id)) => links.push(json!({"ID": id})),
                    Some(None) => return Err(linked),
                    None => {
                        self.report.remarks.push(format!("Importing {label} without {linked}, which has been deleted"))
                    }
                }
            }
        }
        Ok(())
    }

    fn import_mesh(&mut self, saved: &ConsulState) -> Result<(), String> {
        if self.destination.secondary {
            let remark = "Policies, roles, global tokens, config entries and intentions come from the primary.";
            self.report.remarks.push(remark.to_owned());
            let is_local = |entry: &&Value| json_field_text(entry, "Kind").parse().is_ok_and(is_local_kind);
            return self.import_config_entries(&Vec::from_iter(saved.entries.iter().filter(is_local).cloned()));
        }
        self.import_config_entries(&saved.entries)?;
        self.progress.start("Importing intentions", saved.intentions.len() as u64);
        for intention in &saved.intentions {
            let parameters = [("source", "SourceName"), ("destination", "DestinationName"), ("import-id", "ID")];
            let with_names = |call: Call| {
                parameters
                    .into_iter()
                    .fold(call, |call, (name, field)| call.with(name, json_field_text(intention, field)))
            };
            let path = "/v1/connect/intentions/exact";
            if self.is_newer(with_names(Call::get(path)))? {
                continue;
            }
            let call = with_names(put_json_call(path, intention));
            self.write(call, &format!("intention {} => {}", intention["SourceName"], intention["DestinationName"]))?;
        }
        Ok(())
    }

    fn import_mesh_ca(&mut self, saved: &ConsulState) -> Result<(), String> {
        if let Some(MeshCa { cluster_id, config }) = saved.mesh_ca.as_ref().filter(|_| !self.destination.secondary) {
            let call = put_json_call("/v1/connect/ca/configuration", &json!({"Provider": "consul", "Config": config}));
            self.write(call.with("import-id", cluster_id), "mesh CA")?;
        }
        Ok(())
    }

    /// Imports config entries. An entry may be rejected because it refers to an entry that is not imported yet, so
    /// rejected entries are retried until a pass makes no progress.
    fn import_config_entries(&mut self, entries: &[Value]) -> Result<(), String> {
        let kinds = ["proxy-defaults", "service-defaults", "service-resolver"];
        let mut pending: Vec<&Value> = entries.iter().collect();
        pending.compact_sort_by_cached_key(|entry| {
            kinds.iter().position(|kind| entry["Kind"] == *kind).unwrap_or(kinds.len())
        });
        loop {
            let attempted = pending.len();
            let reported = self.report.rejected.len();
            self.progress.start("Importing config entries", attempted as u64);
            for entry in std::mem::take(&mut pending) {
                let [kind, name] = ["Kind", "Name"].map(|field| escape_path(entry[field].as_str().unwrap_or("mesh")));
                if self.is_newer(Call::get(format!("/v1/config/{kind}/{name}")))? {
                    continue;
                }
                let rejected = self.report.rejected.len();
                self.write(
                    put_json_call("/v1/config", entry),
                    &format!("{} entry {}", json_field_text(entry, "Kind"), entry["Name"]),
                )?;
                if self.report.rejected.len() > rejected {
                    pending.push(entry);
                }
            }
            if pending.is_empty() || pending.len() == attempted {
                return Ok(());
            }
            self.report.rejected.truncate(reported);
        }
    }

    pub fn send(&self, call: Call) -> Result<RawResponse, String> {
        self.client.send(call.with(IMPORT_PARAMETER, "true"))
    }

    pub fn get(&self, path: &str) -> Result<Value, String> {
        Ok(self.send(Call::get(path))?.json()?)
    }

    /// Writes one record. Returns `None` if the servers did not accept the record.
    pub fn write(&mut self, call: Call, label: &str) -> Result<Option<RawResponse>, String> {
        self.progress.advance(1);
        let answer = self.send(call)?;
        let reason = Rejection::classify(answer.status, &answer.body);
        match answer.ok() {
            Ok(answer) => return Ok(Some(answer)),
            Err(error) if reason.is_denial() || reason.is_temporary() => {
                return Err(format!("Error importing {label}: {error}"));
            }
            // This error occurs if the Consul cluster and this cluster were configured with the same management token.
            Err(_) if reason == Rejection::SecretInUse => {
                self.report.remarks.push(format!("Skipped {label}: an existing token has the same secret"));
            }
            Err(_) if reason == Rejection::MeshDisabled || reason == Rejection::NotFound && label == "mesh CA" => {
                self.is_disabled = true;
                self.report
                    .remarks
                    .push(format!("Skipped {label}: the mesh is disabled. Set connect.enabled and import again."));
            }
            Err(error) => self.report.rejected.push(format!("Rejected {label}: {error}")),
        }
        Ok(None)
    }
}

/// Whether the servers would reject a token, because they create none with a lifetime below one minute.
fn expires_soon(token: &Value) -> bool {
    let limit = UNIX_EPOCH.elapsed().unwrap_or_default() + Duration::from_secs(70);
    token["ExpirationTime"].as_str().is_some_and(|time| u128::from(parse_time(time).unsigned_abs()) < limit.as_millis())
}

pub(super) fn put_json_call(path: &str, body: &Value) -> Call {
    Call::new("PUT", path).body(body.to_string().into_bytes())
}
