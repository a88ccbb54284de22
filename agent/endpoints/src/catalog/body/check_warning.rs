//! Finds the parts of a catalog check that lictor does not understand.
//!
//! The servers evaluate only session checks, so a malformed session check must not be stored as healthy. Every other
//! catalog check is updated by the client that registered it, so an unknown type or field only gets a warning.

use agent_api::definition::{DecodeError, Fields, Source};
use agent_compat::spelling::closest;
use agent_core::state::catalog::{KNOWN_CHECK_TYPES, SESSION_CHECK_TYPE};
use agent_core::state::tables::{Check, State, fold_case};
use serde_json::Value;

/// The fields of a Consul check definition. The servers act only on `SessionName`; the other fields are for an external
/// monitor or an agent.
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

/// Whether a check has the type `session` but no session name, or a session name but another type.
pub(super) fn is_incomplete_session_check(kind: &str, session_name: &str, definition: &Value) -> bool {
    if kind == SESSION_CHECK_TYPE {
        return session_name.is_empty();
    }
    let names_session = |(field, value): (&String, &Value)| {
        value.as_str().is_some_and(|name| !name.is_empty()) && closest(field, ["SessionName"]).is_some()
    };
    !session_name.is_empty() || definition.as_object().is_some_and(|fields| fields.iter().any(names_session))
}

/// If a check has an unknown type, or its definition has an unknown field, returns a description of that type or field.
pub(super) fn describe_unknown_type_or_field(kind: &str, definition: &Value) -> Option<String> {
    if !KNOWN_CHECK_TYPES.contains(&kind) {
        return Some(format!("the unknown Type {kind:?}"));
    }
    match Fields::open(definition, DEFINITION_FIELDS, Source::Http, "") {
        Err(DecodeError::UnknownField(name)) => Some(format!("the unknown field {name:?} in its Definition")),
        _ => None,
    }
}

/// A warning about an accepted check that has an unknown type or definition field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckWarning {
    node: String,
    id: String,
    kind: String,
    unknown_part: String,
}

impl CheckWarning {
    pub(super) fn new(check: &Check, unknown_part: String) -> Self {
        CheckWarning { node: check.node.clone(), id: check.id.clone(), kind: check.kind.clone(), unknown_part }
    }

    /// Whether this warning should be logged. That is the case if the check is not in `state` yet, or is stored there
    /// with another type. Without this test, every status update from an external monitor would log the warning again.
    pub(crate) fn is_new(&self, state: &State) -> bool {
        state.checks.get(&(fold_case(&self.node), self.id.clone())).is_none_or(|stored| stored.kind != self.kind)
    }

    pub(crate) fn log(&self) {
        let CheckWarning { node, id, unknown_part, kind: _ } = self;
        tracing::warn!(
            "Catalog check {id:?} of node {node:?} has {unknown_part}. lictor does not run this check, so it keeps its \
             status until a client updates it."
        );
    }
}
