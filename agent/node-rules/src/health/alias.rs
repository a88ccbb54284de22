//! Computes an alias check's status: the worst status of its target checks.
//!
//! A service alias covers the checks of the service and its node. A node alias covers the node's checks. The node's own
//! alias checks are excluded, because two aliases that cover each other would never leave their initial critical state.

use agent_core::state::tables::{Check, Status};

use crate::health::spec::CheckOutcome;

/// The check type of an alias check.
pub const ALIAS_CHECK_KIND: &str = "alias";

/// Computes the result of the alias check `own_id`. The alias targets the service `service_id` on `node`, or the node
/// itself if `service_id` is empty. `checks` must contain all checks of that node.
pub fn compute_outcome<'a>(
    own_id: &str,
    node: &str,
    service_id: &str,
    service_exists: bool,
    copies_output: bool,
    checks: impl Iterator<Item = &'a Check>,
) -> CheckOutcome {
    if !service_id.is_empty() && !service_exists {
        let output = format!("Service {service_id} could not be found on node {node}");
        return CheckOutcome::new(Status::Critical, output);
    }
    let mut worst: Option<&Check> = None;
    for check in checks.filter(|c| is_aliased_check(own_id, service_id, c)) {
        if worst.is_none_or(|worst| check.status > worst.status) {
            worst = Some(check);
        }
    }
    let output = match worst {
        None => "No checks found.".to_owned(),
        Some(Check { status: Status::Passing, .. }) => "All checks passing.".to_owned(),
        Some(check) if copies_output => format!("Aliased check {:?} failing: {}", check.name, check.output),
        // The alias's author may have no permission for the check.
        Some(_) => "An aliased check is failing.".to_owned(),
    };
    CheckOutcome::new(worst.map_or(Status::Passing, |worst| worst.status), output)
}

/// Returns the check that decides the health of a node for every alias. It can stand for all of `checks`.
pub fn worst_node_check<'a>(checks: impl Iterator<Item = &'a Check>) -> Option<&'a Check> {
    checks.filter(|check| is_aliased_check("", "", check)).min_by_key(|check| std::cmp::Reverse(check.status))
}

fn is_aliased_check(own_id: &str, service_id: &str, check: &Check) -> bool {
    let of_node = check.service_id.is_empty() && check.kind != ALIAS_CHECK_KIND;
    let of_service = !service_id.is_empty() && check.service_id == service_id && check.id != own_id;
    of_node || of_service
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(id: &str, service_id: &str, status: Status) -> Check {
        Check {
            id: id.into(),
            name: id.into(),
            service_id: service_id.into(),
            status,
            output: "o".into(),
            ..Check::default()
        }
    }

    #[test]
    fn an_alias_reports_the_worst_status_among_the_service_and_node_checks() {
        let checks = [
            check("web-1", "web", Status::Warning),
            check("web-2", "web", Status::Critical),
            check("db", "db", Status::Critical),
            check("disk", "", Status::Passing),
        ];
        let cases = [
            ("web", true, Status::Critical, "Aliased check \"web-2\" failing: o"),
            ("", true, Status::Passing, "All checks passing."),
            ("bare", true, Status::Passing, "All checks passing."),
            ("nosvc", false, Status::Critical, "Service nosvc could not be found on node n1"),
        ];
        for (service, exists, status, output) in cases {
            let outcome = compute_outcome("a", "n1", service, exists, true, checks.iter());
            assert_eq!(outcome, CheckOutcome::new(status, output.into()), "{service}");
        }
    }

    #[test]
    fn an_alias_that_may_not_copy_output_does_not_name_the_failing_check() {
        let checks = [check("payroll", "db", Status::Warning)];
        let expected = CheckOutcome::new(Status::Warning, "An aliased check is failing.".into());
        assert_eq!(compute_outcome("a", "n1", "db", true, false, checks.iter()), expected);
    }

    #[test]
    fn an_alias_check_is_passing_if_its_target_has_no_checks() {
        let checks = [check("db", "db", Status::Critical)];
        let expected = CheckOutcome::new(Status::Passing, "No checks found.".into());
        assert_eq!(compute_outcome("a", "n1", "bare", true, true, checks.iter()), expected);
    }

    #[test]
    fn two_alias_checks_of_the_same_node_do_not_keep_each_other_critical() {
        let mirror = |id: &str| Check { kind: ALIAS_CHECK_KIND.into(), ..check(id, "", Status::Critical) };
        let checks = [mirror("a"), mirror("b")];
        assert_eq!(compute_outcome("a", "n1", "", true, true, checks.iter()).status, Status::Passing);
    }
}
