//! Decodes service and check definitions into [`agent_node_rules::health::spec`].
//!
//! HTTP bodies, `service` and `check` blocks, and the files of `services register` all use this module. It applies
//! defaults and minimums, and validates fields. It has no access to the agent's state, so it does not check whether a
//! service exists or whether script checks are enabled.

mod check;
mod duration;
mod fields;
mod listeners;
mod plugin_tls;
mod proxy;
mod service;
mod sidecar;
mod warnings;

use agent_http::message::ApiError;

pub use agent_node_rules::health::service_fields::{decode_meta, tag_own_address};

pub use check::{decode_check, decode_checks, is_check_field};
pub use duration::{lacks_unit, milliseconds};
pub use fields::Fields;
pub use listeners::decode_listeners;
pub use plugin_tls::{PLUGIN_TLS_KEYS, decode_plugin_tls};
pub use proxy::{MeshGateway, Proxy, Upstream};
pub use service::{decode_service, tagged_addresses, validate_proxy};
pub use sidecar::decode_services;
pub use warnings::{invalid_sidecars, warnings_of};

/// The shortest time between two runs of a check, in milliseconds.
pub const INTERVAL_MS_MIN: u64 = 1_000;

/// The minimum time a check must be critical before its service is deregistered, in milliseconds.
pub const DEREGISTER_MS_MIN: u64 = 60_000;

/// The source of a definition, which determines its required fields and the wording of errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The body of a request. Each value must have exactly the expected JSON type.
    Http,
    /// A configuration file. A single-item list is accepted as an object, because HCL represents blocks that way.
    File,
}

/// The defaults for fields that a definition omits. They depend on the definition's source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defaults {
    /// The source of the definition.
    pub source: Source,
}

impl Defaults {
    /// The defaults for a request body.
    pub const fn http() -> Self {
        Defaults { source: Source::Http }
    }

    /// The defaults for a configuration file.
    pub const fn file() -> Self {
        Defaults { source: Source::File }
    }
}

/// Why a definition was rejected. Messages match Consul's.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// A value has the wrong type or format.
    #[error("{0}")]
    Shape(String),
    /// A request body has an unknown field.
    #[error("json: unknown field {0:?}")]
    UnknownField(String),
    /// A configuration file has an unknown key.
    #[error("invalid config key {0}")]
    UnknownKey(String),
    /// The definition is well formed but fails validation.
    #[error("{0}")]
    Invalid(String),
}

impl DecodeError {
    /// The body of Consul's `400` response.
    pub fn http_text(&self) -> String {
        match self {
            DecodeError::Shape(_) | DecodeError::UnknownField(_) | DecodeError::UnknownKey(_) => {
                format!("Request decode failed: {self}")
            }
            DecodeError::Invalid(reason) => reason.clone(),
        }
    }
}

impl From<DecodeError> for ApiError {
    fn from(error: DecodeError) -> Self {
        ApiError::bad_request(error.http_text())
    }
}

/// Creates a validation error.
fn validation_error(reason: impl Into<String>) -> DecodeError {
    DecodeError::Invalid(reason.into())
}

#[cfg(test)]
mod audit_tests;
#[cfg(test)]
mod origin_tests;
#[cfg(test)]
mod tests;
