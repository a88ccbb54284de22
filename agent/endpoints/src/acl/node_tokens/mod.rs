//! Node tokens: the task that requests them on each agent, and their issuance on servers. The rules are in
//! [`agent_core::acl::node_token`].
//!
//! Each agent keeps one request open, which a server answers when the node's tokens differ from those that it has.

mod issue;
mod request;

use agent_core::acl::node_token::Needs;
use serde::{Deserialize, Serialize};

pub(crate) use issue::receive;
pub use issue::upkeep;
pub use request::run;

/// The payload of a request, as JSON. The response is a `Result<NodeTokens, String>`, also as JSON.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
struct TokenQuery {
    needs: Needs,
    /// The fingerprint of the tokens that the node has. Without one, the server responds at once.
    known: Option<String>,
}
