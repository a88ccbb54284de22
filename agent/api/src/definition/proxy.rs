//! The `Proxy` part of a service. Restrictions that proxies cannot enforce are rejected.
//!
//! A proxy is stored as JSON text with canonical field names, so code that reads it need not handle the client's
//! spelling.

use agent_mesh_rules::unsupported::check_envoy_extensions;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::{DecodeError, Fields, Source, validation_error};

/// The configuration of a mesh proxy: its destination service and upstreams.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Proxy {
    /// The name of the proxied service.
    pub destination_service_name: String,
    /// The ID of the proxied instance.
    #[serde(rename = "DestinationServiceID")]
    pub destination_service_id: String,
    /// The address of the proxied instance.
    pub local_service_address: String,
    /// The port of the proxied instance; zero if not set.
    pub local_service_port: i64,
    /// Opaque proxy configuration.
    pub config: Option<Map<String, Value>>,
    /// The upstream services.
    pub upstreams: Vec<Upstream>,
    /// The mesh gateway settings for reaching other datacenters.
    pub mesh_gateway: MeshGateway,
    /// The `Expose` field as the client sent it; an empty object if the field is absent.
    pub expose: Map<String, Value>,
}

/// A service that a proxy connects to.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Upstream {
    /// `service` or `prepared_query`.
    pub destination_type: String,
    /// The namespace of the upstream service; empty for the default namespace.
    pub destination_namespace: String,
    /// The name of the upstream service or prepared query.
    pub destination_name: String,
    /// The upstream's datacenter.
    pub datacenter: String,
    /// The cluster peer that exports the upstream service; empty for none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub destination_peer: String,
    /// The local address on which the proxy listens for the application.
    pub local_bind_address: String,
    /// The local port on which the proxy listens for the application.
    pub local_bind_port: i64,
    /// Opaque upstream configuration.
    pub config: Option<Map<String, Value>>,
    /// The mesh gateway settings for reaching other datacenters.
    pub mesh_gateway: MeshGateway,
}

/// How a proxy reaches other datacenters.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct MeshGateway {
    /// `local`, `remote`, `none` or empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub mode: String,
}

pub(super) const FIELDS: &[&str] = &[
    "DestinationServiceName",
    "DestinationServiceID",
    "LocalServiceAddress",
    "LocalServicePort",
    "Config",
    "Upstreams",
    "MeshGateway",
    "Expose",
    // Envoy-only fields: accepted, but not stored.
    "Mode",
    "TransparentProxy",
    "MutualTLSMode",
    "EnvoyExtensions",
    "AccessLogs",
    "LocalServiceSocketPath",
];

pub(super) const UPSTREAM_FIELDS: &[&str] = &[
    "DestinationType",
    "DestinationNamespace",
    "DestinationName",
    "Datacenter",
    "DestinationPeer",
    "LocalBindAddress",
    "LocalBindPort",
    "Config",
    "MeshGateway",
    // Fields of newer Consul versions.
    "DestinationPartition",
    "LocalBindSocketPath",
    "LocalBindSocketMode",
];

/// Renames a field of `Expose`, and those within it, as API clients expect. Unknown fields stay as they are.
fn with_api_spelling((name, value): (&String, &Value)) -> (String, Value) {
    const NAMES: [&str; 7] =
        ["Checks", "Paths", "Path", "LocalPathPort", "ListenerPort", "Protocol", "ParsedFromCheck"];
    let name = NAMES.into_iter().find(|known| known.eq_ignore_ascii_case(&name.replace('_', ""))).unwrap_or(name);
    let path = |path: &Value| {
        path.as_object().map_or_else(|| path.clone(), |path| path.iter().map(with_api_spelling).collect())
    };
    let value = match (name, value) {
        ("Paths", Value::Array(paths)) => paths.iter().map(path).collect(),
        // HCL gives a single block as an object.
        ("Paths", Value::Object(_)) => Value::Array(vec![path(value)]),
        _ => value.clone(),
    };
    (name.to_owned(), value)
}

impl Proxy {
    /// Decodes the `Proxy` object of a service definition.
    ///
    /// # Errors
    /// [`DecodeError`]: the value is malformed, or it restricts access in a way that lictor cannot enforce, for example
    /// with an Envoy extension.
    pub fn decode(value: &Value, source: Source) -> Result<Proxy, DecodeError> {
        let fields = Fields::open(value, FIELDS, source, "structs.ConnectProxyConfig")?;
        fields
            .get("EnvoyExtensions")
            .map_or(Ok(()), check_envoy_extensions)
            .map_err(|error| validation_error(error.to_string()))?;
        let upstreams = fields.list("Upstreams", "structs.Upstreams")?;
        Ok(Proxy {
            destination_service_name: fields.string("DestinationServiceName")?,
            destination_service_id: fields.string("DestinationServiceID")?,
            local_service_address: fields.string("LocalServiceAddress")?,
            local_service_port: fields.integer("LocalServicePort")?,
            config: decode_opaque_config(&fields)?,
            upstreams: upstreams.iter().map(|one| Upstream::decode(one, source)).collect::<Result<_, _>>()?,
            mesh_gateway: decode_mesh_gateway(&fields, source)?,
            expose: fields.map("Expose", "structs.ExposeConfig")?.map(with_api_spelling).collect(),
        })
    }

    /// Applies the defaults that an agent uses for local services. The catalog stores proxies without applying these
    /// defaults.
    #[must_use]
    pub fn with_defaults(mut self) -> Proxy {
        for upstream in &mut self.upstreams {
            if upstream.destination_type.is_empty() {
                upstream.destination_type.push_str("service");
            }
        }
        self
    }

    /// Parses the output of [`Proxy::to_json`]. Returns an empty proxy for any other input.
    pub fn from_json(text: &str) -> Proxy {
        serde_json::from_str(text).unwrap_or_default()
    }

    /// Serializes the proxy for storage. Returns an empty string if nothing is set.
    pub fn to_json(&self) -> String {
        if *self == Proxy::default() {
            return String::new();
        }
        serde_json::to_string(self).expect("strings, numbers and JSON values always serialise")
    }
}

impl Upstream {
    fn decode(value: &Value, source: Source) -> Result<Upstream, DecodeError> {
        let fields = Fields::open(value, UPSTREAM_FIELDS, source, "structs.Upstream")?;
        let unsupported =
            |field, remedy| Err(validation_error(format!("{} is not supported: {remedy}", fields.written(field))));
        for field in ["DestinationNamespace", "DestinationPartition"] {
            if !matches!(fields.string(field)?.as_str(), "" | "default") {
                return unsupported(field, "remove the field or use \"default\"");
            }
        }
        if !fields.string("LocalBindSocketPath")?.is_empty() {
            return unsupported(
                "LocalBindSocketPath",
                "use local_bind_port instead. Unlike a Unix socket, a local port accepts connections from every \
                user on this host.",
            );
        }
        Ok(Upstream {
            destination_type: fields.string("DestinationType")?,
            destination_namespace: fields.string("DestinationNamespace")?,
            destination_name: fields.string("DestinationName")?,
            datacenter: fields.string("Datacenter")?,
            destination_peer: fields.string("DestinationPeer")?,
            local_bind_address: fields.string("LocalBindAddress")?,
            local_bind_port: fields.integer("LocalBindPort")?,
            config: decode_opaque_config(&fields)?,
            mesh_gateway: decode_mesh_gateway(&fields, source)?,
        })
    }
}

fn decode_opaque_config(fields: &Fields<'_>) -> Result<Option<Map<String, Value>>, DecodeError> {
    if fields.get("Config").is_none() {
        return Ok(None);
    }
    let entries = fields.map("Config", "map[string]interface {}")?;
    Ok(Some(entries.map(|(key, value)| (key.clone(), value.clone())).collect()))
}

fn decode_mesh_gateway(fields: &Fields<'_>, source: Source) -> Result<MeshGateway, DecodeError> {
    let Some(value) = fields.get("MeshGateway") else {
        return Ok(MeshGateway::default());
    };
    let fields = Fields::open(value, &["Mode"], source, "structs.MeshGatewayConfig")?;
    Ok(MeshGateway { mode: fields.string("Mode")? })
}
