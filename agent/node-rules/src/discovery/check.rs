//! The checks that the operator attaches to every discovered service.

use agent_core::interpolation::{InterpolationError, interpolate_variables};
use agent_core::state::tables::Service;
use serde_json::Value;

use crate::health::spec::{CheckKind, CheckSpec};
use crate::local::{DefinitionSource, LocalCheck};
use crate::origin::Origin;
use crate::secret::reference::{self, TextOrReference};

/// The separator between a service's ID and the number of an attached check.
const CHECK_ID_INFIX: &str = ":check:";

/// A check whose target contains `${address}` and `${port}`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckTemplate(CheckSpec);

/// Why a check definition cannot be used for discovered services.
#[derive(Debug, thiserror::Error)]
pub enum CheckTemplateError {
    /// The check type is not allowed. Either it runs a command, or it has no target address, so it cannot be pointed at
    /// a discovered service.
    #[error("set one of http, tcp, udp, grpc, h2ping or plugin")]
    UnsupportedType,
    /// The config of a plugin check is not JSON.
    #[error("invalid config: {0}")]
    InvalidConfig(serde_json::Error),
    /// A variable has no closing brace.
    #[error("a variable has no closing brace: write ${{address}} or ${{port}}")]
    UnclosedVariable,
    /// A variable is unknown.
    #[error("unknown variable ${{{0}}}: use ${{address}} or ${{port}}")]
    UnknownVariable(String),
}

impl CheckTemplate {
    /// Validates a check definition.
    ///
    /// # Errors
    /// The type of check is not supported, or a variable is unknown.
    pub fn new(spec: CheckSpec) -> Result<CheckTemplate, CheckTemplateError> {
        substitute_address_and_port(&spec.kind, "192.0.2.1", 1)?;
        Ok(CheckTemplate(spec))
    }

    /// The plugin that runs the check, if any.
    pub fn plugin(&self) -> Option<&str> {
        match &self.0.kind {
            CheckKind::Plugin { plugin, .. } => Some(plugin),
            _ => None,
        }
    }

    /// Instantiates the check for one service. `number` is the check's position in the `discover` block, starting at 1.
    pub(super) fn instantiate_for_service(&self, service: &Service, number: usize) -> CheckSpec {
        let CheckTemplate(spec) = self;
        CheckSpec {
            id: format!("{}{CHECK_ID_INFIX}{number}", service.id),
            name: if spec.name.is_empty() { format!("Service '{}' check", service.name) } else { spec.name.clone() },
            service_id: service.id.clone(),
            origin: Origin::Discoverer,
            kind: substitute_address_and_port(&spec.kind, &service.address, service.port)
                .expect("`new` validated the template"),
            ..spec.clone()
        }
    }
}

/// Whether a check was created from a `CheckTemplate` in a `discover` block. A discovered service may also have checks
/// that the operator registered directly.
pub(super) fn is_from_template(local: &LocalCheck) -> bool {
    let suffix = local.check.id.strip_prefix(&local.check.service_id);
    local.source == DefinitionSource::Api && suffix.is_some_and(|suffix| suffix.starts_with(CHECK_ID_INFIX))
}

/// Whether a registered check matches its definition, except in the fields that the agent sets.
pub(super) fn is_unchanged(known: &CheckSpec, wanted: &CheckSpec) -> bool {
    let output_bytes_max = if wanted.output_bytes_max == 0 { known.output_bytes_max } else { wanted.output_bytes_max };
    *known == CheckSpec { initial_status: known.initial_status, output_bytes_max, ..wanted.clone() }
}

fn substitute_address_and_port(kind: &CheckKind, address: &str, port: u16) -> Result<CheckKind, CheckTemplateError> {
    let mut kind = kind.clone();
    match &mut kind {
        CheckKind::Http { url: target, .. }
        | CheckKind::Tcp { address: target, .. }
        | CheckKind::Udp { address: target }
        | CheckKind::H2ping { address: target, .. }
        | CheckKind::Grpc { target, .. } => *target = substitute_text(target, address, port)?,
        CheckKind::Plugin { config, .. } => {
            let mut value = serde_json::from_str(config).map_err(CheckTemplateError::InvalidConfig)?;
            substitute_json(&mut value, address, port)?;
            *config = value.to_string();
        }
        // Reject script and Docker checks, because a command must never receive text from a discovered device. The
        // other types listed here have no target to substitute into.
        CheckKind::Script { .. }
        | CheckKind::Docker { .. }
        | CheckKind::Ttl { .. }
        | CheckKind::Alias { .. }
        | CheckKind::Fixed => return Err(CheckTemplateError::UnsupportedType),
    }
    Ok(kind)
}

fn substitute_json(value: &mut Value, address: &str, port: u16) -> Result<(), CheckTemplateError> {
    match value {
        Value::String(text) if text == "${port}" => *value = port.into(),
        Value::String(text) => *text = substitute_text(text, address, port)?,
        Value::Array(items) => items.iter_mut().try_for_each(|item| substitute_json(item, address, port))?,
        Value::Object(fields) => fields.values_mut().try_for_each(|field| substitute_json(field, address, port))?,
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
    Ok(())
}

/// Substitutes the address and port in a string. References to secrets are kept, because they are resolved each time
/// the check runs.
fn substitute_text(template: &str, address: &str, port: u16) -> Result<String, CheckTemplateError> {
    let substitute = |part| match part {
        TextOrReference::Text(text) => substitute_variables(text, address, port),
        TextOrReference::Reference(name) => Ok(reference::format_reference(name)),
    };
    reference::split_at_references(template).into_iter().map(substitute).collect()
}

fn substitute_variables(template: &str, address: &str, port: u16) -> Result<String, CheckTemplateError> {
    // Put an IPv6 address in brackets if it is followed by a port or is the host of a URL.
    let template = match address.contains(':') {
        true => template.replace("${address}:", "[${address}]:").replace("//${address}", "//[${address}]"),
        false => template.to_owned(),
    };
    let port = port.to_string();
    let value = |variable: &str| match variable {
        "address" => Some(address),
        "port" => Some(port.as_str()),
        _ => None,
    };
    interpolate_variables(&template, value).map_err(|fault| match fault {
        InterpolationError::Open { .. } => CheckTemplateError::UnclosedVariable,
        InterpolationError::Unknown { variable, .. } => CheckTemplateError::UnknownVariable(variable),
    })
}
