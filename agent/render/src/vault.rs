//! Vault queries, and the template values of their responses.

use std::collections::BTreeMap;
use std::fmt;

use serde_json::Value as Json;

use super::language::{Key, RecordShape, Text, Value};

/// A template's request to Vault.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct VaultQuery {
    /// The operation to perform on the path.
    pub operation: Operation,
    /// The API path below `/v1/`, not escaped.
    pub path: String,
    /// The query parameters of a read, or the body of a write. The values may be secret.
    pub parameters: BTreeMap<String, String>,
}

/// The kinds of [`VaultQuery`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Reads a secret: the template calls `secret` with only a path.
    Read,
    /// Writes to a path: the template calls `secret` with a path and data.
    Write,
    /// Lists the secrets under a path: the template calls `secrets`.
    List,
    /// `pkiCert`.
    Certificate {
        /// The template's destination. Templates with different destinations get different certificates.
        destination: String,
    },
}

/// Formats the query without its parameters, which may be secret.
impl fmt::Display for VaultQuery {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let operation = match self.operation {
            Operation::Read => "read",
            Operation::Write => "write",
            Operation::List => "list",
            Operation::Certificate { .. } => "pki",
        };
        write!(out, "vault.{operation}({})", self.path)
    }
}

impl fmt::Debug for VaultQuery {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, out)
    }
}

static SECRET_SHAPE: RecordShape = RecordShape {
    name: "*dependency.Secret",
    fields: &["RequestID", "LeaseID", "LeaseDuration", "Renewable", "Data", "Warnings", "Auth", "WrapInfo"],
};

static AUTH_SHAPE: RecordShape = RecordShape {
    name: "*dependency.SecretAuth",
    fields: &["ClientToken", "Accessor", "Policies", "Metadata", "LeaseDuration", "Renewable"],
};

static CERTIFICATE_SHAPE: RecordShape =
    RecordShape { name: "dependency.PemEncoded", fields: &["Cert", "Key", "CA", "CAChain", "Data"] };

/// Converts a Vault response to the value that `secret` returns.
#[must_use]
pub fn secret_value(response: &Json) -> Value {
    let text = |json: &Json| Value::from(json.as_str().unwrap_or_default());
    let lease = |json: &Json| {
        [Value::Int(json["lease_duration"].as_i64().unwrap_or(0)), Value::Bool(json["renewable"] == true)]
    };
    let auth = response.get("auth").filter(|auth| auth.is_object()).map_or(Value::Nil, |auth| {
        let [duration, renewable] = lease(auth);
        let metadata = Value::map_with_default(to_map_entries(&auth["metadata"]), Value::from(""));
        let token = text(&auth["client_token"]);
        let accessor = text(&auth["accessor"]);
        Value::record(
            &AUTH_SHAPE,
            vec![token, accessor, to_string_list(&auth["policies"]), metadata, duration, renewable],
        )
    });
    let [duration, renewable] = lease(response);
    let request_id = text(&response["request_id"]);
    let lease_id = text(&response["lease_id"]);
    let data = Value::map(to_map_entries(&response["data"]));
    let warnings = to_string_list(&response["warnings"]);
    Value::record(&SECRET_SHAPE, vec![request_id, lease_id, duration, renewable, data, warnings, auth, Value::Nil])
}

/// Converts a Vault response to the value that `secrets` returns.
#[must_use]
pub fn secret_list_value(response: &Json) -> Value {
    let mut names: Vec<&str> =
        response["data"]["keys"].as_array().into_iter().flatten().filter_map(Json::as_str).collect();
    names.sort();
    Value::string_list(names)
}

/// Builds the value that `pkiCert` returns from PEM strings. `chain` starts with the issuing CA.
#[must_use]
pub fn certificate_value(certificate: &str, key: &str, chain: &[String]) -> Value {
    let ca = chain.first().map_or("", String::as_str);
    let [certificate, key, ca] = [certificate, key, ca].map(Value::from);
    // Also expose the fields under `Data`, because older templates use `.Data.Cert`.
    let chain = Value::string_list(chain);
    let data = [("Cert", &certificate), ("Key", &key), ("CA", &ca), ("CAChain", &chain)];
    let data = Value::map(data.map(|(name, pem)| (Key::from(name), pem.clone())).into());
    Value::record(&CERTIFICATE_SHAPE, vec![certificate, key, ca, chain, data])
}

fn to_string_list(json: &Json) -> Value {
    Value::string_list(json.as_array().into_iter().flatten().filter_map(Json::as_str))
}

fn to_map_entries(json: &Json) -> BTreeMap<Key, Value> {
    json.as_object().into_iter().flatten().map(|(name, item)| (Key::from(name), json_to_value(item))).collect()
}

/// Converts JSON to a value. Unlike `parseJSON`, keeps numbers as text, as Vault's client does.
fn json_to_value(json: &Json) -> Value {
    match json {
        Json::Number(number) => Value::Text(Text::from_json_number(number)),
        Json::Array(items) => Value::list(items.iter().map(json_to_value)),
        Json::Object(_) => Value::map(to_map_entries(json)),
        other => super::data_formats::json::json_to_template_value(other),
    }
}
