//! Warnings about accepted definitions: ignored fields, unsupported checks, durations without a unit, URLs without
//! a scheme, and secrets in fields that cannot use them.

use agent_compat::host_port::split_optional_port;
use agent_mesh_rules::{gateway, report};
use serde_json::Value;

use super::duration::{CHECK_DURATION_FIELDS, lacks_unit, parse_nanoseconds};
use super::{Fields, Source};

/// The fields of a definition that do not support `${secret:NAME}` substitution.
const FIELDS_WITHOUT_SECRET_SUBSTITUTION: [&str; 12] = [
    "Token",
    "TCP",
    "UDP",
    "GRPC",
    "H2PING",
    "TLSServerName",
    "Method",
    "Args",
    "ScriptArgs",
    "DockerContainerID",
    "AliasNode",
    "AliasService",
];

/// Returns the warnings for these definitions. All invalid sidecars share one warning.
pub fn warnings_of(services: &[Value], checks: &[Value], source: Source) -> Vec<String> {
    let durations = services.iter().chain(checks).flat_map(|written| warnings_for_all_checks(written, source));
    let kinds = services.iter().filter_map(|service| unknown_kind_warning(service, source));
    let proxies = services.iter().flat_map(|service| {
        report::registration_warnings(service)
            .into_iter()
            .map(move |warning| format!("{}: {warning}", quoted_id_or_name(service, source)))
    });
    let addresses = services.iter().filter_map(|service| address_with_port_warning(service, source));
    let sidecars = invalid_sidecars_warning(services, source).into_iter();
    sidecars.chain(kinds).chain(addresses).chain(proxies).chain(durations).collect()
}

fn address_with_port_warning(service: &Value, source: Source) -> Option<String> {
    let address = Fields::open_any(service, source, "").ok()?.get("Address")?.as_str()?.to_owned();
    let has_port = split_optional_port(&address).1?.parse::<u16>().is_ok();
    has_port.then(|| {
        let owner = quoted_id_or_name(service, source);
        format!("{owner}: the address {address:?} includes a port, so DNS cannot resolve it. Set the port separately.")
    })
}

fn unknown_kind_warning(service: &Value, source: Source) -> Option<String> {
    let fields = Fields::open_any(service, source, "").ok()?;
    let kind = fields.get("Kind")?.as_str()?;
    let is_known = matches!(kind, "" | "connect-proxy" | "mesh-gateway") || gateway::KINDS.contains(&kind);
    (!is_known).then(|| {
        format!(
            "{}: kind {kind:?} is unknown, so no proxy or gateway runs for this service. Use connect-proxy or one of {}.",
            quoted_id_or_name(service, source),
            gateway::KINDS.join(", ")
        )
    })
}

/// Finds the services with an invalid `sidecar_service`, and returns the ID and the error of each. `services` must come
/// from a configuration file.
pub fn invalid_sidecars(services: &[Value]) -> Vec<(String, String)> {
    let defaults = super::Defaults::file();
    let invalid = |service: &Value| {
        let error = super::sidecar::find_sidecar_error(service, &defaults)?.to_string();
        Some((super::decode_service(service, &defaults).ok()?.service.id, error.trim_end().to_owned()))
    };
    services.iter().filter_map(invalid).collect()
}

fn invalid_sidecars_warning(services: &[Value], source: Source) -> Option<String> {
    let defaults = super::Defaults { source };
    let wrong = services.iter().filter_map(|service| {
        let mistake = super::sidecar::find_sidecar_error(service, &defaults)?;
        Some(format!("{}: {}", quoted_id_or_name(service, source), mistake.to_string().trim_end()))
    });
    let wrong: Vec<String> = wrong.collect();
    (!wrong.is_empty()).then(|| {
        format!(
            "the following services run without a sidecar proxy because their sidecar_service is invalid: {}",
            wrong.join("; ")
        )
    })
}

fn warnings_for_all_checks(definition: &Value, source: Source) -> Vec<String> {
    let Ok(fields) = Fields::open_any(definition, source, "") else { return Vec::new() };
    let nested = ["Check", "Checks"].into_iter().filter_map(|name| fields.get(name)).flat_map(|found| match found {
        Value::Array(items) => items.as_slice(),
        one => std::slice::from_ref(one),
    });
    let owner = quoted_id_or_name(definition, source);
    std::iter::once(definition).chain(nested).flat_map(|check| warnings_for_check(&owner, check, source)).collect()
}

fn warnings_for_check(owner: &str, check: &Value, source: Source) -> Vec<String> {
    let Ok(fields) = Fields::open_any(check, source, "") else { return Vec::new() };
    let lacking = CHECK_DURATION_FIELDS.iter().filter_map(|name| {
        let value = fields.get(name).filter(|value| lacks_unit(value))?;
        let read = agent_compat::duration::format(parse_nanoseconds(value).ok()?);
        let key = fields.written(name);
        Some(format!("{owner}: {key} = {value} has no time unit and is read as {read}. Write \"{read}\" instead."))
    });
    let is_set = |name: &&str| fields.get(name).is_some_and(|value| value != "");
    let critical = ["OSService"].into_iter().filter(is_set).map(|name| {
        format!(
            "{owner}: lictor does not support {}, so this check is always critical. Use a script check (args) \
            instead.",
            fields.written(name)
        )
    });
    // The warning omits the URL, because the URL may contain a secret.
    let url = fields.get("HTTP").and_then(Value::as_str).filter(|url| lacks_http_scheme(url)).map(|_| {
        let key = fields.written("HTTP");
        format!(
            "{owner}: {key} has no valid scheme, so this check is always critical. Start it with http:// or https://."
        )
    });
    let has_reference = |name: &&str| fields.get(name).is_some_and(contains_secret_reference);
    let secrets = FIELDS_WITHOUT_SECRET_SUBSTITUTION.into_iter().filter(has_reference).map(|name| {
        format!(
            "{owner}: ${{secret:NAME}} is not replaced in {}. Write the value itself: only http, header, body and a \
            plugin's config can use secrets.",
            fields.written(name)
        )
    });
    lacking.chain(critical).chain(url).chain(secrets).collect()
}

fn contains_secret_reference(value: &Value) -> bool {
    value.to_string().contains("${secret:")
}

/// Whether a URL is nonempty and lacks an HTTP or HTTPS scheme. Returns false if the URL starts with a `${...}`
/// placeholder, because the placeholder may supply the scheme.
fn lacks_http_scheme(url: &str) -> bool {
    let url = url.to_ascii_lowercase();
    !url.is_empty() && !["http://", "https://", "${"].iter().any(|start| url.starts_with(start))
}

/// Returns a definition's ID or name, quoted because it may contain any character.
fn quoted_id_or_name(definition: &Value, source: Source) -> String {
    let fields = Fields::open_any(definition, source, "").ok();
    let text = |name| fields.as_ref().and_then(|fields| fields.get(name)).and_then(Value::as_str);
    format!("{:?}", text("ID").filter(|id| !id.is_empty()).or_else(|| text("Name")).unwrap_or_default())
}
