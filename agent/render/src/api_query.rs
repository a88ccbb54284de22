//! Maps template dependencies to HTTP API requests, and responses to template values.
//!
//! The requests work against both lictor and Consul. The caller resolves anything that takes additional requests, such
//! as the agent's node name and the reachable datacenters.

use std::borrow::Cow;
use std::collections::BTreeMap;

use agent_compat::go::{self, escape_path};
use agent_compat::sort::CompactSort;
use serde::Deserialize;
use serde_json::Value as Json;

use super::data_formats::json::json_to_template_value;
use super::dependency::{Dependency, InstanceSelector};
use super::language::{Key, RecordShape, Text, Value};

/// The Go type of a KV pair, as returned by `ls` and `tree`.
pub(crate) static KV_PAIR_SHAPE: RecordShape = RecordShape {
    name: "*dependency.KeyPair",
    fields: &["Path", "Key", "Value", "CreateIndex", "ModifyIndex", "LockIndex", "Flags", "Session"],
};

/// The Go type of a service instance.
pub static INSTANCE_SHAPE: RecordShape = RecordShape {
    name: "*dependency.HealthService",
    fields: &[
        "Node",
        "NodeID",
        "NodeAddress",
        "NodeTaggedAddresses",
        "NodeMeta",
        "ServiceMeta",
        "Address",
        "ServiceTaggedAddresses",
        "ID",
        "Name",
        "Tags",
        "Checks",
        "Status",
        "Port",
        "Weights",
    ],
};

static CHECK_SHAPE: RecordShape = RecordShape {
    name: "*api.HealthCheck",
    fields: &[
        "Node",
        "CheckID",
        "Name",
        "Status",
        "Notes",
        "Output",
        "ServiceID",
        "ServiceName",
        "ServiceTags",
        "Type",
        "ExposedPort",
        "Definition",
        "CreateIndex",
        "ModifyIndex",
    ],
};

static CHECK_DEFINITION_SHAPE: RecordShape = RecordShape {
    name: "api.HealthCheckDefinition",
    fields: &[
        "Interval",
        "Timeout",
        "DeregisterCriticalServiceAfter",
        "HTTP",
        "Header",
        "Method",
        "Body",
        "TLSServerName",
        "TLSSkipVerify",
        "TCP",
        "TCPUseTLS",
        "UDP",
        "GRPC",
        "OSService",
        "GRPCUseTLS",
    ],
};

static ADDRESS_SHAPE: RecordShape = RecordShape { name: "api.ServiceAddress", fields: &["Address", "Port"] };

static WEIGHTS_SHAPE: RecordShape = RecordShape { name: "api.AgentWeights", fields: &["Passing", "Warning"] };

/// The Go type of a catalog entry that has only a service's name and tags.
pub(crate) static SERVICE_SUMMARY_SHAPE: RecordShape =
    RecordShape { name: "*dependency.CatalogSnippet", fields: &["Name", "Tags"] };

static NODE_SHAPE: RecordShape = RecordShape {
    name: "*dependency.Node",
    fields: &["ID", "Node", "Address", "Datacenter", "TaggedAddresses", "Meta"],
};

static NODE_SERVICE_SHAPE: RecordShape = RecordShape {
    name: "*dependency.CatalogNodeService",
    fields: &["ID", "Service", "Tags", "Meta", "Port", "Address", "EnableTagOverride"],
};

static NODE_WITH_SERVICES_SHAPE: RecordShape =
    RecordShape { name: "*dependency.CatalogNode", fields: &["Node", "Services"] };

static CA_ROOT_SHAPE: RecordShape =
    RecordShape { name: "*api.CARoot", fields: &["ID", "Name", "RootCertPEM", "Active", "CreateIndex", "ModifyIndex"] };

static LEAF_CERTIFICATE_SHAPE: RecordShape = RecordShape {
    name: "*api.LeafCert",
    fields: &[
        "SerialNumber",
        "CertPEM",
        "PrivateKeyPEM",
        "Service",
        "ServiceURI",
        "ValidAfter",
        "ValidBefore",
        "CreateIndex",
        "ModifyIndex",
    ],
};

static PEERING_SHAPE: RecordShape = RecordShape {
    name: "*dependency.Peering",
    fields: &[
        "ID",
        "Name",
        "Partition",
        "Meta",
        "PeeringState",
        "PeerID",
        "PeerServerName",
        "PeerServerAddresses",
        "StreamStatus",
        "Remote",
    ],
};

static PEERING_STREAM_SHAPE: RecordShape = RecordShape {
    name: "dependency.PeeringStreamStatus",
    fields: &["ImportedServices", "ExportedServices", "LastHeartbeat", "LastReceive", "LastSend"],
};

static PEERING_REMOTE_SHAPE: RecordShape =
    RecordShape { name: "dependency.PeeringRemoteInfo", fields: &["Partition", "Datacenter"] };

/// A request to the HTTP API.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiQuery {
    /// The path, escaped.
    pub path: String,
    /// The query parameters.
    pub query: Vec<(String, String)>,
}

/// Returns the request for a dependency, or `None` for a file or Vault. `node` is the agent's node name.
#[must_use]
pub fn api_query_for(dependency: &Dependency, node: &str) -> Option<ApiQuery> {
    let mut query = Vec::new();
    let mut add = |name: &str, value: &str| {
        if !value.is_empty() {
            query.push((name.to_owned(), value.to_owned()));
        }
    };
    let path = match dependency {
        Dependency::File { .. } | Dependency::Vault(_) => return None,
        Dependency::WithToken { query, .. } => return api_query_for(query, node),
        Dependency::Key { path, datacenter } => {
            add("dc", datacenter);
            format!("/v1/kv/{}", escape_path(path))
        }
        Dependency::Keys { prefix, datacenter } => {
            add("dc", datacenter);
            add("recurse", "true");
            format!("/v1/kv/{}", escape_path(prefix))
        }
        Dependency::Service(asked) => {
            add("dc", &asked.datacenter);
            add("near", &asked.near);
            add("peer", &asked.peer);
            add("tag", &asked.tag);
            add("passing", if asked.is_passing_only() { "1" } else { "" });
            let family = if asked.is_mesh { "connect" } else { "service" };
            format!("/v1/health/{family}/{}", escape_path(&asked.name))
        }
        Dependency::Services { datacenter } => {
            add("dc", datacenter);
            "/v1/catalog/services".to_owned()
        }
        Dependency::Nodes { datacenter, near } => {
            add("dc", datacenter);
            add("near", near);
            "/v1/catalog/nodes".to_owned()
        }
        Dependency::Node { name, datacenter } => {
            add("dc", datacenter);
            format!("/v1/catalog/node/{}", escape_path(if name.is_empty() { node } else { name }))
        }
        Dependency::Datacenters { .. } => "/v1/catalog/datacenters".to_owned(),
        Dependency::Peerings => "/v1/peerings".to_owned(),
        Dependency::Roots => "/v1/agent/connect/ca/roots".to_owned(),
        Dependency::Leaf { service } => format!("/v1/agent/connect/ca/leaf/{}", escape_path(service)),
    };
    Some(ApiQuery { path, query })
}

/// Converts a response to a template value. A missing key is [`Value::Nil`].
///
/// # Errors
/// The agent returned an error status or an invalid body.
pub fn response_to_value(dependency: &Dependency, status: u16, body: &[u8]) -> Result<Value, String> {
    match (status, dependency) {
        (_, Dependency::WithToken { query, .. }) => return response_to_value(query, status, body),
        (200, Dependency::Key { .. }) => {
            return parse_response::<Vec<KvPair<'_>>>(body)?.first().map_or(Ok(Value::Nil), KvPair::decoded_value);
        }
        (200, Dependency::Keys { prefix, .. }) => return convert_kv_pairs(parse_response(body)?, prefix),
        (200, Dependency::Service(asked)) => return Ok(select_instances(asked, parse_response(body)?)),
        (200, _) => {}
        (404, Dependency::Key { .. }) => return Ok(Value::Nil),
        (404, Dependency::Keys { .. }) => return Ok(Value::list([])),
        _ => {
            let text = String::from_utf8_lossy(body);
            return Err(format!("Unexpected response code: {status} ({})", text.trim_end()));
        }
    }
    let json: Json = parse_response(body)?;
    let items = || json.as_array().map(Vec::as_slice).unwrap_or_default();
    Ok(match dependency {
        Dependency::Services { .. } => {
            let services = json.as_object().into_iter().flatten();
            Value::list(
                services.map(|(name, tags)| {
                    Value::record(&SERVICE_SUMMARY_SHAPE, vec![Value::from(name), sorted_tags(tags)])
                }),
            )
        }
        Dependency::Nodes { near, .. } => {
            let mut nodes: Vec<Value> = items().iter().map(convert_node).collect();
            if near.is_empty() {
                nodes.compact_sort_by_cached_key(|node| (field_text(node, "Node"), field_text(node, "Address")));
            }
            Value::list(nodes)
        }
        Dependency::Node { .. } => {
            let mut services: Vec<Value> = json["Services"]
                .as_object()
                .into_iter()
                .flatten()
                .map(|(_, service)| convert_node_service(service))
                .collect();
            services.compact_sort_by_cached_key(|service| (field_text(service, "Service"), field_text(service, "ID")));
            let node = if json["Node"].is_object() { convert_node(&json["Node"]) } else { Value::Nil };
            Value::record(&NODE_WITH_SERVICES_SHAPE, vec![node, Value::list(services)])
        }
        Dependency::Datacenters { .. } => {
            let mut names: Vec<&str> = items().iter().filter_map(Json::as_str).collect();
            names.sort();
            Value::string_list(names)
        }
        Dependency::Peerings => {
            let mut peerings: Vec<Value> = items().iter().map(convert_peering).collect();
            peerings.compact_sort_by_cached_key(|peering| field_text(peering, "Name"));
            Value::list(peerings)
        }
        Dependency::Roots => Value::list(json["Roots"].as_array().into_iter().flatten().map(convert_ca_root)),
        Dependency::Leaf { .. } => convert_leaf_certificate(&json),
        Dependency::Key { .. }
        | Dependency::Keys { .. }
        | Dependency::Service(_)
        | Dependency::File { .. }
        | Dependency::Vault(_)
        | Dependency::WithToken { .. } => json_to_template_value(&json),
    })
}

fn parse_response<'a, T: Deserialize<'a>>(body: &'a [u8]) -> Result<T, String> {
    serde_json::from_slice(body).map_err(|error| format!("the response is not valid JSON: {error}"))
}

/// An entry of a KV response. A list can have very many, so they borrow from the body.
#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct KvPair<'a> {
    #[serde(borrow)]
    key: Cow<'a, str>,
    value: Option<String>,
    create_index: u64,
    modify_index: u64,
    lock_index: u64,
    flags: u64,
    session: Option<String>,
}

impl KvPair<'_> {
    fn decoded_value(&self) -> Result<Value, String> {
        Ok(Value::from(go::base64::decode(self.value.as_deref().unwrap_or_default().as_bytes())?))
    }
}

/// Converts KV pairs. Their `Key` field is relative to `prefix`.
fn convert_kv_pairs(pairs: Vec<KvPair<'_>>, prefix: &str) -> Result<Value, String> {
    let no_session = Text::default();
    let convert = |pair: KvPair<'_>| {
        let fields = vec![
            Value::from(&*pair.key),
            Value::from(pair.key.trim_prefix(prefix).trim_start_matches('/')),
            pair.decoded_value()?,
            Value::Uint(pair.create_index),
            Value::Uint(pair.modify_index),
            Value::Uint(pair.lock_index),
            Value::Uint(pair.flags),
            Value::Text(pair.session.map_or_else(|| no_session.clone(), Text::from)),
        ];
        Ok(Value::record(&KV_PAIR_SHAPE, fields))
    };
    Ok(Value::list(pairs.into_iter().map(convert).collect::<Result<Vec<_>, String>>()?))
}

/// An entry of a health response. Each is converted as soon as it is parsed, because its JSON needs far more memory.
#[derive(Deserialize)]
#[serde(from = "Json")]
struct Instance {
    #[serde(skip)]
    status: &'static str,
    value: Value,
}

impl From<Json> for Instance {
    fn from(entry: Json) -> Instance {
        let node = &entry["Node"];
        let service = &entry["Service"];
        let checks = &entry["Checks"];
        let status = aggregate_check_status(checks);
        let own = service["Address"].as_str().unwrap_or_default();
        let address = if own.is_empty() { convert_string(&node["Address"]) } else { Value::from(own) };
        let value = Value::record(
            &INSTANCE_SHAPE,
            vec![
                convert_string(&node["Node"]),
                convert_string(&node["ID"]),
                convert_string(&node["Address"]),
                string_map(&node["TaggedAddresses"]),
                string_map(&node["Meta"]),
                string_map(&service["Meta"]),
                address,
                convert_tagged_addresses(&service["TaggedAddresses"]),
                convert_string(&service["ID"]),
                convert_string(&service["Service"]),
                sorted_tags(&service["Tags"]),
                Value::list(checks.as_array().into_iter().flatten().map(convert_check)),
                Value::from(status),
                convert_integer(&service["Port"]),
                Value::record(
                    &WEIGHTS_SHAPE,
                    vec![
                        convert_integer(&service["Weights"]["Passing"]),
                        convert_integer(&service["Weights"]["Warning"]),
                    ],
                ),
            ],
        );
        Instance { status, value }
    }
}

fn select_instances(asked: &InstanceSelector, all: Option<Vec<Instance>>) -> Value {
    let accepts = |status: &str| asked.statuses.iter().any(|accepted| accepted == status || accepted == "any");
    let accepted = all.into_iter().flatten().filter(|instance| accepts(instance.status));
    let mut found: Vec<Value> = accepted.map(|instance| instance.value).collect();
    if asked.near.is_empty() {
        found.compact_sort_by_cached_key(|instance| (field_text(instance, "Node"), field_text(instance, "ID")));
    }
    Value::list(found)
}

fn aggregate_check_status(checks: &Json) -> &'static str {
    let text = |value: &Json| value.as_str().unwrap_or_default().to_owned();
    let checks = checks.as_array().into_iter().flatten();
    worst_status(checks.map(|check| (text(&check["CheckID"]), text(&check["Status"]))))
}

/// Returns the worst status of several checks, given as IDs and statuses. Maintenance mode is detected by check ID.
pub fn worst_status(checks: impl Iterator<Item = (String, String)>) -> &'static str {
    let mut worst = "passing";
    for (id, status) in checks {
        if id == "_node_maintenance" || id.starts_with("_service_maintenance:") {
            return "maintenance";
        }
        match status.as_str() {
            "critical" => worst = "critical",
            "warning" if worst == "passing" => worst = "warning",
            _ => {}
        }
    }
    worst
}

fn convert_check(check: &Json) -> Value {
    let fields = CHECK_SHAPE.fields.iter().map(|name| match *name {
        "ServiceTags" => sorted_tags(&check[*name]),
        "ExposedPort" => convert_integer(&check[*name]),
        "Definition" => convert_check_definition(&check[*name]),
        "CreateIndex" | "ModifyIndex" => Value::Uint(check[*name].as_u64().unwrap_or(0)),
        name => convert_string(&check[name]),
    });
    Value::record(&CHECK_SHAPE, fields.collect())
}

/// Converts a check's definition. Fields that the API omits get their zero values.
fn convert_check_definition(definition: &Json) -> Value {
    let fields = CHECK_DEFINITION_SHAPE.fields.iter().map(|name| match (*name, &definition[*name]) {
        ("Interval" | "Timeout" | "DeregisterCriticalServiceAfter", json) => Value::from(json.as_str().unwrap_or("0s")),
        ("TLSSkipVerify" | "TCPUseTLS" | "GRPCUseTLS", json) => Value::Bool(*json == true),
        ("Header", json) => json_to_template_value(json),
        (_, json) => convert_string(json),
    });
    Value::record(&CHECK_DEFINITION_SHAPE, fields.collect())
}

/// Converts a service mesh CA root.
fn convert_ca_root(root: &Json) -> Value {
    let fields = CA_ROOT_SHAPE.fields.iter().map(|name| match *name {
        "RootCertPEM" => convert_string(&root["RootCert"]),
        "Active" => Value::Bool(root["Active"].as_bool().unwrap_or(false)),
        "CreateIndex" | "ModifyIndex" => Value::Uint(root[*name].as_u64().unwrap_or(0)),
        name => convert_string(&root[name]),
    });
    Value::record(&CA_ROOT_SHAPE, fields.collect())
}

/// Converts the JSON of a leaf certificate to a template value.
fn convert_leaf_certificate(leaf: &Json) -> Value {
    let fields = LEAF_CERTIFICATE_SHAPE.fields.iter().map(|name| match *name {
        "ValidAfter" | "ValidBefore" => Value::Time(go::parse_time(leaf[*name].as_str().unwrap_or_default())),
        "CreateIndex" | "ModifyIndex" => Value::Uint(leaf[*name].as_u64().unwrap_or(0)),
        name => convert_string(&leaf[name]),
    });
    Value::record(&LEAF_CERTIFICATE_SHAPE, fields.collect())
}

fn convert_peering(peering: &Json) -> Value {
    let strings = |json: &Json| Value::list(json.as_array().into_iter().flatten().map(convert_string));
    let stream = PEERING_STREAM_SHAPE.fields.iter().map(|name| match &peering["StreamStatus"][*name] {
        json if name.ends_with("Services") => strings(json),
        json => json.as_str().map_or(Value::Nil, |time| Value::Time(go::parse_time(time))),
    });
    let remote = PEERING_REMOTE_SHAPE.fields.iter().map(|name| convert_string(&peering["Remote"][*name]));
    let fields = PEERING_SHAPE.fields.iter().map(|name| match *name {
        "Meta" => string_map(&peering["Meta"]),
        "PeeringState" => convert_string(&peering["State"]),
        "PeerServerAddresses" => strings(&peering[*name]),
        "StreamStatus" => Value::record(&PEERING_STREAM_SHAPE, stream.clone().collect()),
        "Remote" => Value::record(&PEERING_REMOTE_SHAPE, remote.clone().collect()),
        name => convert_string(&peering[name]),
    });
    Value::record(&PEERING_SHAPE, fields.collect())
}

fn convert_node(node: &Json) -> Value {
    let fields = vec![
        convert_string(&node["ID"]),
        convert_string(&node["Node"]),
        convert_string(&node["Address"]),
        convert_string(&node["Datacenter"]),
        string_map(&node["TaggedAddresses"]),
        string_map(&node["Meta"]),
    ];
    Value::record(&NODE_SHAPE, fields)
}

fn convert_node_service(service: &Json) -> Value {
    let fields = vec![
        convert_string(&service["ID"]),
        convert_string(&service["Service"]),
        sorted_tags(&service["Tags"]),
        string_map(&service["Meta"]),
        convert_integer(&service["Port"]),
        convert_string(&service["Address"]),
        Value::Bool(service["EnableTagOverride"].as_bool().unwrap_or(false)),
    ];
    Value::record(&NODE_SERVICE_SHAPE, fields)
}

fn convert_string(json: &Json) -> Value {
    Value::from(json.as_str().unwrap_or_default())
}

fn convert_integer(json: &Json) -> Value {
    Value::Int(json.as_i64().unwrap_or(0))
}

/// Converts tags to a sorted list.
fn sorted_tags(tags: &Json) -> Value {
    let mut tags: Vec<&str> = tags.as_array().into_iter().flatten().filter_map(Json::as_str).collect();
    tags.sort();
    Value::string_list(tags)
}

fn string_map(json: &Json) -> Value {
    let members = json.as_object().into_iter().flatten();
    let entries: BTreeMap<Key, Value> = members.map(|(name, item)| (Key::from(name), convert_string(item))).collect();
    Value::map_with_default(entries, Value::from(""))
}

fn convert_tagged_addresses(json: &Json) -> Value {
    let address = |item: &Json| {
        Value::record(&ADDRESS_SHAPE, vec![convert_string(&item["Address"]), convert_integer(&item["Port"])])
    };
    let members = json.as_object().into_iter().flatten();
    let entries: BTreeMap<Key, Value> = members.map(|(name, item)| (Key::from(name), address(item))).collect();
    Value::map_with_default(entries, Value::record(&ADDRESS_SHAPE, vec![Value::from(""), Value::Int(0)]))
}

/// Returns a string field of a struct; empty if there is no such field.
#[must_use]
pub(crate) fn field_text(value: &Value, name: &str) -> String {
    field_str(value, name).into_owned()
}

/// Like [`field_text`], without a copy.
pub(crate) fn field_str<'a>(value: &'a Value, name: &str) -> Cow<'a, str> {
    match value {
        Value::Record(record) if let Some(Value::Text(text)) = record.get(name) => text.chars(),
        _ => Cow::Borrowed(""),
    }
}
