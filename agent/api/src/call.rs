//! Requests and responses of the HTTP API, independent of the transport.

use std::time::Duration;

use agent_core::wan::target::RemoteTarget;
use agent_runtime::env::{BoxFuture, Stream};
use bytes::Bytes;
use serde_json::Value;

pub use crate::Call;

/// An answer that arrived completely.
#[derive(Clone, Debug, Default)]
pub struct Answer {
    /// The HTTP status.
    pub status: u16,
    /// The index to wait from next; zero when the answer has none.
    pub index: u64,
    /// How long ago the server that answered had heard of its leader.
    pub last_contact: Duration,
    /// The body.
    pub body: Bytes,
}

impl Answer {
    /// The answer when its status is 200.
    ///
    /// # Errors
    /// Any other status, with the body, as Consul's Go client words it.
    pub fn ok(self) -> Result<Answer, String> {
        match self.status {
            200 => Ok(self),
            status => {
                Err(format!("Unexpected response code: {status} ({})", String::from_utf8_lossy(&self.body).trim_end()))
            }
        }
    }

    /// The body as JSON.
    ///
    /// # Errors
    /// A body that is not JSON.
    pub fn json(&self) -> Result<Value, String> {
        serde_json::from_slice(&self.body).map_err(|error| format!("the agent's response is not valid JSON: {error}"))
    }
}

/// A field of a JSON object as text; empty when it is absent or null.
pub fn text(object: &Value, field: &str) -> String {
    match object.get(field) {
        None | Some(Value::Null) => String::new(),
        Some(Value::String(text)) => text.clone(),
        Some(other) => other.to_string(),
    }
}

/// The elements of a JSON list; none for null.
pub fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Whoever can call the HTTP API.
pub trait Caller: Send + Sync {
    /// Sends a call and waits for the whole answer, whatever its status. An error means that there was none.
    fn call(&self, call: Call) -> BoxFuture<'_, Result<Answer, String>>;

    /// Opens a connection to the proxy of a service in another data centre or of a peer, by the links between both. `None` where there are
    /// none, or whoever calls has no part in them: then the proxy's address may lead there.
    fn proxy_elsewhere<'a>(
        &'a self,
        _to: RemoteTarget<'a>,
        _service: &'a str,
        _address: (&'a str, u16),
    ) -> Option<BoxFuture<'a, Result<Box<dyn Stream>, String>>> {
        None
    }
}
