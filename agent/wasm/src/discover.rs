//! Converts and bounds the result of a discoverer.

use agent_node_rules::plugin::discovery::DiscoveredService;
use agent_node_rules::plugin::notification::RetryTiming;

use crate::bindings::exports::lictor::plugin::discoverer::Service;
use crate::{FailureKind, results};

/// The maximum number of services that one run may return. A longer list fails the run, because truncating the list
/// would remove services.
const SERVICES_MAX: usize = 1024;

pub(crate) fn validate_discovered_services(
    found: Result<Vec<Service>, String>,
) -> Result<Vec<DiscoveredService>, FailureKind> {
    let services = found.map_err(|text| results::failure_from_plugin_error(text, RetryTiming::Soon))?;
    if services.len() > SERVICES_MAX {
        let count = services.len();
        return Err(FailureKind::InvalidResult(format!("found {count} services, but the limit is {SERVICES_MAX}")));
    }
    let service =
        |Service { id, name, address, port, tags, meta }| DiscoveredService { id, name, address, port, tags, meta };
    Ok(services.into_iter().map(service).collect())
}
