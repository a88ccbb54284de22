//! Prints ACL records as text, or as JSON with Consul's field order.

use agent_http::message::json;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;

use super::flag;
use crate::command::{Failure, Invocation, list, text};
use crate::ordered::Ordered;

/// A kind of record.
pub(super) struct Kind {
    /// In sentences.
    pub name: &'static str,
    /// In the sentence about an id that nobody has.
    pub short: &'static str,
    /// Where one is, before a slash and its id.
    pub one: &'static str,
    /// Where all are.
    pub all: &'static str,
    /// The member that is the id.
    pub id: &'static str,
    /// The members in their order.
    pub order: &'static [&'static str],
    /// The lines of one record, or of one in a list.
    pub lines: fn(&Value, Verbosity) -> String,
    /// Members that are shown although the API leaves them out.
    pub complete: fn(&mut Value, listed: bool),
    /// Whether an empty line follows one record.
    pub has_space: bool,
}

/// How much of a record is shown.
#[derive(Clone, Copy)]
pub(super) struct Verbosity {
    /// It is one of a list.
    pub listed: bool,
    /// Hash and indexes too.
    pub meta: bool,
}

/// Whether to print JSON.
pub(super) fn as_json(run: &Invocation) -> Result<bool, Failure> {
    match flag(run, "format") {
        "" | "pretty" => Ok(false),
        "json" => Ok(true),
        other => Err(Failure::new(format!("Unknown format: {other}"))),
    }
}

impl Kind {
    /// Prints a record.
    pub fn print(&self, run: &mut Invocation, record: &Value) -> Result<(), Failure> {
        if as_json(run)? {
            let mut record = record.clone();
            (self.complete)(&mut record, false);
            run.bytes(&json::encode(&Ordered(&record, self.order), true));
            return Ok(());
        }
        let shown = Verbosity { listed: false, meta: run.flags.bool("meta") };
        run.bytes((self.lines)(record, shown).as_bytes());
        if self.has_space {
            run.line("");
        }
        Ok(())
    }

    /// Prints a list.
    pub fn print_all(&self, run: &mut Invocation, records: &Value) -> Result<(), Failure> {
        let mut records = list(records).to_vec();
        records.iter_mut().for_each(|record| (self.complete)(record, true));
        if as_json(run)? {
            run.bytes(&json::encode(&Ordered(&records.into(), self.order), true));
            return Ok(());
        }
        let shown = Verbosity { listed: true, meta: run.flags.bool("meta") };
        let lines: String = records.iter().map(|record| (self.lines)(record, shown)).collect();
        if !lines.is_empty() {
            run.line(lines.strip_suffix("\n\n").map_or(lines.as_str(), |_| &lines[..lines.len() - 1]));
        }
        Ok(())
    }
}

/// Lines under construction.
pub(super) struct Lines {
    /// So far.
    pub text: String,
    /// Before each.
    pub indent: &'static str,
    /// How wide a label is, with its colon.
    pub width: usize,
}

impl Lines {
    pub fn new(indent: &'static str, width: usize) -> Lines {
        Lines { text: String::new(), indent, width }
    }

    /// A line with a label.
    pub fn row(&mut self, label: &str, value: &str) {
        let (indent, width, label) = (self.indent, self.width, format!("{label}:"));
        self.text.push_str(&format!("{indent}{label:width$}{value}\n"));
    }

    /// The same, if there is a value.
    pub fn optional(&mut self, label: &str, value: &str) {
        if !value.is_empty() {
            self.row(label, value);
        }
    }

    /// Hash and indexes.
    pub fn meta(&mut self, record: &Value) {
        let hash = STANDARD.decode(text(record, "Hash")).unwrap_or_default();
        self.optional("Hash", &hash.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
        self.row("Create Index", &text(record, "CreateIndex"));
        self.row("Modify Index", &text(record, "ModifyIndex"));
    }

    /// Policies, roles and identities.
    pub fn links(&mut self, record: &Value) {
        let link = |link: &Value| format!("{} - {}", text(link, "ID"), text(link, "Name"));
        let service = |identity: &Value| {
            let datacenters = match &identity["Datacenters"] {
                Value::Array(named) => joined(named),
                _ => "all".to_owned(),
            };
            format!("{} (Datacenters: {datacenters})", text(identity, "ServiceName"))
        };
        let node =
            |identity: &Value| format!("{} (Datacenter: {})", text(identity, "NodeName"), text(identity, "Datacenter"));
        let templated = |policy: &Value| match policy["TemplateVariables"]["Name"].as_str() {
            Some(name) => format!("{} (Name: {name})", text(policy, "TemplateName")),
            None => text(policy, "TemplateName"),
        };
        let kinds: [(&str, &str, &dyn Fn(&Value) -> String); 5] = [
            ("Policies", "Policies", &link),
            ("Roles", "Roles", &link),
            ("ServiceIdentities", "Service Identities", &service),
            ("NodeIdentities", "Node Identities", &node),
            ("TemplatedPolicies", "Templated Policies", &templated),
        ];
        for (member, label, shown) in kinds {
            let links = list(&record[member]);
            if !links.is_empty() {
                self.text.push_str(&format!("{}{label}:\n", self.indent));
            }
            for link in links {
                self.text.push_str(&format!("{}   {}\n", self.indent, shown(link)));
            }
        }
    }
}

/// The texts of a list, with commas between.
pub(super) fn joined(texts: &[Value]) -> String {
    texts.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(", ")
}
