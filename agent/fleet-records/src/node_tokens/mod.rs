//! [`HubGrants`] decides which tokens a node may have, and [`Planner`] updates the stored tokens to match.

mod grants;
mod plan;
#[cfg(test)]
mod tests;

pub use grants::{HubGrants, POLICY_TOKENS_MAX, RequiredAccess};
pub use plan::{Planner, reconciliation_topics, topics_for_node};
