//! The body of `/v1/txn`: a list of operations, decoded into commands.
//!
//! As in Consul, the verbs determine whether a transaction is read-only: an unknown KV verb counts as a read, and an
//! unknown catalog verb as a write.

use std::sync::Arc;

use agent_api::definition::{DecodeError, Fields, Source};
use agent_compat::go::{base64, json_type_error};
use agent_core::state::command::{CatalogVerb, KvOp, KvWrite, TxnFailure, TxnOp};
use agent_core::state::tables::Node;
use agent_core::state::txn::validate_ops;
use serde_json::Value;

use crate::catalog::body::{CheckWarning, decode_txn_check, decode_txn_service};
use crate::routes::criteria::reject_other_namespace_in;

/// A decoded transaction.
#[derive(Debug, Default)]
pub struct Body {
    /// The operations, except those with unknown verbs.
    pub ops: Vec<TxnOp>,
    /// The errors that do not depend on the state. The transaction runs only if this list is empty.
    pub failures: Vec<TxnFailure>,
    /// Whether any operation may write.
    pub writes: bool,
    /// Warnings about the health checks that this transaction writes to the catalog.
    pub warnings: Vec<CheckWarning>,
}

/// A decoded operation or its error message, and whether the operation writes.
type DecodedOp = (Result<TxnOp, String>, bool);

/// Decodes the operations of a body, for a transaction in `datacenter`.
///
/// # Errors
/// The body is malformed, or names another datacenter. The messages match those of Go's decoder.
pub fn decode_ops(body: &Value, datacenter: &str) -> Result<Body, DecodeError> {
    let items = match body {
        Value::Null => &[],
        Value::Array(items) => items.as_slice(),
        other => return Err(type_mismatch_error(other, "api.TxnOps")),
    };
    let mut decoded = Body::default();
    for item in items.iter().filter(|item| !item.is_null()) {
        let Some((op, writes)) = decode_op(item, datacenter, &mut decoded.warnings)? else { continue };
        decoded.writes |= writes;
        let op_index = u32::try_from(decoded.ops.len() + decoded.failures.len()).unwrap_or(u32::MAX);
        match op {
            Ok(op) => decoded.ops.push(op),
            Err(what) => decoded.failures.push(TxnFailure { op_index, what }),
        }
    }
    let malformed = validate_ops(&decoded.ops);
    if decoded.failures.is_empty() {
        decoded.failures = malformed;
    }
    Ok(decoded)
}

fn type_mismatch_error(value: &Value, go_type: &str) -> DecodeError {
    DecodeError::Shape(json_type_error(value, go_type))
}

/// Decodes one operation. Returns `None` for an empty operation.
fn decode_op(
    item: &Value,
    datacenter: &str,
    warnings: &mut Vec<CheckWarning>,
) -> Result<Option<DecodedOp>, DecodeError> {
    let known = ["KV", "Node", "Service", "Check", "Session"];
    let fields = Fields::open(item, &known, Source::Http, "api.TxnOp")?.of("TxnOp");
    if let Some(value) = fields.get("KV") {
        return decode_kv(value).map(Some);
    }
    if let Some(value) = fields.get("Node") {
        return decode_node(value, datacenter).map(Some);
    }
    if let Some(value) = fields.get("Service") {
        let op = Fields::open(value, &["Verb", "Node", "Service"], Source::Http, "api.ServiceTxnOp")?;
        let mut service = decode_txn_service(op.get("Service").unwrap_or(&Value::Null))?;
        service.node = op.string("Node")?;
        return Ok(Some(catalog_op(&op, "Service", |verb| TxnOp::Service { verb, service })?));
    }
    if let Some(value) = fields.get("Check") {
        let op = Fields::open(value, &["Verb", "Check"], Source::Http, "api.CheckTxnOp")?;
        let (check, warning) = decode_txn_check(op.get("Check").unwrap_or(&Value::Null))?;
        let make = |verb| {
            warnings.extend(warning.filter(|_| matches!(verb, CatalogVerb::Set | CatalogVerb::Cas)));
            TxnOp::Check { verb, check }
        };
        return Ok(Some(catalog_op(&op, "Check", make)?));
    }
    fields.get("Session").map(decode_session).transpose()
}

fn decode_kv(value: &Value) -> Result<DecodedOp, DecodeError> {
    reject_other_namespace_in(value)?;
    let known = ["Verb", "Key", "Value", "Flags", "Index", "Session", "Namespace"];
    let fields = Fields::open(value, &known, Source::Http, "api.KVTxnOp")?.of("KVTxnOp.KV");
    let key = fields.string("Key")?;
    let session = fields.string("Session")?;
    let index = fields.index("Index")?;
    let write = KvWrite { key: key.clone(), value: decode_base64_value(&fields)?, flags: fields.index("Flags")? };
    let op = match fields.string("Verb")?.as_str() {
        "set" => TxnOp::Kv(KvOp::Set(write)),
        "cas" => TxnOp::Kv(KvOp::Cas { write, index }),
        "lock" => TxnOp::Kv(KvOp::Lock { write, session }),
        "unlock" => TxnOp::Kv(KvOp::Unlock { write, session }),
        "delete" => TxnOp::Kv(KvOp::Delete { key }),
        "delete-cas" => TxnOp::Kv(KvOp::DeleteCas { key, index }),
        "delete-tree" => TxnOp::Kv(KvOp::DeleteTree { prefix: key }),
        "get" => TxnOp::KvGet { key },
        "get-or-empty" => TxnOp::KvGetOrEmpty { key },
        "get-tree" => TxnOp::KvGetTree { prefix: key },
        "check-index" => TxnOp::KvCheckIndex { key, index },
        "check-session" => TxnOp::KvCheckSession { key, session },
        "check-not-exists" => TxnOp::KvCheckNotExists { key },
        _ if key.is_empty() => return Ok((Err("Must provide key".to_owned()), false)),
        other => return Ok((Err(format!("unknown KV verb {other:?}")), false)),
    };
    let writes = matches!(op, TxnOp::Kv(_));
    Ok((Ok(op), writes))
}

/// Decodes the base64 `Value` field.
fn decode_base64_value(fields: &Fields<'_>) -> Result<Arc<[u8]>, DecodeError> {
    let text = match fields.get("Value") {
        None => return Ok(Arc::from([])),
        Some(Value::String(text)) => text,
        Some(other) => return Err(fields.mismatch(other, "Value", "[]uint8")),
    };
    base64::decode(text.as_bytes()).map(Arc::from).map_err(DecodeError::Shape)
}

fn decode_node(value: &Value, datacenter: &str) -> Result<DecodedOp, DecodeError> {
    let op = Fields::open(value, &["Verb", "Node"], Source::Http, "api.NodeTxnOp")?;
    let known =
        ["ID", "Node", "Address", "Datacenter", "TaggedAddresses", "Meta", "CreateIndex", "ModifyIndex", "Partition"];
    let empty = Value::Object(serde_json::Map::new());
    let written = op.get("Node").unwrap_or(&empty);
    reject_other_namespace_in(written)?;
    let fields = Fields::open(written, &known, Source::Http, "api.Node")?.of("Node");
    let named = fields.string("Datacenter")?;
    if !named.is_empty() && !named.eq_ignore_ascii_case(datacenter) {
        return Err(DecodeError::Shape(format!(
            "a node's Datacenter is {named:?}, but the transaction runs in {datacenter:?}: select the datacenter with \
             ?dc=, or remove the field"
        )));
    }
    let node = Node {
        id: fields.string("ID")?,
        name: fields.string("Node")?,
        address: fields.string("Address")?,
        tagged_addresses: fields.string_map("TaggedAddresses")?,
        meta: fields.string_map("Meta")?,
        create_index: 0,
        modify_index: fields.index("ModifyIndex")?,
    };
    catalog_op(&op, "Node", |verb| TxnOp::Node { verb, node })
}

fn catalog_op(op: &Fields<'_>, what: &str, make: impl FnOnce(CatalogVerb) -> TxnOp) -> Result<DecodedOp, DecodeError> {
    let verb = match op.string("Verb")?.as_str() {
        "get" => CatalogVerb::Get,
        "set" => CatalogVerb::Set,
        "cas" => CatalogVerb::Cas,
        "delete" => CatalogVerb::Delete,
        "delete-cas" => CatalogVerb::DeleteCas,
        other => return Ok((Err(format!("unknown {what} verb {other:?}")), true)),
    };
    Ok((Ok(make(verb)), verb != CatalogVerb::Get))
}

fn decode_session(value: &Value) -> Result<DecodedOp, DecodeError> {
    let op = Fields::open(value, &["Verb", "Session"], Source::Http, "api.SessionTxnOp")?;
    let empty = Value::Object(serde_json::Map::new());
    let written = op.get("Session").unwrap_or(&empty);
    reject_other_namespace_in(written)?;
    let session = Fields::open_any(written, Source::Http, "api.SessionEntry")?;
    let id = session.string("ID")?;
    Ok(match op.string("Verb")?.as_str() {
        "delete" => (Ok(TxnOp::SessionDelete { id }), true),
        other => (Err(format!("unknown Session verb {other:?}")), true),
    })
}
