//! Fleet management: a hub's sites, their desired state and its rollout.

mod access;
pub(crate) mod blob;
pub mod content;
pub(crate) mod datacenters;
pub mod definitions;
pub(crate) mod history;
pub(crate) mod hold;
mod node;
pub mod release;
pub mod restrictions;
pub(crate) mod revision;
#[cfg(test)]
mod revision_tests;
pub(crate) mod rollout;
pub(crate) mod site;
pub(crate) mod window;

pub(crate) use datacenters::forward_to_hub;
pub use node::SiteNode;
pub use site::diagnostics::DiagnosticsState;
pub use site::diagnostics::broken::diagnose_stopped_server;
pub use site::diagnostics::node::{answer_query as diagnose_running_node, run as answer_diagnostic_queries};
pub use site::forward::at_site::SiteEnd;
pub use site::node_status::run as report_node_status;
pub use site::node_values::run as report_node_values;
