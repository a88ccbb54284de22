//! Sessions: `/v1/session`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{build_call_with_name, encode_json_body, wire};
use crate::{Call, Client, Request};

/// What happens to locked keys when their session ends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Behavior {
    /// The locks are released.
    #[default]
    Release,
    /// The locked keys are deleted when the session ends.
    Delete,
}

/// The settings of a new session on the agent's node.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
pub struct NewSession {
    /// A name for operators.
    pub name: String,
    /// How long the session is valid without renewal; `None` for no limit.
    #[serde(rename = "TTL", serialize_with = "wire::duration", skip_serializing_if = "Option::is_none")]
    pub ttl: Option<Duration>,
    /// How long the session's locks stay unavailable after the session ends; `None` for 15 seconds.
    #[serde(serialize_with = "wire::duration", skip_serializing_if = "Option::is_none")]
    pub lock_delay: Option<Duration>,
    /// The IDs of the checks whose failure ends the session. `None` selects the node's gossip health check.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_checks: Option<Vec<String>>,
    /// What happens to the locked keys when the session ends.
    pub behavior: Behavior,
}

/// An existing session.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Session {
    /// The session ID.
    #[serde(rename = "ID")]
    pub id: String,
    /// A name for operators.
    pub name: String,
    /// The node that the session belongs to.
    pub node: String,
    /// The TTL as it was given, such as `15s`.
    #[serde(rename = "TTL", deserialize_with = "wire::deserialize_empty_as_none")]
    pub ttl: Option<String>,
    /// What happens to the locked keys when the session ends.
    pub behavior: Behavior,
}

/// The session endpoints. Created by [`Client::sessions`].
pub struct Sessions<'a>(pub(super) &'a Client);

impl Sessions<'_> {
    /// Creates a session and returns its ID.
    pub fn create(&self, session: &NewSession) -> Request<String> {
        self.0.request(Call::new("PUT", "/v1/session/create").body(encode_json_body(session)), |raw| {
            Ok(raw.json::<Session>()?.id)
        })
    }

    /// Restarts the TTL of a session. The result is `None` if the session has ended.
    pub fn renew(&self, id: &str) -> Request<Option<Session>> {
        self.0.single_record_request(build_call_with_name("PUT", "/v1/session/renew", id))
    }

    /// Ends a session. A missing session is not an error.
    pub fn destroy(&self, id: &str) -> Request<()> {
        self.0.request_ignoring_response_body(build_call_with_name("PUT", "/v1/session/destroy", id))
    }

    /// Reads a session.
    pub fn get(&self, id: &str) -> Request<Option<Session>> {
        self.0.single_record_request(build_call_with_name("GET", "/v1/session/info", id))
    }

    /// Lists all sessions.
    pub fn list(&self) -> Request<Vec<Session>> {
        self.0.collection_request(Call::get("/v1/session/list"))
    }
}
