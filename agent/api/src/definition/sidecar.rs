//! The `sidecar_service` block. Fields that it omits are derived from the parent service.

use agent_node_rules::health::spec::{CheckKind, CheckSpec, ServiceSpec};
use agent_node_rules::local::sidecar::{PROXY_SERVICE_KIND, SIDECAR_ID_SUFFIX};
use serde_json::Value;

use super::service::{RawService, assign_default_check_names};
use super::{DecodeError, Defaults, Fields, Proxy, Source, decode_service, validation_error};

/// The default address at which a sidecar reaches its service.
const DEFAULT_LOCAL_SERVICE_ADDRESS: &str = "127.0.0.1";

/// The interval of the sidecar's default TCP check, in milliseconds.
const DEFAULT_CHECK_INTERVAL_MS: u64 = 10_000;

/// Decodes a service and its sidecar proxy, if any. In a file, an invalid sidecar is dropped and the service is kept:
/// see [`super::warnings_of`].
///
/// # Errors
/// Returns a [`DecodeError`] with Consul's message if the definition is invalid.
pub fn decode_services(value: &Value, defaults: &Defaults) -> Result<Vec<ServiceSpec>, DecodeError> {
    let service = decode_service(value, defaults)?;
    let sidecar = match decode_sidecar(value, &service, defaults) {
        Err(_) if defaults.source == Source::File => None,
        sidecar => sidecar?,
    };
    Ok([service].into_iter().chain(sidecar).collect())
}

/// Returns the error in a service's sidecar definition, if any.
pub(super) fn find_sidecar_error(value: &Value, defaults: &Defaults) -> Option<DecodeError> {
    decode_sidecar(value, &decode_service(value, defaults).ok()?, defaults).err()
}

fn decode_sidecar(
    value: &Value,
    service: &ServiceSpec,
    defaults: &Defaults,
) -> Result<Option<ServiceSpec>, DecodeError> {
    let source = defaults.source;
    let connect = |value| {
        let fields = Fields::open_any(value, source, "")?;
        fields.get("Connect").map(|connect| Fields::open_any(connect, source, "structs.ServiceConnect")).transpose()
    };
    let Some(written) = connect(value)?.and_then(|connect| connect.get("SidecarService")) else { return Ok(None) };
    let raw = RawService::parse(written, source)?;
    let one_mistake = |why: &str| validation_error(agent_compat::go::error_list(&[why]));
    if Fields::open_any(written, source, "")?.get("ID").is_some_and(|id| *id != "") {
        return Err(one_mistake("A SidecarService cannot specify an ID as this is managed by the agent"));
    }
    if connect(written)?.is_some_and(|connect| connect.get("SidecarService").is_some()) {
        return Err(one_mistake("A SidecarService cannot have a nested SidecarService"));
    }
    if !raw.listeners.ports.is_empty() {
        return Err(super::listeners::ports_not_allowed_error());
    }
    let mut raw = raw;
    let parent = &service.service;
    let own = &mut raw.service;
    own.id = format!("{}{SIDECAR_ID_SUFFIX}", parent.id);
    if own.name.is_empty() {
        own.name = format!("{}{SIDECAR_ID_SUFFIX}", parent.name);
    }
    PROXY_SERVICE_KIND.clone_into(&mut own.kind);
    own.connect_native = false;
    if own.tags.is_empty() {
        own.tags.clone_from(&parent.tags);
    }
    if own.address.is_empty() {
        own.address.clone_from(&parent.address);
    }
    if raw.meta.is_empty() {
        raw.meta.clone_from(&parent.meta);
    }
    let proxy = &mut raw.proxy;
    let or = |text: &mut String, otherwise: &str| {
        if text.is_empty() {
            otherwise.clone_into(text);
        }
    };
    or(&mut proxy.destination_service_name, &parent.name);
    or(&mut proxy.destination_service_id, &parent.id);
    or(&mut proxy.local_service_address, DEFAULT_LOCAL_SERVICE_ADDRESS);
    if proxy.local_service_port == 0 {
        proxy.local_service_port = parent.port.into();
    }
    raw.service.proxy_json = Proxy::to_json(&raw.proxy);
    // Port 0 means that a free port is assigned later, when the ports in use are known. In that case, validate with
    // port 1 as a placeholder, and reset the port afterward.
    let is_free = raw.port == 0;
    raw.port += i64::from(is_free);
    raw.validate()?;
    let (mut own, mut checks) = raw.into_records()?;
    if is_free {
        own.port = 0;
        own.tagged_addresses.values_mut().filter(|address| address.port == 1).for_each(|address| address.port = 0);
    }
    if checks.is_empty() {
        let host = if own.address.is_empty() { DEFAULT_LOCAL_SERVICE_ADDRESS } else { &own.address };
        let address = format!("{host}:{}", own.port);
        let listens =
            CheckKind::Tcp { address, use_tls: false, tls: agent_node_rules::health::spec::TlsOptions::default() };
        let alias = CheckKind::Alias { node: String::new(), service: parent.id.clone() };
        let listening = CheckSpec {
            name: "Connect Sidecar Listening".to_owned(),
            interval_ms: DEFAULT_CHECK_INTERVAL_MS,
            ..CheckSpec::new("", listens)
        };
        let aliasing =
            CheckSpec { name: format!("Connect Sidecar Aliasing {}", parent.id), ..CheckSpec::new("", alias) };
        checks = vec![listening.into(), aliasing.into()];
    }
    let token = match Fields::open_any(written, source, "")?.string("Token")? {
        empty if empty.is_empty() => service.token.clone(),
        own => own,
    };
    Ok(Some(ServiceSpec {
        checks: assign_default_check_names(checks, &own),
        service: own,
        token,
        origin: service.origin,
    }))
}
