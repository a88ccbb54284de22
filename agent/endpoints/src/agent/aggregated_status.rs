//! The aggregated health status of local services, for load balancers.

use std::sync::Arc;

use agent_core::state::catalog::{NODE_MAINTENANCE_ID, SERVICE_MAINTENANCE_PREFIX};
use agent_core::state::tables::{Check, Status};
use agent_node_rules::local::LocalView;

/// The aggregated status of several checks, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum AggregatedStatus {
    /// All checks pass, or there are none.
    Passing,
    /// At least one check has the warning status.
    Warning,
    /// At least one check is critical.
    Critical,
    /// The node or the service is in maintenance.
    Maintenance,
}

impl AggregatedStatus {
    /// Returns Consul's name for the status.
    pub fn as_str(self) -> &'static str {
        match self {
            AggregatedStatus::Passing => "passing",
            AggregatedStatus::Warning => "warning",
            AggregatedStatus::Critical => "critical",
            AggregatedStatus::Maintenance => "maintenance",
        }
    }

    /// Returns the corresponding HTTP status code.
    pub fn http_status_code(self) -> u16 {
        match self {
            AggregatedStatus::Passing => 200,
            AggregatedStatus::Warning => 429,
            AggregatedStatus::Critical | AggregatedStatus::Maintenance => 503,
        }
    }

    fn of_check(check: &Check) -> AggregatedStatus {
        if check.id == NODE_MAINTENANCE_ID || check.id.starts_with(SERVICE_MAINTENANCE_PREFIX) {
            return AggregatedStatus::Maintenance;
        }
        match check.status {
            Status::Passing => AggregatedStatus::Passing,
            Status::Warning => AggregatedStatus::Warning,
            Status::Critical => AggregatedStatus::Critical,
        }
    }

    /// Returns the worst status of `checks`.
    pub(crate) fn worst_of<'a>(checks: impl IntoIterator<Item = &'a Check>) -> AggregatedStatus {
        checks.into_iter().map(AggregatedStatus::of_check).max().unwrap_or(AggregatedStatus::Passing)
    }
}

/// Returns the checks that determine a local service's health: the service's checks and the node's checks, sorted by
/// ID.
pub(crate) fn service_and_node_checks<'a>(view: &'a LocalView, service_id: &str) -> Vec<&'a Check> {
    let decides = |check: &Check| check.service_id.is_empty() || check.service_id == service_id;
    view.checks.values().map(|local: &'a Arc<_>| &local.check).filter(|check| decides(check)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(id: &str, status: Status) -> Check {
        Check { id: id.to_owned(), status, ..Check::default() }
    }

    #[test]
    fn the_worst_check_determines_the_aggregated_status() {
        let cases = [
            (vec![], AggregatedStatus::Passing),
            (vec![check("a", Status::Passing), check("b", Status::Warning)], AggregatedStatus::Warning),
            (vec![check("a", Status::Critical), check("b", Status::Warning)], AggregatedStatus::Critical),
            (
                vec![check("a", Status::Critical), check("_node_maintenance", Status::Critical)],
                AggregatedStatus::Maintenance,
            ),
            (vec![check("_service_maintenance:web", Status::Critical)], AggregatedStatus::Maintenance),
        ];
        for (checks, expected) in cases {
            assert_eq!(AggregatedStatus::worst_of(&checks), expected, "{checks:?}");
        }
    }
}
