//! Service definitions and their nested checks.

use std::collections::BTreeMap;

use agent_compat::go::error_list;
use agent_core::state::catalog::ServiceListeners;
use agent_core::state::tables::{Service, ServiceAddress, Weights};
use agent_node_rules::health::service_fields::{decode_meta, tag_own_address};
use agent_node_rules::health::spec::{CheckSpec, ServiceSpec};
use agent_node_rules::origin::Origin;
use serde_json::Value;

use super::check::{DecodedCheck, RawCheck, parse_nested_check};
use super::{DecodeError, Defaults, Fields, Proxy, Source, decode_listeners, validation_error};

pub(super) const FIELDS: &[&str] = &[
    "Kind",
    "ID",
    "Name",
    "Tags",
    "Address",
    "TaggedAddresses",
    "Meta",
    "Port",
    "Ports",
    "SocketPath",
    "Check",
    "Checks",
    "Weights",
    "Token",
    "EnableTagOverride",
    "Proxy",
    "Connect",
    "Locality",
];

/// The Go type that Consul's error messages use for a service in a request body.
const GO_SERVICE_TYPE_NAME: &str = "struct { EnableTagOverrideSnake bool \"json:\\\"enable_tag_override\\\"\"; \
    TaggedAddressesSnake map[string]structs.ServiceAddress \"json:\\\"tagged_addresses\\\"\"; *structs.Alias }";

/// Decodes a service with its checks.
///
/// # Errors
/// Returns a [`DecodeError`] with Consul's message if the definition is invalid.
pub fn decode_service(value: &Value, defaults: &Defaults) -> Result<ServiceSpec, DecodeError> {
    let source = defaults.source;
    let fields = Fields::open(value, FIELDS, source, GO_SERVICE_TYPE_NAME)?;
    let raw = RawService::from_fields(&fields, source)?;
    let token = fields.string("Token")?;
    raw.validate()?;
    let (service, checks) = raw.into_records()?;
    Ok(ServiceSpec { checks: assign_default_check_names(checks, &service), service, token, origin: Origin::Token })
}

/// A parsed service whose values are not yet validated.
pub(super) struct RawService {
    pub(super) service: Service,
    pub(super) port: i64,
    pub(super) listeners: ServiceListeners,
    weights: Option<(i64, i64)>,
    pub(super) meta: BTreeMap<String, String>,
    pub(super) proxy: Proxy,
    checks: Vec<RawCheck>,
}

impl RawService {
    pub(super) fn parse(value: &Value, source: Source) -> Result<RawService, DecodeError> {
        RawService::from_fields(&Fields::open(value, FIELDS, source, GO_SERVICE_TYPE_NAME)?, source)
    }

    fn from_fields(fields: &Fields<'_>, source: Source) -> Result<RawService, DecodeError> {
        let name = fields.string("Name")?;
        let id = fields.string("ID")?;
        let proxy = fields.get("Proxy").map_or(Ok(Proxy::default()), |value| Proxy::decode(value, source))?;
        let proxy = proxy.with_defaults();
        let connect_native = decode_connect_native(fields, source)?;
        let service = Service {
            id: if id.is_empty() { name.clone() } else { id },
            name,
            kind: fields.string("Kind")?,
            tags: fields.strings("Tags")?.into(),
            address: fields.string("Address")?,
            tagged_addresses: tagged_addresses(fields, source)?,
            enable_tag_override: fields.flag("EnableTagOverride")?.unwrap_or(false),
            connect_native,
            proxy_json: proxy.to_json(),
            ..Service::default()
        };
        let nested = nested_checks(fields, source)?;
        Ok(RawService {
            service,
            port: fields.integer("Port")?,
            listeners: decode_listeners(fields)?,
            weights: decode_weights(fields, source)?,
            meta: fields.string_map("Meta")?,
            proxy,
            checks: nested.into_iter().map(|value| parse_nested_check(value, source)).collect::<Result<_, _>>()?,
        })
    }

    /// Validates everything except metadata and ports, which are validated during conversion.
    pub(super) fn validate(&self) -> Result<(), DecodeError> {
        if self.service.name.is_empty() {
            return Err(validation_error("Missing service name"));
        }
        if matches!(self.service.address.as_str(), "0.0.0.0" | "::" | "[::]") {
            return Err(validation_error("Invalid service address"));
        }
        if let Some((passing, warning)) = self.weights {
            validate_weights(passing, warning)?;
        }
        Ok(())
    }

    pub(super) fn into_records(self) -> Result<(Service, Vec<DecodedCheck>), DecodeError> {
        let mut service = self.service;
        service.meta = decode_meta(self.meta)
            .map_err(|reason| validation_error(format!("Invalid Service Meta: {reason}")))?
            .into();
        let in_range = "Invalid service port: must be between 0 and 65535";
        service.port = u16::try_from(self.port).map_err(|_| validation_error(in_range))?;
        service.add_listeners(&self.listeners);
        if let Some((passing, warning)) = self.weights {
            let narrow = |weight: i64| u32::try_from(weight).unwrap_or(0);
            service.weights = Weights { passing: narrow(passing), warning: narrow(warning) };
        }
        validate_proxy(&service, &self.proxy)?;
        tag_own_address(&mut service);
        self.checks.iter().try_for_each(RawCheck::validate)?;
        let wrong = "Status for checks must 'passing', 'warning', 'critical'";
        let judge = |check: RawCheck| {
            let status = check.parse_initial_status().ok_or_else(|| validation_error(wrong))?;
            check.into_decoded(status)
        };
        Ok((service, self.checks.into_iter().map(judge).collect::<Result<_, _>>()?))
    }
}

/// Reads `TaggedAddresses`.
///
/// # Errors
/// [`DecodeError`]: the value is malformed, or a port is out of range.
pub fn tagged_addresses(fields: &Fields<'_>, source: Source) -> Result<BTreeMap<String, ServiceAddress>, DecodeError> {
    let mut found = BTreeMap::new();
    for (name, value) in fields.map("TaggedAddresses", "map[string]structs.ServiceAddress")? {
        let address = Fields::open(value, &["Address", "Port"], source, "structs.ServiceAddress")?;
        let port = u16::try_from(address.integer("Port")?).map_err(|_| {
            validation_error(format!("Invalid port of tagged address {name:?}: must be between 0 and 65535"))
        })?;
        found.insert(name.clone(), ServiceAddress { address: address.string("Address")?, port });
    }
    Ok(found)
}

/// Decodes whether the service is Connect-native, which means that it implements the mesh protocol itself.
fn decode_connect_native(fields: &Fields<'_>, source: Source) -> Result<bool, DecodeError> {
    let Some(connect) = fields.get("Connect") else {
        return Ok(false);
    };
    Ok(Fields::open_any(connect, source, "structs.ServiceConnect")?.flag("Native")?.unwrap_or(false))
}

fn decode_weights(fields: &Fields<'_>, source: Source) -> Result<Option<(i64, i64)>, DecodeError> {
    let Some(value) = fields.get("Weights") else {
        return Ok(None);
    };
    let weights = Fields::open(value, &["Passing", "Warning"], source, "structs.Weights")?;
    Ok(Some((weights.integer("Passing")?, weights.integer("Warning")?)))
}

/// Rejects weights that DNS cannot represent.
fn validate_weights(passing: i64, warning: i64) -> Result<(), DecodeError> {
    let reason = if passing < 1 {
        "Passing must be greater than 0"
    } else if warning < 0 {
        "Warning must be greater or equal than 0"
    } else if passing.max(warning) > i64::from(u16::MAX) {
        "DNS Weight must be between 0 and 65535"
    } else {
        return Ok(());
    };
    Err(validation_error(format!("Invalid Weights: {reason}")))
}

/// Validates a proxy's destination and port, with Consul's messages. Also used for catalog registrations.
///
/// # Errors
/// A list of all validation errors.
pub fn validate_proxy(service: &Service, proxy: &Proxy) -> Result<(), DecodeError> {
    let mut wrong = Vec::new();
    match service.kind.as_str() {
        "connect-proxy" => {
            if proxy.destination_service_name.is_empty() {
                wrong.push("Proxy.DestinationServiceName must be non-empty for Connect proxy services");
            }
            if service.port == 0 {
                wrong.push("Port must be set for a Connect proxy");
            }
            if service.connect_native {
                wrong.push("A Proxy cannot also be Connect Native, only typical services");
            }
        }
        "mesh-gateway" if service.port == 0 => wrong.push("Port must be non-zero for a mesh-gateway"),
        _ => {}
    }
    if wrong.is_empty() {
        return Ok(());
    }
    Err(validation_error(error_list(&wrong)))
}

/// Collects the checks from a definition's `check` field and `checks` list. `check` comes last if the source is a file,
/// and first if the source is a request. The order matters, because a check's position determines its default ID. An
/// empty `check` is ignored.
fn nested_checks<'a>(fields: &Fields<'a>, source: Source) -> Result<Vec<&'a Value>, DecodeError> {
    let single: &[Value] = match fields.get("Check") {
        None => &[],
        Some(Value::Object(object)) if object.is_empty() => &[],
        Some(Value::Array(items)) if source == Source::File => items.as_slice(),
        Some(value) => std::slice::from_ref(value),
    };
    let several = fields.list("Checks", "structs.CheckTypes")?;
    Ok(match source {
        Source::Http => single.iter().chain(several).collect(),
        Source::File => several.iter().chain(single).collect(),
    })
}

/// Assigns default IDs and names to the checks of a service.
pub(super) fn assign_default_check_names(mut checks: Vec<DecodedCheck>, service: &Service) -> Vec<CheckSpec> {
    let several = checks.len() > 1;
    for (place, DecodedCheck { main: check, .. }) in checks.iter_mut().enumerate() {
        if check.id.is_empty() {
            check.id = match several {
                true => format!("service:{}:{}", service.id, place + 1),
                false => format!("service:{}", service.id),
            };
        }
        if check.name.is_empty() {
            check.name = format!("Service '{}' check", service.name);
        }
        check.service_id.clone_from(&service.id);
    }
    checks.into_iter().flat_map(DecodedCheck::into_specs).collect()
}
