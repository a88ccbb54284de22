//! The content of an audit event. Field names follow Consul's audit log.
//!
//! An event never contains a body. It contains only the headers and query parameters that this module lists. Every
//! string has a length limit.

use std::collections::BTreeMap;

use agent_core::ca::invitation::looks_like_invitation;
use agent_http::message::Request;
use agent_node_rules::secret::HIDDEN;
use agent_runtime::telemetry::log::format_timestamp;
use hyper::header::{HOST, USER_AGENT};
use hyper::{HeaderMap, StatusCode};
use serde::Serialize;

use super::caller::stored_token;
use super::redact::without_token_secrets;
use crate::Api;

const ENDPOINT_BYTES_MAX: usize = 1024;
const TEXT_BYTES_MAX: usize = 128;

/// The query parameters to record, which identify what a request affects. Other parameters are omitted, because they
/// may hold secrets.
const RECORDED_PARAMETERS: [&str; 18] = [
    "acquire",
    "address",
    "cas",
    "dc",
    "destination",
    "enable",
    "fingerprint",
    "id",
    "index",
    "keys",
    "name",
    "node",
    "peer",
    "prune",
    "recurse",
    "release",
    "source",
    "wan",
];

fn truncated(text: &str, bytes_max: usize) -> String {
    match text.len() > bytes_max {
        true => format!("{}...", &text[..text.floor_char_boundary(bytes_max)]),
        false => text.to_owned(),
    }
}

fn redact_and_truncate(api: &Api, request: &Request, text: &str, bytes_max: usize) -> String {
    truncated(&without_token_secrets(api, request, text, bytes_max), bytes_max)
}

/// The token of a request.
#[derive(Serialize)]
pub(super) struct AuditedToken {
    accessor_id: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    description: String,
}

impl AuditedToken {
    pub(super) fn new(accessor: &str, description: &str) -> AuditedToken {
        AuditedToken {
            accessor_id: truncated(accessor, TEXT_BYTES_MAX),
            description: truncated(description, TEXT_BYTES_MAX),
        }
    }
}

/// A request without its secrets.
#[derive(Serialize)]
pub(super) struct RequestDetails {
    operation: String,
    endpoint: String,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    query_params: BTreeMap<&'static str, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    remote_addr: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    user_agent: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<String>,
    /// The node name of the agent that received the request from its client.
    #[serde(skip_serializing_if = "Option::is_none")]
    forwarded_by: Option<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    ui_session: bool,
}

impl RequestDetails {
    pub(super) fn of(api: &Api, mut request: Request) -> RequestDetails {
        let recorded = |name: &'static str| {
            let value = request.parameter(name)?;
            let value = if looks_like_invitation(value) { HIDDEN } else { value };
            Some((name, redact_and_truncate(api, &request, value, TEXT_BYTES_MAX)))
        };
        let query_params = RECORDED_PARAMETERS.into_iter().filter_map(recorded).collect();
        request.query.clear();
        let endpoint =
            if has_accessor_id_in_path(api, &request) { request.path.clone() } else { request.redacted_url() };
        RequestDetails {
            operation: truncated(request.method.as_str(), TEXT_BYTES_MAX),
            endpoint: redact_and_truncate(api, &request, &endpoint, ENDPOINT_BYTES_MAX),
            query_params,
            remote_addr: request.sender.client_address().map(|peer| peer.to_string()),
            user_agent: None,
            host: None,
            forwarded_by: request
                .sender
                .forwarding_agent()
                .filter(|name| !name.is_empty())
                .map(|name| truncated(name, TEXT_BYTES_MAX)),
            ui_session: request.sender.session().is_some(),
        }
    }

    pub(super) fn with_headers(self, headers: &HeaderMap) -> RequestDetails {
        let text = |name| Some(truncated(&String::from_utf8_lossy(headers.get(name)?.as_bytes()), TEXT_BYTES_MAX));
        RequestDetails { user_agent: text(USER_AGENT), host: text(HOST), ..self }
    }
}

/// Whether the request path is `/v1/acl/token/ID`, optionally followed by `/clone`, where `ID` is the accessor ID of a
/// stored token. Such an ID is safe to record. Any other ID may be a token secret that the client sent by mistake.
fn has_accessor_id_in_path(api: &Api, request: &Request) -> bool {
    let Some(id) = request.path.strip_prefix("/v1/acl/token/") else { return false };
    stored_token(api, id.strip_suffix("/clone").unwrap_or(id)).is_some()
}

#[derive(Serialize)]
enum Stage {
    OperationStart,
    OperationComplete,
}

#[derive(Serialize)]
struct ResponseDetails {
    status: String,
}

/// The payload of an event. Each request has a start event and a completion event, which share the same ID.
#[derive(Serialize)]
pub(super) struct Event {
    id: String,
    version: &'static str,
    #[serde(rename = "type")]
    kind: &'static str,
    timestamp: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    auth: Option<AuditedToken>,
    request: RequestDetails,
    #[serde(skip_serializing_if = "Option::is_none")]
    response: Option<ResponseDetails>,
    stage: Stage,
}

impl Event {
    pub(super) fn start(id: String, auth: Option<AuditedToken>, request: RequestDetails) -> Event {
        let timestamp = String::new();
        let stage = Stage::OperationStart;
        Event { id, version: "1", kind: "HTTPEvent", timestamp, auth, request, response: None, stage }
    }

    /// Turns a request's start event into its completion event. `identify` is called only if the token is still
    /// unknown.
    pub(super) fn complete(&mut self, status: StatusCode, identify: impl FnOnce() -> Option<AuditedToken>) {
        self.auth = self.auth.take().or_else(identify);
        self.response = Some(ResponseDetails { status: status.as_str().to_owned() });
        self.stage = Stage::OperationComplete;
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.timestamp = format_timestamp(now_ms);
    }
}
