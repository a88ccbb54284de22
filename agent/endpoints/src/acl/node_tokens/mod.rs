//! Node tokens: each agent runs a task that requests its tokens, and the servers issue them. The rules are in
//! [`agent_core::acl::node_token`].
//!
//! Each agent keeps one request open. A server responds when the node's current tokens differ from the tokens that the
//! agent already has.

mod issue;
mod request;

use agent_core::acl::node_token::NodeTokenRequest;
use serde::{Deserialize, Serialize};

pub(crate) use issue::handle_token_request;
pub use issue::keep_issued_tokens_updated;
pub use request::run;

/// The payload of a request, as JSON. The response is a `Result<NodeTokens, String>`, also as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct NodeTokensQuery {
    needs: NodeTokenRequest,
    /// The fingerprint of the tokens that the node already has. If this is `None`, the server responds immediately.
    known: Option<String>,
}
