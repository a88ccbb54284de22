//! Finds the parts of a catalog check that lictor does not understand.
//!
//! The client may expect the servers to update such a check, as they update a session check. Nothing would, so the
//! check must not be stored as healthy.

use agent_api::definition::{DecodeError, Fields, Source};
use agent_core::state::catalog::{KNOWN_CHECK_TYPES, SESSION_CHECK_TYPE};
use serde_json::Value;

/// The fields that Consul's definitions of checks have. Only a monitor or an agent acts on them, except `SessionName`.
const DEFINITION_FIELDS: &[&str] = &[
    "AliasNode",
    "AliasService",
    "Args",
    "Body",
    "CheckID",
    "DeregisterCriticalServiceAfter",
    "DeregisterCriticalServiceAfterDuration",
    "DisableRedirects",
    "DockerContainerID",
    "FailuresBeforeCritical",
    "FailuresBeforeWarning",
    "GRPC",
    "GRPCUseTLS",
    "H2PING",
    "H2PingUseTLS",
    "HTTP",
    "Header",
    "ID",
    "Interval",
    "IntervalDuration",
    "Method",
    "Name",
    "Notes",
    "OSService",
    "OutputMaxSize",
    "ScriptArgs",
    "ServiceID",
    "SessionName",
    "Shell",
    "Status",
    "SuccessBeforePassing",
    "TCP",
    "TCPUseTLS",
    "TLSServerName",
    "TLSSkipVerify",
    "TTL",
    "Timeout",
    "TimeoutDuration",
    "UDP",
];

/// Describes what is unknown or incomplete about a check, with the remedy. Returns `None` if the check is understood.
pub(super) fn unsupported_part(kind: &str, session_name: &str, definition: &Value) -> Option<String> {
    if !KNOWN_CHECK_TYPES.contains(&kind) {
        return Some(format!("its Type {kind:?} is unknown; omit Type if your own program updates the check"));
    }
    if let Err(DecodeError::UnknownField(name)) = Fields::open(definition, DEFINITION_FIELDS, Source::Http, "") {
        return Some(format!("its Definition has the unknown field {name:?}; correct or remove that field"));
    }
    ((kind == SESSION_CHECK_TYPE) == session_name.is_empty())
        .then(|| r#"a session check needs both Type "session" and Definition.SessionName"#.to_owned())
}
