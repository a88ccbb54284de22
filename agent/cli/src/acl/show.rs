//! Prints ACL records as text, or as JSON with Consul's field order.

use agent_http::message::json;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::flag_value_or_empty;
use crate::command::{Failure, Invocation, json_array_items, json_field_text};
use crate::ordered_json::OrderedJson;

/// A type of ACL record.
pub(super) struct RecordKind {
    /// The name used in messages.
    pub name: &'static str,
    /// A short form of `name`, such as `rule` for `binding rule`. Used in the error for an unknown ID.
    pub short_name: &'static str,
    /// The API path of one record, without the trailing `/ID`.
    pub one: &'static str,
    /// The API path that lists all records.
    pub all: &'static str,
    /// The name of the JSON field that holds a record's ID.
    pub id: &'static str,
    /// The fields in output order.
    pub order: &'static [&'static str],
    /// Formats a record as text, alone or as a list item.
    pub lines: fn(&Value, Verbosity) -> String,
    /// Adds missing fields to a record: the API omits some fields that the output must show. `listed` is true if the
    /// record is printed as part of a list.
    pub add_missing_fields: fn(&mut Value, listed: bool),
    /// Whether to print an empty line after a record that is not part of a list.
    pub has_space: bool,
}

/// How much of a record is shown.
#[derive(Clone, Copy)]
pub(super) struct Verbosity {
    /// Whether the record is printed as part of a list.
    pub listed: bool,
    /// Whether to include the hash and indexes.
    pub meta: bool,
}

/// Whether to print JSON.
pub(super) fn is_json_format(run: &Invocation) -> Result<bool, Failure> {
    match flag_value_or_empty(run, "format") {
        "" | "pretty" => Ok(false),
        "json" => Ok(true),
        other => Err(Failure::new(format!("Unknown format: {other}"))),
    }
}

impl RecordKind {
    /// Prints a record.
    pub fn print(&self, run: &mut Invocation, record: &Value) -> Result<(), Failure> {
        if is_json_format(run)? {
            let mut record = record.clone();
            (self.add_missing_fields)(&mut record, false);
            run.print_escaped(&json::encode(&OrderedJson(&record, self.order), true));
            return Ok(());
        }
        let shown = Verbosity { listed: false, meta: run.flags.bool("meta") };
        run.print_escaped((self.lines)(record, shown).as_bytes());
        if self.has_space {
            run.print_line("");
        }
        Ok(())
    }

    /// Prints a list.
    pub fn print_all(&self, run: &mut Invocation, records: &Value) -> Result<(), Failure> {
        let mut records = json_array_items(records).to_vec();
        records.iter_mut().for_each(|record| (self.add_missing_fields)(record, true));
        if is_json_format(run)? {
            run.print_escaped(&json::encode(&OrderedJson(&records.into(), self.order), true));
            return Ok(());
        }
        let shown = Verbosity { listed: true, meta: run.flags.bool("meta") };
        let lines: String = records.iter().map(|record| (self.lines)(record, shown)).collect();
        if !lines.is_empty() {
            run.print_line(lines.strip_suffix("\n\n").map_or(lines.as_str(), |_| &lines[..lines.len() - 1]));
        }
        Ok(())
    }
}

/// A builder for labeled output lines.
pub(super) struct LabeledTextBuilder {
    /// The output so far.
    pub text: String,
    /// The prefix of each line.
    pub indent: &'static str,
    /// The width of a label, including its colon.
    pub width: usize,
}

impl LabeledTextBuilder {
    pub fn new(indent: &'static str, width: usize) -> LabeledTextBuilder {
        LabeledTextBuilder { text: String::new(), indent, width }
    }

    /// Appends a labeled line.
    pub fn append_row(&mut self, label: &str, value: &str) {
        let indent = self.indent;
        let width = self.width;
        let label = format!("{label}:");
        self.text.push_str(&format!("{indent}{label:width$}{value}\n"));
    }

    /// Appends a labeled line unless the value is empty.
    pub fn append_row_if_nonempty(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.append_row(label, value);
        }
    }

    /// Appends the hash and indexes.
    pub fn append_hash_and_indexes(&mut self, record: &Value) {
        let hash = STANDARD.decode(json_field_text(record, "Hash")).unwrap_or_default();
        self.append_row_if_nonempty("Hash", &data_encoding::HEXLOWER.encode(&hash));
        self.append_row("Create Index", &json_field_text(record, "CreateIndex"));
        self.append_row("Modify Index", &json_field_text(record, "ModifyIndex"));
    }

    /// Appends the policies, roles and identities.
    pub fn append_policies_roles_and_identities(&mut self, record: &Value) {
        let link = |link: &Value| format!("{} - {}", json_field_text(link, "ID"), json_field_text(link, "Name"));
        let service = |identity: &Value| {
            let datacenters = match &identity["Datacenters"] {
                Value::Array(named) => join_with_commas(named),
                _ => "all".to_owned(),
            };
            format!("{} (Datacenters: {datacenters})", json_field_text(identity, "ServiceName"))
        };
        let node = |identity: &Value| {
            format!(
                "{} (Datacenter: {})",
                json_field_text(identity, "NodeName"),
                json_field_text(identity, "Datacenter")
            )
        };
        let templated = |policy: &Value| match policy["TemplateVariables"]["Name"].as_str() {
            Some(name) => format!("{} (Name: {name})", json_field_text(policy, "TemplateName")),
            None => json_field_text(policy, "TemplateName"),
        };
        let kinds: [(&str, &str, &dyn Fn(&Value) -> String); 5] = [
            ("Policies", "Policies", &link),
            ("Roles", "Roles", &link),
            ("ServiceIdentities", "Service Identities", &service),
            ("NodeIdentities", "Node Identities", &node),
            ("TemplatedPolicies", "Templated Policies", &templated),
        ];
        for (member, label, shown) in kinds {
            let links = json_array_items(&record[member]);
            if !links.is_empty() {
                self.text.push_str(&format!("{}{label}:\n", self.indent));
            }
            for link in links {
                self.text.push_str(&format!("{}   {}\n", self.indent, shown(link)));
            }
        }
    }
}

/// Joins the strings of a list with commas.
pub(super) fn join_with_commas(texts: &[Value]) -> String {
    texts.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
}
